"""Stateless validation of Raft messages and commit proofs.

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
    """Return the number of positions after the stable checkpoint that may contain batches."""
    factor: int = context.options.window_factor
    return factor * context.limits.checkpoint_interval


# --- Structure --------------------------------------------------------------------------------------------------------


def check(context: EngineContext, sender: ReplicaIndex, message: RaftMessage) -> str | None:
    """Return why a message is malformed, or None if it is well-formed."""
    rule = _CHECKS.get(type(message))  # the decoder fully validates the other message types
    return None if rule is None else rule(context, message)


def _refs_problem(context: EngineContext, refs: Sequence[BatchRef]) -> str | None:
    most: int = context.options.batches_per_entry
    return refs_problem("an entry", refs, most, len(context.membership), context.limits.max_batch_bytes)


def _check_request_vote(context: EngineContext, message: RequestVote) -> str | None:
    if message.last_term >= message.term:
        return f"the candidate's last entry has term {message.last_term}, which is not below {message.term}"
    return None


def _check_vote(context: EngineContext, message: RequestVoteReply) -> str | None:
    if message.granted and message.term > message.asked:
        return "a vote is granted for an earlier term than the voter's"
    return None


def _check_append_entries(context: EngineContext, message: AppendEntries) -> str | None:
    term = message.previous_term
    for entry in message.entries:
        if not term <= entry.term <= message.term:
            return "entry terms decrease or are above the leader's term"
        term = entry.term
        problem = _refs_problem(context, entry.refs)
        if problem is not None:
            return problem
    return (
        None
        if message.previous_position + len(message.entries) < LARGEST_NUMBER
        else "the position of the last entry is out of range"
    )


_CHECKS: dict[type, Callable[[EngineContext, Any], str | None]] = {
    RequestVote: _check_request_vote,
    RequestVoteReply: _check_vote,
    AppendEntries: _check_append_entries,
}


# --- Contents ---------------------------------------------------------------------------------------------------------


def claims(sender: ReplicaIndex, message: RaftMessage) -> Iterable[MemberSignature]:
    """Return no signatures, because Raft relies on the connection to authenticate the sender."""
    return ()


def references(message: RaftMessage) -> list[BatchRef]:
    """Return the batches in a message's entries."""
    return [ref for entry in message.entries for ref in entry.refs] if isinstance(message, AppendEntries) else []


def routing_key(message: RaftMessage) -> bytes:
    """Return the same routing key for every message, so that messages are processed in the order they were sent."""
    return b"log"


# --- Proofs of decisions ----------------------------------------------------------------------------------------------


def proof_of_term(term: int) -> CommitProof:
    """Return the commit proof for an entry, which consists only of the entry's term."""
    return CommitProof(None, canonical(term))


def term_of_proof(proof: CommitProof) -> int:
    """Return the term stored in a commit proof, or 0 if the proof is malformed."""
    try:
        term = _terms.decode(proof.links)
    except DECODE_ERRORS:
        return 0
    return term if canonical(term) == proof.links else 0


def commit_problem(context: EngineContext, entry: CommitEntry) -> str | None:
    """Return why a commit proof is malformed, or None.

    The crash fault model requires no votes in a proof.
    """
    if entry.proof.certificate is not None:
        return "a Raft commit proof must contain no votes"
    if term_of_proof(entry.proof) == 0:
        return "a Raft commit proof must contain the entry's term"
    return _refs_problem(context, entry.refs)
