"""Byzantine members that send unsolicited messages: needless requests, batch bodies and votes.

Each function returns the original message and the unsolicited ones, like the methods of `ByzantineMember`.
"""

from collections.abc import Callable
from random import Random
from typing import Any

import msgspec

from bftkit.core.batch import BatchBody
from bftkit.core.ids import ReplicaIndex
from bftkit.replication.replica.messages import PeerStatus
from bftkit.testing.byzantine.fabricated import (
    duplicate_batch,
    fabricated_batch,
    fabricated_messages,
    fabricated_requests,
    wrongly_signed_batch,
)
from bftkit.testing.byzantine.message_kinds import proposed_batches
from bftkit.testing.byzantine.mutation import with_value
from bftkit.testing.byzantine.tampering import ByzantineMember, Outgoing

MakeBody = Callable[[BatchBody, Random], tuple[list[bytes], int]]
"""A function that derives the requests and claimed command count of a fabricated batch from a real batch."""

FLOOD_OF_BODIES = 12
"""Number of batches that a flooding member derives from each of its own batches."""

FLOOD_OF_CHECKPOINTS = 24
"""Number of checkpoints that a flooding member votes for, which is three times the number that a replica tracks."""


# --- Bodies ---------------------------------------------------------------------------------------------------------


def _extra_bodies(member: ByzantineMember, body: BatchBody, make: MakeBody, count: int) -> list[BatchBody]:
    """Return `count` fabricated batches derived from `body`, or an empty list if `body` is a control batch.

    The result is cached, so that all receivers get the same batches.
    """
    if body.ref.control:
        return []
    if body.ref.digest not in member.extra_bodies:
        member.extra_bodies[body.ref.digest] = [
            member.batch_like(body, *make(body, member.random), 3 * count) for _ in range(count)
        ]
    return member.extra_bodies[body.ref.digest]


def invent(member: ByzantineMember, to: ReplicaIndex, message: Any) -> Outgoing:
    """Send the batch, plus a batch of forged requests."""
    return [(to, message), *((to, body) for body in _extra_bodies(member, message, fabricated_batch, 1))]


def propose_invented(member: ByzantineMember, to: ReplicaIndex, message: Any) -> Outgoing:
    """Replace the last batch of a proposal with a batch of forged requests, then send the forged body.

    For about every other batch, only half of the members get this proposal, so that it may fail.
    """
    field, refs = proposed_batches(message)
    model = member.last.get(BatchBody)
    if not refs or model is None or model.ref.control:
        return [(to, message)]
    if refs[-1].digest not in member.extra_bodies:
        member.extra_bodies[refs[-1].digest] = [member.batch_like(model, *fabricated_batch(model, member.random), 2)]
    body = member.extra_bodies[refs[-1].digest][0]  # a member that also floods may have made several
    if body.ref.digest[0] % 2 and to not in member.half:
        return []
    return [(to, with_value(message, field, (*refs[:-1], body.ref))), (to, body)]


def flood_bodies(member: ByzantineMember, to: ReplicaIndex, message: Any) -> Outgoing:
    """Send the batch, plus many duplicates, some of them numbered beyond the member's window."""
    return _flood(member, to, message, duplicate_batch)


def flood_wrong_signatures(member: ByzantineMember, to: ReplicaIndex, message: Any) -> Outgoing:
    """Send the batch, plus many batches of requests with invalid signatures."""
    return _flood(member, to, message, wrongly_signed_batch)


def _flood(member: ByzantineMember, to: ReplicaIndex, message: Any, make: MakeBody) -> Outgoing:
    digest = message.ref.digest
    if message.ref.origin != member.own or digest in member.flooded or member.count(to, digest) > 1:
        return [(to, message)]  # fabricated batches must not trigger more of them
    bodies = _extra_bodies(member, message, make, FLOOD_OF_BODIES)
    member.flooded.update(body.ref.digest for body in bodies if body != message)
    return [(to, message), *((to, body) for body in bodies)]


# --- Votes ----------------------------------------------------------------------------------------------------------


def flood_checkpoints(member: ByzantineMember, to: ReplicaIndex, message: Any) -> Outgoing:
    """Send the checkpoint vote, plus votes for many positions that the group has not reached."""
    before = member.before.get(type(message), message)
    position = message.checkpoint.position
    interval = abs(position - before.checkpoint.position) or position
    ahead = (
        msgspec.structs.replace(message.checkpoint, position=position + step * interval)
        for step in range(1, FLOOD_OF_CHECKPOINTS)
    )
    return [(to, message), *((to, msgspec.structs.replace(message, checkpoint=one)) for one in ahead)]


# --- Questions ------------------------------------------------------------------------------------------------------


def nag(member: ByzantineMember, to: ReplicaIndex, message: Any) -> Outgoing:
    """Send the message along with needless leader suspicions and engine requests.

    Retransmissions do not trigger the extra messages.
    """
    if member.count(to, message) > 1:
        return [(to, message)]  # repeated messages must not trigger more of them
    return [(to, message), *((to, talk) for talk in fabricated_messages(member.spec, message.statement(), to))]


def feign_stops(member: ByzantineMember, to: ReplicaIndex, message: Any) -> Outgoing:
    """Send the message, plus a status that randomly claims that this member is either away or far ahead."""
    if member.count(to, message) > 1:
        return [(to, message)]
    far = member.random.choice((0, 1 << 40))
    return [(to, message), (to, PeerStatus(far, far, far, is_away=not far, receiver_is_away=bool(far)))]


def ask_for_all(member: ByzantineMember, to: ReplicaIndex, message: Any) -> Outgoing:
    """Send the message along with needless requests for commits, a snapshot, batch bodies and the peer's status.

    Retransmissions do not trigger the extra requests.
    """
    if member.count(to, message) > 1:
        return [(to, message)]
    for ref in proposed_batches(message)[1]:
        if ref.digest not in member.recent_digests:
            member.recent_digests.append(ref.digest)
    questions = fabricated_requests(message.statement().position, tuple(member.recent_digests))
    return [(to, message), *((to, question) for question in questions)]
