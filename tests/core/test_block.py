"""Blocks, their certificates and chain proofs, under a commit rule that the caller chooses."""

import pytest
from msgspec.structs import replace

from bftkit.core import ChainedBlock, QuorumCertificate, Statement
from bftkit.core.batch import BatchRef
from bftkit.core.block import block_problem, chain_problem, first_certificate, links_of, qc_problem
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.plugins import load_engine
from bftkit.testing import EngineGroup

CONTEXT = EngineGroup(load_engine("hotstuff"), 4).make_context(2, 2)


def certify(block, kind="vote", signers=3):
    statement = Statement(kind, block.round, 0, block.header().id)
    return QuorumCertificate.of(statement, dict.fromkeys(range(signers), bytes(64)), 4)


PARENT = ChainedBlock(1, 1, 1, (BatchRef(bytes(32), 1, 0, 1),), first_certificate(0))
CHILD = ChainedBlock(3, 2, 3, (), certify(PARENT))


def entry(certificate, *chain):
    return CommitEntry(1, PARENT.refs, CommitProof(certificate, links_of([block.header() for block in chain])))


def finalized(certificate, chain):
    return qc_problem(CONTEXT, certificate, ["finalize"])


FINAL = certify(CHILD, "finalize")
GOOD = entry(FINAL, CHILD, PARENT)


def test_a_certificate_proves_its_block_and_the_ancestors():
    assert chain_problem(entry(certify(PARENT, "finalize"), PARENT), finalized) is None
    assert chain_problem(GOOD, finalized) is None


@pytest.mark.parametrize(
    ("claimed", "problem"),
    [
        (entry(None, PARENT), "no votes"),
        (entry(FINAL), "cannot be read"),
        (entry(FINAL, PARENT), "another block"),
        (entry(certify(PARENT), PARENT), "expected kind"),
        (entry(certify(PARENT, "finalize", 2), PARENT), "needs 3"),
        (entry(FINAL, CHILD, replace(PARENT, author=0)), "do not follow"),
        (replace(GOOD, position=2), "another position"),
        (replace(GOOD, refs=()), "other batches"),
    ],
)
def test_a_false_proof_is_refused(claimed, problem):
    assert problem in (chain_problem(claimed, finalized) or "")


def test_only_the_first_certificate_of_this_epoch_needs_no_signatures():
    assert qc_problem(CONTEXT, first_certificate(0), ["vote"]) is None
    assert "first block" in (qc_problem(CONTEXT, first_certificate(1), ["vote"]) or "")
    assert "expected kind" in (qc_problem(CONTEXT, first_certificate(0), ["finalize"]) or "")


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"round": 1}, "later round"),
        ({"height": 0}, "height"),
        ({"author": 4}, "member"),
        ({"refs": PARENT.refs}, "too many"),
    ],
)
def test_a_malformed_block_is_refused(changes, problem):
    assert block_problem(CONTEXT, CHILD, 0) is None
    assert problem in (block_problem(CONTEXT, replace(CHILD, **changes), 0) or "")
