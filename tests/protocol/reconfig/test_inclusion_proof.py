"""A light client's proof: each part of it counts."""

import msgspec
import pytest

from bftkit.core.batch import make_batch
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.log import CommitEntry, CommitProof, extend_log_root
from bftkit.core.statement import statement_bytes
from bftkit.protocol.reconfig import inclusion_proof
from bftkit.protocol.reconfig.inclusion_proof import (
    InclusionPath,
    InclusionProof,
    inclusion_problem,
    root_statement,
)
from bftkit.protocol.wire.auth import verify
from bftkit.replication.replica.messages import checkpoint_problem
from bftkit.replication.replica.sync.commit_log import CommitLog
from tests.replication.replica.parts import KEYS, genesis_of

GENESIS = genesis_of()
BODIES = [make_batch(0, 0, [b"\xa1%d" % number], 1, number=number + 1) for number in range(9)]
ROOT = b"r" * 32


def log_of_nine() -> CommitLog:
    """Positions 1 to 8; the fifth has two batches, and the third has none."""
    log, bodies = CommitLog(GENESIS.start, 4), iter(BODIES)
    for position, count in enumerate((1, 1, 0, 1, 2, 2, 1, 1), 1):
        refs = tuple(next(bodies).ref for _ in range(count))
        log.add(CommitEntry(position, refs, CommitProof()), position)
    return log


def proof_of(height: int) -> InclusionProof:
    log = log_of_nine()
    checkpoint = Checkpoint(8, log.height, log.log_root, ROOT, ROOT)
    signed = statement_bytes(GENESIS.domain(), checkpoint.statement())
    votes = {index: KEYS[index].sign(signed) for index in (0, 2, 3)}
    certificate = CheckpointCertificate(checkpoint, QuorumCertificate.of(checkpoint.statement(), votes, 4))
    path = log.path(height, checkpoint)
    assert path is not None
    body = BODIES[height - 1]
    return InclusionProof(path, certificate, body.header, bytes(body.blob))


@pytest.mark.parametrize("height", range(1, 10))
def test_every_batch_below_a_checkpoint_can_be_proved(height):
    proof = proof_of(height)
    assert inclusion_problem(GENESIS, proof, verify) is None
    assert proof.path.height == height
    assert len(proof.path.behind) == 9 - height


def test_a_batch_above_the_checkpoint_or_trimmed_cannot_be_proved():
    log = log_of_nine()
    checkpoint = Checkpoint(4, 3, extend_log_root(ROOT, 1, ROOT), ROOT, ROOT)
    assert log.path(4, checkpoint) is None
    log.trim(4)
    assert log.path(2, Checkpoint(8, 9, log.log_root, ROOT, ROOT)) is None
    assert log.path(5, Checkpoint(8, 9, log.log_root, ROOT, ROOT)) is not None


def changed(value, **fields):
    return msgspec.structs.replace(value, **fields)


def test_every_change_to_a_proof_is_detected():
    proof = proof_of(5)
    checkpoint, path = proof.checkpoint.checkpoint, proof.path
    thin = QuorumCertificate.of(checkpoint.statement(), {0: bytes(64), 1: bytes(64)}, 4)
    forged = QuorumCertificate.of(checkpoint.statement(), dict.fromkeys(range(3), bytes(64)), 4)
    forgeries = {
        "the batch does not match the digest in the proof": changed(proof, blob=b"\x90"),
        "the proof's hash chain does not lead to the checkpoint": changed(proof, path=changed(path, height=4)),
        "the checkpoint is not certified": changed(proof, checkpoint=CheckpointCertificate(checkpoint, None)),
        "the certificate has 2 signatures, but needs 3": changed(
            proof, checkpoint=CheckpointCertificate(checkpoint, thin)
        ),
        "a signature is not valid": changed(proof, checkpoint=CheckpointCertificate(checkpoint, forged)),
    }
    for problem, forgery in forgeries.items():
        assert inclusion_problem(GENESIS, forgery, verify) == problem
    for other in (
        changed(path, behind=path.behind[:-1]),
        changed(path, before=ROOT),
        InclusionPath(5, path.digest, ROOT, ()),
    ):
        assert inclusion_problem(GENESIS, changed(proof, path=other), verify) is not None


def test_a_shifted_header_makes_another_batch():
    """The digest covers header and blob as one: without a look at the header, a member could make up other commands."""
    proof = proof_of(5)
    for header, blob in (
        (proof.header + proof.blob[:1], proof.blob[1:]),
        (proof.header[:-1], proof.header[-1:] + proof.blob),
    ):
        problem = inclusion_problem(GENESIS, changed(proof, header=header, blob=blob), verify)
        assert (problem or "").startswith("malformed batch header: ")


def test_the_start_of_an_epoch_serves_as_a_checkpoint():
    proof = proof_of(5)
    handed_over = changed(proof, checkpoint=CheckpointCertificate(proof.checkpoint.checkpoint, None))
    next_epoch = changed(GENESIS, start=proof.checkpoint.checkpoint, parent=GENESIS.digest())
    assert inclusion_problem(next_epoch, handed_over, verify) is None
    assert inclusion_problem(changed(next_epoch, start=GENESIS.start), handed_over, verify) is not None


def test_a_path_leads_across_the_end_of_an_epoch():
    """The batch that was decided behind the end, in the position of the end, has no height."""
    log, refs = CommitLog(GENESIS.start, 4), [body.ref for body in BODIES]
    log.add(CommitEntry(1, tuple(refs[:1]), CommitProof()), 1)
    log.add(CommitEntry(2, tuple(refs[1:4]), CommitProof()), 2)
    assert log.truncate_at_epoch_end(2, 3) == (refs[3],)
    log.enter_epoch()
    refs[3:6] = (make_batch(1, 0, [b"\xc0"], 1, number=number).ref for number in (1, 2, 3))
    log.add(CommitEntry(3, (refs[3],), CommitProof()), 3)
    log.add(CommitEntry(4, tuple(refs[4:6]), CommitProof()), 4)
    for height in range(1, 7):
        path = log.path(height, Checkpoint(4, log.height, log.log_root, ROOT, ROOT))
        assert path is not None
        assert (path.digest, *path.behind) == tuple(ref.digest for ref in refs[height - 1 : 6])
        root = path.before
        for number, digest in enumerate((path.digest, *path.behind), height):
            root = extend_log_root(root, number, digest)
        assert root == log.log_root
    assert log.path(5, Checkpoint(8, 9, log.log_root, ROOT, ROOT)) is None


def test_roots_signed_on_request_are_valid_only_in_proofs():
    proof = proof_of(3)
    roots = proof.checkpoint.checkpoint
    statement = root_statement(roots)
    votes = {index: KEYS[index].sign(statement_bytes(GENESIS.domain(), statement)) for index in (0, 2, 3)}
    signed = CheckpointCertificate(roots, QuorumCertificate.of(statement, votes, 4))
    assert inclusion_problem(GENESIS, changed(proof, checkpoint=signed), verify) is None
    assert inclusion_proof.certification_problem(GENESIS, signed, verify)
    assert checkpoint_problem(GENESIS.config.membership(), signed)
    other = changed(signed, checkpoint=changed(roots, state_root=bytes(32)))
    assert inclusion_proof.certification_problem(GENESIS, other, verify, in_proof=True)
