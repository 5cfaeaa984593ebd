"""How far the keys of an earlier epoch can still be trusted after a reconfiguration (decision 0099).

The thresholds of an epoch assume that fewer than `Quorum.weak` of its keys are hostile. A reconfiguration can break
this assumption in two ways: the next epoch tolerates more Byzantine members, or it removes a key. Nothing protects a
removed key, so it counts as hostile forever.
"""

from collections.abc import Sequence
from typing import Self

import msgspec

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.epoch import EpochConfig, Genesis
from bftkit.core.ids import digest_of
from bftkit.reconfig.change import keys_of
from bftkit.reconfig.epoch_chain import EpochTransition, links_to


class TrustAnchor(msgspec.Struct, frozen=True, array_like=True):
    """The newest epoch that a verifier knows to be genuine."""

    epoch: int
    genesis: bytes
    """Digest of the epoch's genesis."""
    signers: bytes
    """Digest of the members' keys and the fault model."""

    @classmethod
    def of(cls, first: Genesis, links: Sequence[EpochTransition] = ()) -> Self:
        """Return the anchor at the end of a verified chain."""
        genesis = links[-1].genesis() if links else first
        return cls(genesis.config.epoch, genesis.digest(), _signers_digest(genesis.config))

    def proof_problem(
        self, first: Genesis, links: Sequence[EpochTransition], checkpoint: CheckpointCertificate
    ) -> str | None:
        """Return why the signers of a proof's checkpoint are not trusted, or None.

        The signers must have the keys and the fault model of the newest known epoch. That is the anchor's epoch, or the
        last epoch of the proof if its chain continues from the anchor. Comparing heights would not suffice, because old
        keys can sign any height.

        Args:
            first: The first genesis in the proof.
            links: The transitions in the proof. The caller has verified their signatures.
            checkpoint: The checkpoint in the proof.
        """
        newest = self
        if len(links) >= self.epoch:
            if self.of(first, links[: self.epoch]) != self:
                return f"the proof has another epoch {self.epoch} than the trust anchor"
            newest = self.of(first, links)
        signed = self.of(first, links_to(links, checkpoint))
        if signed.signers == newest.signers:
            return None
        return (
            f"the proof is signed in epoch {signed.epoch}, but epoch {newest.epoch} has other keys or another fault "
            "model: request a new proof"
        )


def _signers_digest(config: EpochConfig) -> bytes:
    return digest_of("signers", (config.fault_model, sorted(keys_of(config.members).values())))
