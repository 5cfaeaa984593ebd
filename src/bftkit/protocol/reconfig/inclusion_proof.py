"""Proof for light clients that a batch is in the log.

The log root is a hash chain over the digests of all batches, and a quorum signs it at each checkpoint. So the proof is
the root before the batch, the batch, and the digests behind it up to a checkpoint. The chain of epoch transitions shows
whose signatures count there (see `bftkit.protocol.reconfig.epoch_chain`); each transition is also a signed checkpoint
itself.
"""

from collections.abc import Callable, Sequence
from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.core.batch import EncodedHeader, parse_body
from bftkit.core.bounds import MAX_RESULT_BYTES, Digest, Payload, Positive
from bftkit.core.certificate import certificate_problem
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.epoch import Genesis
from bftkit.core.ids import DIGEST_BYTES
from bftkit.core.log import extend_log_root
from bftkit.protocol.reconfig.epoch_chain import EpochTransition, certificate_claims, links_to


class InclusionPath(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The height of a batch, and the hash chain from there to a checkpoint."""

    height: Positive
    digest: Digest
    before: Digest
    """Log root before the batch."""
    behind: Annotated[tuple[Digest, ...], Meta(max_length=MAX_RESULT_BYTES // DIGEST_BYTES)]
    """Digests of the batches behind it, up to the checkpoint."""


class InclusionProof(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A whole batch with its path to a signed checkpoint."""

    path: InclusionPath
    checkpoint: CheckpointCertificate
    """Without a certificate, it is the start of an epoch, which the transition to that epoch certifies."""
    header: EncodedHeader
    blob: Payload
    """The stored batch; the clients' requests are in the blob."""


def genesis_for_checkpoint(
    genesis: Genesis, links: Sequence[EpochTransition], checkpoint: CheckpointCertificate
) -> Genesis:
    """Return the genesis by which to verify a checkpoint, given the first genesis and all transitions since.

    It is that of the epoch whose members signed the checkpoint; without signatures, of the epoch that starts there.
    """
    links = links_to(links, checkpoint)
    return links[-1].genesis() if links else genesis


def inclusion_problem(
    genesis: Genesis, proof: InclusionProof, verify: Callable[[bytes, bytes, bytes], bool]
) -> str | None:
    """Return why a proof does not show that its batch is at its height, or None.

    `genesis` comes from `genesis_for_checkpoint`; `verify` takes public key, bytes and signature.
    """
    path, checkpoint = proof.path, proof.checkpoint.checkpoint
    try:
        body = parse_body(proof.header, proof.blob)  # a digest alone does not fix where the header ends
    except ValueError as error:
        return str(error)
    if body.ref.digest != path.digest:
        return "the batch is another one"
    root, height = path.before, path.height - 1
    # Hash the chain forward from the root before the batch. Only the true digests lead to the log root that the members
    # signed.
    for digest in (path.digest, *path.behind):
        height += 1
        root = extend_log_root(root, height, digest)
    if (height, root) != (checkpoint.height, checkpoint.log_root):
        return "the log does not lead to the checkpoint"
    return certification_problem(genesis, proof.checkpoint, verify)


def certification_problem(
    genesis: Genesis, checkpoint: CheckpointCertificate, verify: Callable[[bytes, bytes, bytes], bool]
) -> str | None:
    """Return why a checkpoint is not certified, or None; the arguments are as for `inclusion_problem`."""
    certificate = checkpoint.certificate
    # The start is part of the genesis. The caller trusts that, or has verified the signed transition that leads to it.
    if certificate is None and checkpoint.checkpoint == genesis.start:
        return None
    if certificate is None or not checkpoint.is_about_its_checkpoint():
        return "the checkpoint is not certified"
    membership = genesis.config.membership()
    problem = certificate_problem(certificate, membership, membership.quorum.quorum)
    if problem is not None:
        return problem
    public_keys = [member.public_key for member in membership.members]
    if not all(verify(*claim) for claim in certificate_claims(genesis.domain(), certificate, public_keys)):
        return "a signature is not valid"
    return None
