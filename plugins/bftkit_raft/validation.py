"""Validation of messages before the engine gets them, and the proof of a committed entry: its term.

These functions are pure and run outside the engine, possibly in parallel.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec

from bftkit.core.batch import BatchRef, refs_problem
from bftkit.core.bounds import Positive
from bftkit.core.engine import EngineContext
from bftkit.core.ids import DECODE_ERRORS, LARGEST_NUMBER, ReplicaIndex, canonical
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.core.statement import MemberSignature
from bftkit_raft.messages import (
    AppendEntries,
    RaftMessage,
    RequestVote,
    RequestVoteReply,
)

_terms: msgspec.msgpack.Decoder[int] = msgspec.msgpack.Decoder(Positive)


def window_length(context: EngineContext) -> int:
    """Return how many positions above the stable checkpoint may order batches."""
    factor: int = context.options.window_factor
    return factor * context.limits.checkpoint_interval


# --- Form -------------------------------------------------------------------------------------------------------------


def check(context: EngineContext, sender: ReplicaIndex, message: RaftMessage) -> str | None:
    """Return what is wrong with the form of a message, or None."""
    rule = _CHECKS.get(type(message))  # the types of the other messages say all about their form
    return None if rule is None else rule(context, message)


def _refs_problem(context: EngineContext, refs: Sequence[BatchRef]) -> str | None:
    most: int = context.options.batches_per_entry
    return refs_problem("an entry", refs, most, len(context.membership), context.limits.max_batch_bytes)


def _check_request_vote(context: EngineContext, message: RequestVote) -> str | None:
    if message.pre and message.transfer:
        return "a pre-vote and a leadership transfer exclude each other"
    if message.last_term >= message.term:
        return "the last entry of a candidate is not of an earlier term"
    return None


def _check_vote(context: EngineContext, message: RequestVoteReply) -> str | None:
    if message.granted and message.term > message.asked:
        return "a vote is granted for an earlier term than the voter's"
    # A member is in term 0 until its first election, and only its refusals and pre-votes can show that.
    return "terms begin at 1" if message.granted and not message.pre and not message.term else None


def _check_append_entries(context: EngineContext, message: AppendEntries) -> str | None:
    term = message.previous_term
    for entry in message.entries:
        if not term <= entry.term <= message.term:
            return "terms fall in a log, or rise above the leader's"
        term = entry.term
        problem = _refs_problem(context, entry.refs)
        if problem is not None:
            return problem
    return None if message.previous_position + len(message.entries) < LARGEST_NUMBER else "a number is out of range"


_CHECKS: dict[type, Callable[[EngineContext, Any], str | None]] = {
    RequestVote: _check_request_vote,
    RequestVoteReply: _check_vote,
    AppendEntries: _check_append_entries,
}


# --- Contents ---------------------------------------------------------------------------------------------------------


def claims(sender: ReplicaIndex, message: RaftMessage) -> Iterable[MemberSignature]:
    """Return the signatures in a message: none, since the channel authenticates the sender."""
    return ()


def references(message: RaftMessage) -> Iterable[BatchRef]:
    """Return the batches that a message refers to."""
    if type(message) is AppendEntries:
        return [ref for entry in message.entries for ref in entry.refs]
    return ()


def routing_key(message: RaftMessage) -> bytes:
    """Return the shard of a message: one for all, so that they are processed in the order in which they were sent."""
    return b"log"


# --- Proofs of decisions ----------------------------------------------------------------------------------------------


def proof_of_term(term: int) -> CommitProof:
    """Return the proof of a committed entry: its term, without votes."""
    return CommitProof(None, canonical(term))


def term_of_proof(proof: CommitProof) -> int:
    """Return the term in the proof of a committed entry; 0 if it has none."""
    try:
        term = _terms.decode(proof.links)
    except DECODE_ERRORS:
        return 0
    return term if canonical(term) == proof.links else 0


def commit_problem(context: EngineContext, entry: CommitEntry) -> str | None:
    """Return why an entry's proof is malformed, or None. Its sender may only crash, so no votes are needed."""
    if entry.proof.certificate is not None:
        return "a decision of Raft has no votes"
    if term_of_proof(entry.proof) == 0:
        return "a decision of Raft names the term of its entry"
    return _refs_problem(context, entry.refs)
