"""The messages with which a hostile member floods the others.

Each flood is a generator of frames. What costs much to make (thousands of signatures) is made before the node starts:
the attacker shares the processors with its victims, and must use little of their time itself.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count, cycle, islice, repeat
from typing import Any

import msgspec

from bftkit.core.batch import BatchBody, BatchHeader, BatchRef, array_header, parse_body
from bftkit.core.checkpoint import Checkpoint
from bftkit.core.ids import canonical
from bftkit.core.merkle import MerkleRoot
from bftkit.core.statement import SignedMessage, statement_bytes
from bftkit.execution.requests import (
    MAX_REQUESTS,
    OpenSession,
    ReadRequest,
    SignedCommands,
    client_domain,
    request_statement,
)
from bftkit.member.codec import ENGINE_KIND, PeerCodec
from bftkit.network.addresses.record import AddressRecord
from bftkit.node.components import NodeComponents
from bftkit.replica.messages import (
    MAX_LISTED,
    CheckpointVote,
    Commits,
    EpochTransitions,
    FetchBodies,
    FetchCommits,
    FetchSnapshot,
    NoProgress,
    OfferBodies,
    PeerStatus,
    SnapshotAvailable,
    SnapshotChunk,
    TransitionVote,
)
from bftkit.wire.envelope import decode_envelope
from bftkit.wire.framing import CAPS, Frame, FrameType, frame_header
from bftkit_hotstuff.messages import Blocks, FetchBlocks, Timeout, Vote, block_of
from bftkit_hotstuff.validation import MAX_BLOCKS
from bftkit_pbft.messages import FetchProposal, NewView, Prepare, Reproposal, ViewChange, ViewChangeName
from tests.machines import get

FAR = 1_000_000
"""Distance to the positions, rounds and batch numbers that the floods begin with."""
VALID_BATCHES = 36
"""Batches of valid requests that are made in advance: more than an allowance pays for in 15 seconds."""
VOTES = 40_000
"""The same for votes."""
COPIES = 64
"""Copies of a short request that are sent together: one by one, they would cost the attacker half a processor."""
SHORTEST_COPIES = 1_024
"""The same for frames without a payload."""
CHUNK_BYTES = 1_048_576
"""Length of a chunk in a flood."""
COMMITS_BEHIND = 64
"""Positions that each request for commits asks for."""
MOVES = 10_000
"""Address records that are signed in advance: more than the others read in a minute."""


class Knowledge:
    """What the member learns while it does its duty: proposals, a snapshot, commits, and its engine's state."""

    def __init__(self, parts: NodeComponents) -> None:
        self.settings, self.key, self.first_genesis = parts.settings, parts.key, parts.first_genesis
        self.codec = PeerCodec(parts.settings)
        self.addresses = parts.addresses
        self.digests: deque[bytes] = deque(maxlen=MAX_LISTED)
        """The batches that were proposed last."""
        self.offer: SnapshotAvailable | None = None
        """A snapshot that another member has offered."""
        self.commits: Commits | None = None
        """Commits that another member has sent."""
        self.batches: dict[bytes, BatchBody] = {}
        """The batches of its flood, by digest."""
        self.engine: Any = None
        spec = parts.settings.spec

        def build(*arguments: Any) -> Any:
            self.engine = spec.build(*arguments)
            return self.engine

        parts.settings.spec = msgspec.structs.replace(spec, build=build)

    def hear(self, frames: list[Frame]) -> None:
        """Learn from messages of others."""
        for frame in frames:
            if frame.type is FrameType.PROPOSAL:
                message = self.codec.engine.decode(memoryview(decode_envelope(frame.payload).body))
                self.digests.extend(ref.digest for ref in self.settings.spec.references(message))
            elif frame.type is FrameType.CONTROL:
                message = self.codec.replica.decode(memoryview(decode_envelope(frame.payload).body))
                self.offer = message if isinstance(message, SnapshotAvailable) else self.offer
            elif frame.type is FrameType.BULK and self.commits is None:
                message = self.codec.replica.decode(memoryview(decode_envelope(frame.payload).body))
                self.commits = message if isinstance(message, Commits) and len(message.entries) > 1 else None

    def offered(self, frames: list[Frame]) -> Iterator[tuple[bytes, ...]]:
        """Yield the digests of each offer of batches in frames."""
        for frame in frames:
            envelope = decode_envelope(frame.payload) if frame.type is FrameType.CONTROL else None
            if envelope is not None and envelope.kind != ENGINE_KIND:
                message = self.codec.replica.decode(memoryview(envelope.body))
                if isinstance(message, OfferBodies):
                    yield tuple(ref.digest for ref in message.refs)

    def engine_request(self) -> FetchProposal | FetchBlocks:
        """Return a request for the last proposal (PBFT), or for the last blocks (HotStuff)."""
        state = self.engine.state
        if self.settings.spec.name == "pbft":
            return FetchProposal(state.view, state.committed)
        return FetchBlocks(block_of(state.high_qc), 0)

    def signed_messages(self, frames: list[Frame]) -> Iterator[SignedMessage]:
        """Yield the signed messages of the engine in frames."""
        for frame in frames:
            if frame.type in (FrameType.VOTE, FrameType.PROPOSAL):
                envelope = decode_envelope(frame.payload)
                message = self.codec.engine.decode(memoryview(envelope.body)) if envelope.kind == ENGINE_KIND else None
                if isinstance(message, SignedMessage):
                    yield message

    def frame(self, message: Any) -> bytes:
        """Return a message as a frame; sign it if it has no signature."""
        if isinstance(message, SignedMessage) and not getattr(message, "signature", b""):
            signature = self.key.sign(statement_bytes(self.settings.domain, message.statement()))
            message = msgspec.structs.replace(message, signature=signature)
        return b"".join(self.codec.encode(message).buffers)


