"""Proofs are judged by the newest epoch that the verifier knows."""

from msgspec.structs import replace

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.protocol.reconfig.trust import TrustAnchor
from tests.replication.replica.epochs.changes import SPECS, chain_from, governed, replacing, signed

RAFT = governed(spec=SPECS["trusting"])
LINKS = chain_from(RAFT, 3)
"""From a crash-tolerant epoch through three Byzantine fault-tolerant ones with the same members."""


def signed_in(epoch: int, links=LINKS, first=RAFT) -> CheckpointCertificate:
    genesis = links[epoch - 1].genesis() if epoch else first
    checkpoint = replace(genesis.start, position=genesis.start.position + 4, height=10**9)
    return CheckpointCertificate(checkpoint, signed(genesis, genesis.config, checkpoint.statement()))


def test_signers_with_another_fault_model_are_refused_although_the_proof_hides_the_later_epochs():
    assert "request a new proof" in str(TrustAnchor.of(RAFT, LINKS).proof_problem(RAFT, (), signed_in(0)))
    assert TrustAnchor.of(RAFT).proof_problem(RAFT, (), signed_in(0)) is None


def test_the_later_epochs_in_a_proof_count_as_known():
    assert TrustAnchor.of(RAFT).proof_problem(RAFT, LINKS, signed_in(0))
    assert TrustAnchor.of(RAFT).proof_problem(RAFT, LINKS, signed_in(3)) is None


def test_an_earlier_epoch_with_the_same_keys_and_fault_model_is_accepted():
    assert TrustAnchor.of(RAFT, LINKS).proof_problem(RAFT, LINKS[:1], signed_in(1)) is None


def test_the_signers_from_before_a_replacement_are_refused():
    first = governed()
    assert TrustAnchor.of(first, replacing(first, 0)).proof_problem(first, (), signed_in(0, first=first))


def test_a_longer_chain_that_bypasses_the_anchor_is_refused():
    fork = replacing(RAFT, 0)
    assert "epoch 1 in the proof does not match" in str(
        TrustAnchor.of(RAFT, LINKS[:1]).proof_problem(RAFT, fork, signed_in(2, fork))
    )
