"""Proof for light clients that a batch is in the log.

The log root is a hash chain over all batch digests, and a quorum signs it at each checkpoint and on request. A proof
consists of the root before the batch, the batch itself, and the later digests up to a signed root. The epoch chain
determines whose signatures are valid for that root (see `bftkit.protocol.reconfig.epoch_chain`). Each epoch transition
also serves as a signed checkpoint.
"""

from collections.abc import Callable, Sequence
from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.core.batch import EncodedHeader, parse_body
from bftkit.core.bounds import MAX_RESULT_BYTES, Digest, Payload, Positive
from bftkit.core.certificate import certificate_problem
from bftkit.core.checkpoint import ROOT_KIND, Checkpoint, CheckpointCertificate
from bftkit.core.epoch import Genesis
from bftkit.core.ids import DIGEST_BYTES
from bftkit.core.log import extend_log_root
from bftkit.core.statement import Statement, VerifySignature
from bftkit.protocol.reconfig.epoch_chain import EpochTransition, certificate_claims, links_to


class InclusionPath(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The height of a batch, and the hash chain from there to a checkpoint."""

    height: Positive
    digest: Digest
    before: Digest
    """Log root before the batch."""
    behind: Annotated[tuple[Digest, ...], Meta(max_length=MAX_RESULT_BYTES // DIGEST_BYTES)]
    """Digests of the subsequent batches, up to the checkpoint."""


class InclusionProof(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Proof that a batch is in the log, consisting of the batch and its hash chain to a signed checkpoint."""

    path: InclusionPath
    checkpoint: CheckpointCertificate
    """The checkpoint that ends the path.

    The start of an epoch is certified by its transition instead of by votes.
    """
    header: EncodedHeader
    blob: Payload
    """The batch's payload, which contains the client requests."""


def genesis_for_checkpoint(
    genesis: Genesis, links: Sequence[EpochTransition], checkpoint: CheckpointCertificate
) -> Genesis:
    """Return the genesis needed to verify a checkpoint, given the first genesis and all later transitions.

    See `links_to` for how the checkpoint's epoch is determined.
    """
    links = links_to(links, checkpoint)
    return links[-1].genesis() if links else genesis


def inclusion_problem(
    genesis: Genesis, proof: InclusionProof, verify: Callable[[bytes, bytes, bytes], bool]
) -> str | None:
    """Verify that a batch is in the log at the height that its proof claims.

    Args:
        genesis: The trusted genesis of the checkpoint's epoch, from `genesis_for_checkpoint`.
        proof: The proof to verify.
        verify: A function that checks a signature, given the public key, the signed bytes and the signature.

    Returns:
        The reason why the proof is invalid, or None if it is valid.
    """
    path, checkpoint = proof.path, proof.checkpoint.checkpoint
    try:
        body = parse_body(proof.header, proof.blob)  # a digest alone does not fix where the header ends
    except ValueError as error:
        return str(error)
    if body.ref.digest != path.digest:
        return "the batch does not match the digest in the proof"
    root, height = path.before, path.height - 1
    # Hash the chain forward from the root before the batch. Only the true digests lead to the log root that the members
    # signed.
    for digest in (path.digest, *path.behind):
        height += 1
        root = extend_log_root(root, height, digest)
    if (height, root) != (checkpoint.height, checkpoint.log_root):
        return "the proof's hash chain does not lead to the checkpoint"
    return certification_problem(genesis, proof.checkpoint, verify, in_proof=True)


def root_statement(roots: Checkpoint) -> Statement:
    """Return the statement that members sign when these roots are requested for a proof."""
    return Statement(ROOT_KIND, 0, roots.position, roots.content)


def certification_problem(
    genesis: Genesis, checkpoint: CheckpointCertificate, verify: VerifySignature, *, in_proof: bool = False
) -> str | None:
    """Return why a checkpoint is not validly certified in the epoch of `genesis`, or None if it is.

    With `in_proof`, roots that were signed on request are valid too. No replica can start from such roots.
    """
    certificate = checkpoint.certificate
    # The start is part of the genesis. The caller trusts that, or has verified the signed transition that leads to it.
    if certificate is None and checkpoint.checkpoint == genesis.start:
        return None
    requested = root_statement(checkpoint.checkpoint) if in_proof else None
    if certificate is None or not (checkpoint.matches_checkpoint() or certificate.statement == requested):
        return "the checkpoint is not certified"
    membership = genesis.config.membership()
    problem = certificate_problem(certificate, membership.quorum)
    if problem is not None:
        return problem
    public_keys = [member.public_key for member in membership.members]
    if not all(verify(*claim) for claim in certificate_claims(genesis.domain(), certificate, public_keys)):
        return "a signature is not valid"
    return None