Flood = Iterator[bytes]
"""Frames; an empty one while the member lacks what it needs for them."""


# --- Votes ------------------------------------------------------------------------------------------------------------


def _votes(known: Knowledge, signature: Callable[[], bytes]) -> Flood:
    def vote(number: int) -> SignedMessage:
        if known.settings.spec.name == "pbft":
            return Prepare(0, number, bytes(32), signature())
        return Vote(number, bytes(32), signature=signature())

    return cycle([known.frame(vote(number)) for number in range(FAR, FAR + VOTES)])


def valid_votes(known: Knowledge) -> Flood:
    """Yield valid votes for positions far ahead."""
    return _votes(known, bytes)


def invalid_votes(known: Knowledge) -> Flood:
    """Yield the same votes with wrong signatures."""
    return _votes(known, _wrong_signature)


def _wrong_signature() -> bytes:
    """Return a signature that is found to be wrong only by a complete verification: its S is below the group order."""
    return os.urandom(63) + b"\0"


# --- Batches ----------------------------------------------------------------------------------------------------------


def _batches(known: Knowledge, blobs: Iterator[tuple[bytes, int]], *, offers: bool = False) -> Flood:
    """Yield batches with these requests and numbers of commands; each has another digest, since its number differs.

    With `offers`, each has the name of another member, and follows an offer of it.
    """
    origin = known.settings.others[-1] if offers else known.settings.own
    for number, (blob, commands) in enumerate(blobs, FAR):
        body = parse_body(canonical(BatchHeader(known.settings.epoch, origin, commands, False, number)), blob)
        known.batches[body.ref.digest] = body
        offer = known.frame(OfferBodies((body.ref,), FAR)) if offers else b""
        yield b"".join((offer, *known.codec.encode_body(body.header, blob).buffers))


def _blob(requests: list[bytes]) -> tuple[bytes, int]:
    return array_header(len(requests)) + b"".join(requests), len(requests)


def invalid_request(known: Knowledge) -> bytes:
    """Return a request with a wrong signature."""
    return canonical(OpenSession(known.key.public_key, os.urandom(16), _wrong_signature()))


def invalid_batches(known: Knowledge) -> Flood:
    """Yield batches full of requests with wrong signatures."""
    return _batches(known, cycle([_blob([invalid_request(known) for _ in range(MAX_REQUESTS)])]))


def valid_reads(known: Knowledge) -> list[list[bytes]]:
    """Return the requests of `VALID_BATCHES` full batches: valid reads, each with a signature of its own."""
    key, domain = known.key, client_domain(known.settings.genesis)

    def read() -> bytes:
        request = ReadRequest(key.public_key, os.urandom(16), get(b"x"), b"")
        signature = key.sign(request_statement(domain, request))
        return canonical(msgspec.structs.replace(request, signature=signature))

    return [[read() for _ in range(MAX_REQUESTS)] for _ in range(VALID_BATCHES)]


