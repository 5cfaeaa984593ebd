"""What is refused before the engine sees it, and what a decision says of its term."""

from __future__ import annotations

import pytest

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.ids import LARGEST_NUMBER
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.core.statement import Statement
from bftkit_raft.engine import SPEC
from bftkit_raft.messages import (
    MAX_ENTRIES,
    AppendAccepted,
    AppendEntries,
    AppendRejected,
    LogEntry,
    RequestVote,
    RequestVoteReply,
    SnapshotNeeded,
)
from bftkit_raft.validation import (
    check,
    claims,
    commit_problem,
    proof_of_term,
    routing_key,
    term_of_proof,
    window_length,
)
from tests.decoding import OUT_OF_BOUNDS, decoding_problem
from tests.plugins.raft.parts import batch, context_of, entry

CONTEXT = context_of(0, 3, batches_per_entry=2)
A, B, C = (batch(name) for name in "abc")

GOOD = [
    RequestVote(1, 0, 0, pre=True),
    RequestVote(4, 9, 3),
    RequestVoteReply(1, 2, True, 0, 0, pre=True),
    RequestVoteReply(2, 2, True, 9, 1),
    RequestVoteReply(7, 2, False, 9, 7),
    AppendEntries(3, 0, 0, (entry(1), entry(1, A, B), entry(3)), 2, 1),
    AppendEntries(3, 9, 3, (), 9, 4),
    AppendAccepted(1, 5),
    AppendRejected(2, 0, 0, 0),
    SnapshotNeeded(1, 9, 1),
]

BAD = [
    (RequestVote(0, 0, 0), OUT_OF_BOUNDS),
    (RequestVote(2, 9, 2), "last entry"),
    (RequestVote(2, -1, 1), OUT_OF_BOUNDS),
    (RequestVoteReply(0, 1, True, 0, 0), OUT_OF_BOUNDS),
    (RequestVoteReply(2, 2, True, -1, 0), OUT_OF_BOUNDS),
    (RequestVoteReply(5, 4, True, 0, 0), "earlier term than the voter"),
    (AppendEntries(1, 0, 0, (entry(1),) * (MAX_ENTRIES + 1), 0, 1), OUT_OF_BOUNDS),
    (AppendEntries(2, 1, 2, (entry(1),), 0, 1), "terms decrease"),
    (AppendEntries(2, 1, 1, (entry(3),), 0, 1), "above the leader's"),
    (AppendEntries(2, 0, 0, (entry(0),), 0, 1), OUT_OF_BOUNDS),
    (AppendEntries(1, 0, 0, (entry(1, A, B, C),), 0, 1), "too many batches"),
    (AppendEntries(1, 0, 0, (entry(1, A, A),), 0, 1), "twice"),
    (AppendEntries(1, 0, 0, (LogEntry(1, (batch("x", origin=3),)),), 0, 1), "not a member"),
    (AppendEntries(1, LARGEST_NUMBER - 1, 0, (entry(1),), 0, 1), "out of range"),
    (AppendEntries(1, 0, 0, (), -1, 1), OUT_OF_BOUNDS),
    (AppendAccepted(1, -1), OUT_OF_BOUNDS),
    (AppendAccepted(LARGEST_NUMBER, 1), OUT_OF_BOUNDS),
    (AppendRejected(1, 1, -1, 1), OUT_OF_BOUNDS),
    (SnapshotNeeded(1, 1, LARGEST_NUMBER), OUT_OF_BOUNDS),
]


@pytest.mark.parametrize("message", GOOD, ids=repr)
def test_what_a_member_may_say(message):
    assert check(CONTEXT, 1, message) is None
    assert check(CONTEXT, 0, message) is None, "to itself too"
    assert list(claims(1, message)) == []
    assert len(routing_key(message)) > 0


@pytest.mark.parametrize(("message", "problem"), BAD, ids=repr)
def test_what_is_refused(message, problem):
    assert problem in (decoding_problem(message) or check(CONTEXT, 1, message) or "")


def test_references_are_the_batches_of_all_entries():
    assert list(SPEC.references(AppendEntries(1, 0, 0, (entry(1, A), entry(1, B, C)), 0, 1))) == [A, B, C]
    assert list(SPEC.references(RequestVote(1, 0, 0))) == []


def test_the_window_is_some_checkpoint_intervals():
    assert window_length(context_of(0, 3, interval=8, window_factor=3)) == 24


# --- Decisions --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("term", [1, 127, 128, 70_000, LARGEST_NUMBER - 1])
def test_a_decision_says_the_term_of_its_entry(term):
    proof = proof_of_term(term)
    assert term_of_proof(proof) == term
    assert commit_problem(CONTEXT, CommitEntry(3, (A,), proof)) is None


@pytest.mark.parametrize("links", [b"", b"\x00", b"\xcc\x05", b"\xa1x", b"\x05\x05", b"\xff", b"\xcf" + b"\xff" * 8])
def test_a_decision_without_a_term_is_none(links):
    assert term_of_proof(CommitProof(None, links)) == 0
    assert "term" in (commit_problem(CONTEXT, CommitEntry(3, (A,), CommitProof(None, links))) or "")


def test_decisions_are_well_formed():
    votes = QuorumCertificate.of(Statement("commit", 0, 3, b"c" * 32), {0: bytes(64)}, 3)
    assert "no votes" in (commit_problem(CONTEXT, CommitEntry(3, (A,), CommitProof(votes, b"\x01"))) or "")
    assert decoding_problem(CommitEntry(0, (A,), proof_of_term(1)))
    assert "twice" in (commit_problem(CONTEXT, CommitEntry(1, (A, A), proof_of_term(1))) or "")
    assert decoding_problem(CommitEntry(LARGEST_NUMBER, (), proof_of_term(1)))
