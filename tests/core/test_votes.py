"""Counting votes: by content, one for each signer, in any order."""

import pytest
from hypothesis import given, strategies as st

from bftkit.core import CertificateCollector, EquivocationProof, QuorumCertificate, certificate_problem
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.core.statement import Statement
from bftkit.core.votes import VoteTally
from bftkit_pbft.messages import CommitVote, Prepare

A, B = bytes(32), b"\x01" * 32
FOUR, SEVEN = (Quorum.of(FaultModel.BYZANTINE, members) for members in (4, 7))


def statement(content: bytes) -> Statement:
    return Statement("vote", 1, 1, content)


def tag(signer: int, content: bytes) -> bytes:
    return bytes([signer]) + content + bytes(31)


votes = st.lists(st.tuples(st.integers(0, 6), st.sampled_from([A, B])), max_size=20)


@given(votes)
def test_the_first_vote_of_each_signer_counts(cast):
    tally = VoteTally(SEVEN)
    first: dict[int, bytes] = {}
    for signer, content in cast:
        evidence = tally.add(signer, statement(content), tag(signer, content))
        known = first.setdefault(signer, content)
        assert (evidence is not None) is (known != content)
        if evidence is not None:
            assert evidence.proves_equivocation
            assert [claim.signature for claim in evidence.claims()] == [tag(signer, known), tag(signer, content)]
    for content in (A, B):
        supporters = [signer for signer in sorted(first) if first[signer] == content]
        assert sorted(tally.signatures(content)) == supporters
        assert tally.includes_correct(content) is (len(supporters) >= 3)
        assert (tally.certificate(content) is not None) is (len(supporters) >= 5)
        assert tally.missing(content) == tuple(index for index in range(7) if index not in supporters)
    assert [tally.has(signer) for signer in range(7)] == [signer in first for signer in range(7)]


@given(st.permutations([(signer, A if signer != 3 else B) for signer in range(7)]))
def test_a_tally_does_not_depend_on_the_order_of_arrival(cast):
    tally = VoteTally(SEVEN)
    for signer, content in cast:
        tally.add(signer, statement(content), tag(signer, content))
    certificate = tally.certificate(A)
    assert certificate is not None
    assert certificate.signers == (0, 1, 2, 4, 5)
    assert certificate.signatures == tuple(tag(signer, A) for signer in (0, 1, 2, 4, 5))
    assert tally.certificate(B) is None


def test_the_same_vote_again_is_no_evidence():
    tally = VoteTally(FOUR)
    assert tally.add(1, statement(A), b"one") is None
    assert tally.add(1, statement(A), b"another signature") is None
    assert tally.signatures(A) == {1: b"one"}
    assert not tally.includes_correct(A)


def test_votes_for_different_contents_do_not_add_up():
    tally = VoteTally(FOUR)
    for signer, content in enumerate([A, A, B, B]):
        tally.add(signer, statement(content), tag(signer, content))
    assert tally.certificate(A) is None
    assert tally.certificate(B) is None


@pytest.mark.parametrize("other", [Statement("vote", 2, 1, B), Statement("vote", 1, 2, B), Statement("x", 1, 1, B)])
def test_statements_for_different_slots_are_no_equivocation(other):
    tally = VoteTally(FOUR)
    tally.add(1, statement(A), b"")
    evidence = tally.add(1, other, b"")
    assert evidence is not None
    assert not evidence.proves_equivocation


def test_a_collector_certifies_only_equal_votes_of_one_kind_and_view():
    collector = CertificateCollector(Quorum.of(FaultModel.BYZANTINE, (2, 1, 1, 3)))
    for signer, vote in [(0, Prepare(1, 1, A)), (0, Prepare(1, 1, A)), (1, Prepare(2, 1, A)), (1, CommitVote(1, 1, A))]:
        assert collector.add(signer, vote) is None
    assert isinstance(collector.add(0, Prepare(1, 1, B)), EquivocationProof)
    assert collector.add(0, Prepare(1, 1, B)) is None
    assert collector.add(3, Prepare(1, 1, A)) == QuorumCertificate.of(Prepare(1, 1, A).statement(), {0: b"", 3: b""}, 4)
    collector.discard_before(2)
    assert list(collector.tallies) == [("prepare", 2)]


@given(st.sampled_from(FaultModel), st.lists(st.integers(1, 5) | st.integers(1, 2**57), min_size=7, max_size=7), votes)
def test_a_tally_decides_by_power(model, powers, cast):
    quorum = Quorum.of(model, powers)
    tally, first = VoteTally(quorum), {}
    for signer, content in cast:
        tally.add(signer, statement(content), tag(signer, content))
        first.setdefault(signer, content)
    voters = {content: [signer for signer in first if first[signer] == content] for content in (A, B)}
    for content, signers in voters.items():
        certificate = tally.certificate(content)
        assert tally.includes_correct(content) is quorum.includes_correct(signers)
        assert (certificate is not None) is quorum.is_quorum(signers)
        if certificate is not None:
            assert certificate_problem(certificate, quorum) is None
            assert set(certificate.signers) <= set(signers)
            assert len(certificate.signers) <= quorum.max_signers


def test_many_light_votes_are_not_a_quorum_and_one_heavy_vote_is():
    tally = VoteTally(Quorum.of(FaultModel.BYZANTINE, (1, 1, 1, 7)))
    for signer in range(3):
        tally.add(signer, statement(A), tag(signer, A))
    tally.add(3, statement(B), tag(3, B))
    assert (tally.certificate(A), tally.includes_correct(A)) == (None, False)
    assert tally.certificate(B).signers == (3,)