def valid_batches(known: Knowledge) -> Flood:
    """Yield batches full of valid reads."""
    return _batches(known, cycle([_blob(requests) for requests in valid_reads(known)]))


def small_batches(known: Knowledge, *, claimed: int = 1) -> Flood:
    """Yield batches of one command, which belongs to no session; their headers claim so many commands."""
    frames = _batches(known, repeat((_blob([_stray_request(b"x")])[0], claimed)))
    return cycle([b"".join(islice(frames, COPIES)) for _ in range(VOTES // COPIES)])


def _stray_request(command: bytes) -> bytes:
    """Return a request of an unknown session: it is refused alone, so its batch is valid."""
    return canonical(SignedCommands((FAR, 0), 1, 1, 0, msgspec.Raw(canonical([command])), _wrong_signature()))


def longest_request(known: Knowledge) -> bytes:
    """Return a request that fills a batch."""
    return _stray_request(bytes(known.settings.limits.max_batch_bytes - 256))


def large_batches(known: Knowledge, *, offers: bool = False) -> Flood:
    """Yield batches of the greatest length, whose commands belong to no session."""
    return _batches(known, repeat(_blob([longest_request(known)])), offers=offers)


def batch_offers(known: Knowledge) -> Flood:
    """Yield the longest lists of batches that do not exist."""

    def offer() -> OfferBodies:
        refs = (BatchRef(os.urandom(32), known.settings.own, 1, 100) for _ in range(MAX_LISTED))
        return OfferBodies(tuple(refs), FAR)

    return cycle([known.frame(offer()) for _ in range(COPIES)])


# --- Requests that others answer with much more -----------------------------------------------------------------------


def body_requests(known: Knowledge) -> Flood:
    """Yield requests for the bodies of the last batches."""
    while True:
        yield known.frame(FetchBodies(tuple(dict.fromkeys(known.digests)))) if known.digests else b""


def commit_requests(known: Knowledge) -> Flood:
    """Yield requests for the last commits."""
    while True:
        yield known.frame(FetchCommits(max(0, known.engine.state.committed - COMMITS_BEHIND))) * COPIES


def chunk_requests(known: Knowledge) -> Flood:
    """Yield requests for all chunks of the snapshot that another member has offered, again and again."""
    for number in count():
        offer = known.offer
        if offer is None:
            # A request for a snapshot that nobody has is answered with an offer.
            yield known.frame(FetchSnapshot(1, MerkleRoot(1, 1, bytes(32)), 0))
        else:
            yield (
                known.frame(FetchSnapshot(offer.certificate.position, offer.head, number % offer.head.chunks)) * COPIES
            )


def engine_requests(known: Knowledge) -> Flood:
    """Yield requests for the last proposal (PBFT), or for the last blocks (HotStuff)."""
    while True:
        yield known.frame(known.engine_request()) * COPIES


# --- States and views -------------------------------------------------------------------------------------------------


def withheld_snapshots(known: Knowledge) -> Flood:
    """Yield offers of certified snapshots in ever new encodings, which this member does not have."""
    requests = chunk_requests(known)
    while True:
        offer = known.offer
        if offer is None:
            yield next(requests)
        else:
            head = msgspec.structs.replace(offer.head, root=os.urandom(32))
            yield known.frame(msgspec.structs.replace(offer, head=head))


def chunks(known: Knowledge) -> Flood:
    """Yield long chunks of a snapshot that no member has requested."""
    return repeat(known.frame(SnapshotChunk(FAR, MerkleRoot(1, 1, bytes(32)), 0, bytes(CHUNK_BYTES), ())))


def old_commits(known: Knowledge) -> Flood:
    """Yield commits with valid proofs, which the others have already."""
    while known.commits is None:
        yield known.frame(FetchCommits(max(0, known.engine.state.committed - COMMITS_BEHIND)))
        yield b""
    yield from repeat(known.frame(known.commits))


def statuses(known: Knowledge) -> Flood:
    """Yield statuses that are far ahead and want a reply, and the other short messages of synchronisation."""
    head, roots = MerkleRoot(1, 1, bytes(32)), (bytes(32),) * 3

    def messages(number: int) -> Iterator[Any]:
        yield PeerStatus(FAR + number, FAR, 0, wants_reply=True)
        yield CheckpointVote(Checkpoint((FAR + number) * known.settings.limits.checkpoint_interval, FAR, *roots))
        yield SnapshotChunk(FAR, head, 0, b"x", ())
        yield EpochTransitions(())
        yield NoProgress(voting_paused=False)
        yield TransitionVote(os.urandom(32))

    return cycle([b"".join(known.frame(message) for number in range(COPIES) for message in messages(number))])


def certificates(known: Knowledge) -> Flood:
    """Yield messages with as many certificates as fit: VIEW-CHANGEs and NEW-VIEWs, or blocks and TIMEOUTs."""
    for number in count(1):
        state = known.engine.state
        if known.settings.spec.name == "pbft":
            proofs = [state.slots[position].prepared for position in sorted(state.slots) if position > state.low]
            prepared = tuple(proof for proof in proofs if proof is not None)
            yield known.frame(ViewChange(state.view + number, state.stable, prepared))
            members = len(known.settings.membership)
            names = tuple(ViewChangeName(signer, bytes(32)) for signer in range(members))
            proposals = tuple(Reproposal(proof.certificate.statement.position, proof.refs) for proof in prepared)
            yield known.frame(NewView(number * members + known.settings.own, names, proposals))
        else:
            newest = block_of(state.high_qc)
            branch = [state.tree.get(newest)]
            while len(branch) < MAX_BLOCKS and branch[-1] is not None:
                branch.append(state.tree.parent(branch[-1]))
            blocks = tuple(node.block for node in branch if node is not None)
            yield known.frame(Blocks(newest, state.committed, blocks))
            yield known.frame(Timeout(state.round, state.high_qc, state.entry_tc))


# --- Frames -----------------------------------------------------------------------------------------------------------


def empty_frames(known: Knowledge) -> Flood:
    """Yield proposals without any content."""
    return repeat(frame_header(FrameType.PROPOSAL, 0) * SHORTEST_COPIES)


def pings(known: Knowledge) -> Flood:
    """Yield PING and PONG frames, which a connection handles itself."""
    return repeat((frame_header(FrameType.PING, 0) + frame_header(FrameType.PONG, 0)) * SHORTEST_COPIES)


def addresses(known: Knowledge) -> Flood:
    """Yield ever newer valid records of this member, each with as many short records of strangers as fit in a frame.

    A member has only one valid record at a time. The others in the frame are never verified, but must be decoded.
    """
    exchange = known.addresses
    assert exchange is not None

    def move(number: int) -> bytes:
        # Nothing listens at this port. The counters leave room for the true records with which the node answers.
        address = f"127.1.{number // 250}.{number % 250 + 1}:1"
        record = AddressRecord(exchange.name, known.key.public_key, FAR + 2 * number, address, address)
        return canonical(record.signed(exchange.book.cluster, known.key))

    def stranger(number: int) -> bytes:
        return canonical(AddressRecord(f"{number:04x}", b"", 0, "", ""))

    moves = [move(number) for number in range(MOVES)]
    fitting = (CAPS[FrameType.ADDRESSES] - 2 * len(moves[-1])) // len(stranger(0))
    start = array_header(fitting + 1) + b"".join(map(stranger, range(fitting)))
    return (frame_header(FrameType.ADDRESSES, len(start) + len(record)) + start + record for record in cycle(moves))


FLOODS: dict[str, Callable[[Knowledge], Flood]] = {
    "valid-votes": valid_votes,
    "invalid-votes": invalid_votes,
    "invalid-batches": invalid_batches,
    "valid-batches": valid_batches,
    "large-batches": large_batches,
    "paced-requests": valid_batches,
    "paced-batches": large_batches,
    "paired-batches": large_batches,
    "split-batches": large_batches,
    "offered-batches": partial(large_batches, offers=True),
    "small-batches": small_batches,
    "miscounted-batches": partial(small_batches, claimed=FAR),
    "batch-offers": batch_offers,
    "body-requests": body_requests,
    "commit-requests": commit_requests,
    "chunk-requests": chunk_requests,
    "engine-requests": engine_requests,
    "withheld-snapshots": withheld_snapshots,
    "chunks": chunks,
    "old-commits": old_commits,
    "statuses": statuses,
    "certificates": certificates,
    "empty-frames": empty_frames,
    "pings": pings,
    "addresses": addresses,
}
"""The floods by their names in `hostile_run`."""
