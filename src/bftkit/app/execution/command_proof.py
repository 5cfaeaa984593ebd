"""Proofs that a client's command is in the log, which can be verified using only the cluster's first genesis.

Verification needs neither a node nor an engine. It follows the signed epoch transitions from the first genesis to the
members of an epoch, verifies their signatures on a checkpoint that covers the batch, and verifies the client's
signature on the command in that batch.

The proof shows that the group ordered the command, not what effect it had. A retried command appears in the log several
times but executes at most once, a deferred command executes later or never, and a client may sign commands for a
session that it does not own.
"""

from collections.abc import Iterator

import msgspec

from bftkit.app.execution.requests import SessionId, SignedCommands, client_domain, open_batch, request_statement
from bftkit.core.batch import parse_body
from bftkit.core.bounds import Number, Payload, PublicKey
from bftkit.core.epoch import Genesis
from bftkit.core.statement import VerifySignature
from bftkit.protocol.error_codes import is_replicated
from bftkit.protocol.reconfig.epoch_chain import BrokenChain, WholeChain, verify_epoch_chain
from bftkit.protocol.reconfig.inclusion_proof import InclusionProof, genesis_for_checkpoint, inclusion_problem
from bftkit.protocol.reconfig.trust import TrustAnchor


class ClientCommand(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One command with its client, session and sequence number."""

    client: PublicKey
    """The client's public key."""
    session: SessionId
    sequence: Number
    command: Payload


class CommandProof(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A self-contained proof that a client command is included in the log."""

    command: ClientCommand
    genesis: Genesis
    """The genesis of the first epoch, which the verifier must compare with its trusted genesis."""
    links: WholeChain
    """The epoch transitions after `genesis`, at least up to the epoch whose members certified the batch."""
    batch: InclusionProof


class NotProved(ValueError):
    """Raised when a proof is invalid.

    The message identifies the first check that failed. In a command, hook or query, which might store the message, it
    is only "NotProved".
    """

    def __str__(self) -> str:
        return "NotProved" if is_replicated.get() else super().__str__()

    def __repr__(self) -> str:
        return f"NotProved({str(self)!r})"


def verify_command_proof(proof: CommandProof, verify: VerifySignature, anchor: TrustAnchor | None = None) -> int:
    """Verify that a client's command is in the log.

    The caller must also compare the digest of `proof.genesis` with that of a trusted genesis.

    Args:
        proof: The proof to verify.
        verify: The signature verification function.
        anchor: The newest epoch that the caller trusts. Defaults to `proof.genesis`.

    Returns:
        The zero-based index of the command in its batch.

    Raises:
        NotProved: The proof is invalid.
    """
    problem = proof.genesis.first_epoch_problem()
    if problem is not None:
        raise NotProved(problem)
    try:
        verify_epoch_chain(proof.genesis, proof.links, verify)
    except BrokenChain as broken:
        raise NotProved(str(broken)) from broken
    genesis = genesis_for_checkpoint(proof.genesis, proof.links, proof.batch.checkpoint)
    anchor = anchor or TrustAnchor.of(proof.genesis)
    problem = inclusion_problem(genesis, proof.batch, verify)
    problem = problem or anchor.proof_problem(proof.genesis, proof.links, proof.batch.checkpoint)
    if problem is not None:
        raise NotProved(problem)
    return index_in_batch(proof.batch, proof.command, client_domain(proof.genesis), verify)


def index_in_batch(batch: InclusionProof, wanted: ClientCommand, domain: bytes, verify: VerifySignature) -> int:
    """Return the index of a client's command in a verified batch.

    `domain` is the result of `client_domain`.

    Raises:
        NotProved: The command is absent.
    """
    problem = "the batch does not contain the command"
    for place, envelope, commands in _envelopes_in(batch):
        offset = wanted.sequence - envelope.first
        if envelope.session != wanted.session or not 0 <= offset < len(commands):
            continue
        # The search continues after a mismatch. A batch may hold several envelopes for the same sequence number, for
        # example a forged one before the genuine one.
        if commands[offset] != wanted.command:
            problem = "the batch has another command with this session and sequence number"
        elif not verify(wanted.client, request_statement(domain, envelope), envelope.signature):
            problem = "the command is not signed by this client"
        else:
            return place + offset
    raise NotProved(problem)


def commands_signed_by(
    client: bytes, batch: InclusionProof, domain: bytes, verify: VerifySignature
) -> list[ClientCommand]:
    """Return the commands in `batch` that were signed by `client`.

    Raises:
        NotProved: The batch is malformed or contains a reconfiguration command.
    """
    return [
        ClientCommand(client, envelope.session, sequence, command)
        for _, envelope, commands in _envelopes_in(batch)
        if verify(client, request_statement(domain, envelope), envelope.signature)
        for sequence, command in enumerate(commands, envelope.first)
    ]


def _envelopes_in(batch: InclusionProof) -> Iterator[tuple[int, SignedCommands, list[bytes]]]:
    """Yield each well-formed envelope of a batch, with the index of its first command and all of its commands."""
    try:
        ref = parse_body(batch.header, batch.blob).ref
    except ValueError as error:
        raise NotProved(str(error)) from error
    if ref.control:
        raise NotProved("wrong batch type: expected client commands, got a reconfiguration command")
    place = 0
    for request, commands in open_batch(batch.blob, ref.count):
        if isinstance(request, SignedCommands) and len(commands) == request.count:
            yield place, request, commands
            place += request.count
