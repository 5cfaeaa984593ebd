"""False replies to lagging members that request commits and snapshots.

Each function takes the Byzantine member, the receiver and the message, and returns what is sent instead; see
`bftkit.testing.byzantine.behaviours`.
"""

from typing import Any

from msgspec.structs import replace

from bftkit.core.ids import ReplicaIndex
from bftkit.replication.replica.messages import Commits, HistoryPage, SnapshotAvailable, SnapshotChunk
from bftkit.replication.replica.sync.node_requests import CHUNKS_AHEAD
from bftkit.testing.byzantine.fabricated import UniformState
from bftkit.testing.byzantine.tampering import ByzantineMember, Outgoing

CHUNKS_PER_MESSAGE = 4
"""Number of chunks of the oversized snapshot that accompany each message."""


def cut_answers(member: ByzantineMember, to: ReplicaIndex, message: Any) -> Outgoing:
    """Truncate or reorder the commits in a sync reply, or corrupt its snapshot chunks and history pages."""
    match message:
        case Commits() if message.entries:
            entries = member.random.choice((message.entries[1:], message.entries[:-1], message.entries[::-1]))
            return [(to, replace(message, entries=entries))]
        case SnapshotChunk():
            changes = member.random.choice(
                (
                    {"data": bytes([message.data[0] ^ 1]) + message.data[1:]},
                    {"data": message.data[:-1]},
                    {"data": b""},
                    {"number": message.number + 1},
                    {"path": message.path[1:]},
                )
            )
            return [(to, replace(message, **changes))]
        case HistoryPage(summaries=(newest, *older), data=data):
            forged = replace(newest, header=replace(newest.header, time_ms=newest.header.time_ms + 1))
            pages = (
                replace(message, data=bytes(len(data))),
                replace(message, summaries=(forged, *older)),
                replace(message, summaries=(), data=b""),
            )
            return [(to, member.random.choice(pages))]
        case SnapshotAvailable(head=head):
            return [(to, replace(message, head=replace(head, size=head.size + 1)))]
    return [(to, message)]


def drip_states(member: ByzantineMember, to: ReplicaIndex, message: Any) -> Outgoing:
    """Drop half of the snapshot chunks at random, and truncate the others to one byte.

    A history page is cut to its first block.
    """
    if isinstance(message, HistoryPage):
        return [(to, replace(message, summaries=message.summaries[:1]))]
    if not isinstance(message, SnapshotChunk):
        return [(to, message)]
    return [] if member.random.random() < 0.5 else [(to, replace(message, data=message.data[:1]))]


def withhold_states(member: ByzantineMember, to: ReplicaIndex, message: Any) -> Outgoing:
    """Offer snapshots but never send their chunks, and send no history pages."""
    return [] if isinstance(message, SnapshotChunk | HistoryPage) else [(to, message)]


def feed_enormous_states(member: ByzantineMember, to: ReplicaIndex, message: Any) -> Outgoing:
    """Offer oversized snapshots, and send their chunks along with every message."""
    outgoing = [(to, message)]
    if isinstance(message, SnapshotAvailable):
        state = UniformState(message.certificate.position, message.head.chunk_bytes)
        known = member.endless_snapshots.get(to)
        if known is not None and message.gone == known.head:
            known.number = max(0, known.number - CHUNKS_AHEAD)  # some chunks were lost in transit
        else:
            member.endless_snapshots[to] = state
            return [(to, replace(message, head=state.head))]
    if to in member.endless_snapshots:
        outgoing += [(to, chunk) for chunk in member.endless_snapshots[to].next_chunks(CHUNKS_PER_MESSAGE)]
    return outgoing
