"""Proof that a command stands in the log: every part of it counts, and what executes nothing proves nothing."""

from __future__ import annotations

import msgspec
import pytest

from bftkit.app.execution.command_proof import (
    ClientCommand,
    CommandProof,
    NotProved,
    commands_signed_by,
    verify_command_proof,
)
from bftkit.app.execution.requests import client_domain
from bftkit.core.batch import make_batch
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.ids import ZERO_DIGEST, canonical
from bftkit.core.log import extend_log_root
from bftkit.core.statement import statement_bytes
from bftkit.protocol.reconfig.inclusion_proof import InclusionPath, InclusionProof
from bftkit.protocol.wire.auth import SigningKey, verify
from tests.replication.replica.parts import CLIENT, KEYS, batch_of, envelope, genesis_of, open_session

GENESIS = genesis_of()
DOMAIN = client_domain(GENESIS)
SESSION = (1, 0)
OTHER = SigningKey(b"o" * 32)
ROOT = b"r" * 32
BATCH = batch_of(
    open_session(nonce=b"2" * 16),
    envelope((1, 1), 1, [b"x", b"y"], key=OTHER),
    open_session(nonce=b"3" * 16),
    envelope(SESSION, 5, [b"a", b"b", b"c"]),
)


def proved(body, signers=(0, 1, 3)) -> InclusionProof:
    """Certify a log of one batch."""
    root = extend_log_root(ZERO_DIGEST, 1, body.ref.digest)
    checkpoint = Checkpoint(8, 1, root, ROOT, ROOT)
    signed = statement_bytes(GENESIS.domain(), checkpoint.statement())
    votes = {index: KEYS[index].sign(signed) for index in signers}
    certificate = QuorumCertificate.of(checkpoint.statement(), votes, 4)
    path = InclusionPath(1, body.ref.digest, ZERO_DIGEST, ())
    return InclusionProof(path, CheckpointCertificate(checkpoint, certificate), body.header, bytes(body.blob))


def proof_of(command=b"b", sequence=6, session=SESSION, key=CLIENT, body=BATCH) -> CommandProof:
    return CommandProof(ClientCommand(key.public_key, session, sequence, command), GENESIS, (), proved(body))


def problem_of(proof: CommandProof) -> str:
    with pytest.raises(NotProved) as refused:
        verify_command_proof(proof, verify)
    return str(refused.value)


def test_each_command_has_its_place_in_the_batch():
    places = [(b"x", 1, (1, 1), OTHER), (b"y", 2, (1, 1), OTHER), *((b"%c" % (97 + n), 5 + n) for n in range(3))]
    assert [verify_command_proof(proof_of(*command), verify) for command in places] == [0, 1, 2, 3, 4]
    found = commands_signed_by(CLIENT.public_key, proved(BATCH), DOMAIN, verify)
    assert [(command.sequence, command.command) for command in found] == [(5, b"a"), (6, b"b"), (7, b"c")]


def test_a_proof_that_misstates_its_command_is_refused():
    assert problem_of(proof_of(b"a")) == "the batch has another command with this session and sequence number"
    assert problem_of(proof_of(sequence=8)) == "the batch does not contain the command"
    assert problem_of(proof_of(session=(1, 2))) == "the batch does not contain the command"
    assert problem_of(proof_of(key=OTHER)) == "the command is not signed by this client"


def test_nothing_else_in_the_proof_can_be_changed():
    proof = proof_of()
    batch, config = proof.batch, GENESIS.config

    def changed(**fields) -> str:
        return problem_of(msgspec.structs.replace(proof, **fields))

    elsewhere = msgspec.structs.replace(GENESIS, config=msgspec.structs.replace(config, cluster="other"))
    assert changed(genesis=elsewhere) == "a signature is not valid"
    assert (
        changed(batch=msgspec.structs.replace(batch, blob=batch.blob[:-1]))
        == "the batch does not match the digest in the proof"
    )
    assert changed(batch=proved(BATCH, signers=(0, 1))) == "the certificate has 2 signatures, but needs 3"
    for height in (0, 2, 2**53 - 1):
        path = msgspec.structs.replace(batch.path, height=height)
        moved = msgspec.structs.replace(batch, path=path)
        assert changed(batch=moved) == "the proof's hash chain does not lead to the checkpoint"


def test_a_batch_that_executes_nothing_proves_nothing():
    miscounted = batch_of(envelope(SESSION, 5, [b"a", b"b", b"c"]), count=4)
    assert problem_of(proof_of(body=miscounted)) == "the batch does not contain the command"
    order = make_batch(0, 0, [canonical(b"order")], 1, control=True)
    assert (
        problem_of(proof_of(body=order)) == "wrong batch type: expected client commands, got a reconfiguration command"
    )
    mute = msgspec.structs.replace(envelope(SESSION, 5, [b"a", b"b"]), count=3)
    assert problem_of(proof_of(body=batch_of(mute))) == "the batch does not contain the command"
