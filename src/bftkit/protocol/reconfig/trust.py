"""Rules for trusting the keys of an earlier epoch after a reconfiguration (decision 0099).

The thresholds of an epoch assume that fewer than `Quorum.weak` of its keys are hostile. A reconfiguration can break
this assumption in two ways: the next epoch tolerates more Byzantine members, or it removes a key. Nothing protects a
removed key, so it counts as hostile forever.
"""

from collections.abc import Collection, Sequence
from typing import Self

import msgspec

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.epoch import EpochConfig, Genesis
from bftkit.core.ids import ReplicaIndex, digest_of
from bftkit.core.membership import sorted_by_name
from bftkit.core.quorum import FaultModel
from bftkit.protocol.reconfig.change import keys_of
from bftkit.protocol.reconfig.epoch_chain import EpochTransition, links_to


def hostile_keys(old: EpochConfig, new: EpochConfig, faults: int | None = None) -> int:
    """Return how many member keys of an earlier epoch an attacker may hold during a later epoch.

    `faults` is the number of Byzantine members in the later epoch. It defaults to the maximum that epoch tolerates.
    """
    retained = len(retained_voters(old, new))
    return len(old.members) - retained + min(retained, new.quorum.weak - 1 if faults is None else faults)


def retained_voters(old: EpochConfig, new: EpochConfig) -> list[ReplicaIndex]:
    """Return the indices in `old` of the members that still vote with the same key in `new`."""
    keys = keys_of(new.members)
    return [index for index, each in enumerate(sorted_by_name(old.members)) if keys.get(each.name) == each.public_key]


def exceeds_fault_bound(old: EpochConfig, new: EpochConfig) -> bool:
    """Return whether, during epoch `new`, an attacker may hold more of `old`'s keys than `old` tolerates."""
    return hostile_keys(old, new) >= old.quorum.weak


def includes_correct_member(signers: Collection[ReplicaIndex], old: EpochConfig, new: EpochConfig) -> bool:
    """Return whether these signers from epoch `old` must include a member that is still correct in `new`."""
    return sum(index in signers for index in retained_voters(old, new)) >= new.quorum.weak


def needs_certified_log(config: EpochConfig, later: Sequence[EpochTransition]) -> bool:
    """Return whether an epoch's log must be verified against its signed handoff, given the later transitions.

    A commit in a crash-tolerant epoch requires a lease, which an ended epoch does not grant. Commit proofs are also
    unreliable once too many keys may be hostile, because those keys can form a quorum with a correct member's vote from
    an abandoned view.
    """
    return any(config.fault_model is FaultModel.CRASH or exceeds_fault_bound(config, link.config) for link in later)


def last_true_height(genesis: Genesis, stable: CheckpointCertificate, later: Sequence[EpochTransition]) -> int:
    """Return the height up to which a local log can be trusted before it is verified against the handoff.

    The log is trusted up to its stable checkpoint if the epoch's fault bound still holds, or if a correct member signed
    both the checkpoint and the handoff. Otherwise it is trusted only up to the start of the epoch, because deceived and
    Byzantine members may have formed a majority.
    """
    both = set(stable.certificate.signers if stable.certificate else ()) & set(later[0].certificate.signers)
    is_sound = not any(exceeds_fault_bound(genesis.config, link.config) for link in later)
    is_true = is_sound or includes_correct_member(both, genesis.config, later[-1].config)
    return (stable.checkpoint if is_true else genesis.start).height


def first_fork(one: Sequence[EpochTransition], other: Sequence[EpochTransition]) -> int | None:
    """Return the first epoch at which two epoch chains diverge, or None if one chain is a prefix of the other."""
    pairs = ((a.genesis(), b.genesis()) for a, b in zip(one, other, strict=False) if a != b)
    return next((a.config.epoch for a, b in pairs if a.digest() != b.digest()), None)


class TrustAnchor(msgspec.Struct, frozen=True):
    """The newest epoch of a cluster that a verifier knows to be genuine.

    `Client.trust_anchor` returns one. An application may store it in a field or a table, pass it to `RowProof.verify`,
    and replace it with the result of `advance_anchor`.
    """

    epoch: int
    """The number of the epoch."""
    genesis: bytes
    """Digest of the epoch's genesis."""
    signers: bytes
    """Digest of the members' keys and the fault model."""

    @classmethod
    def of(cls, first: Genesis, links: Sequence[EpochTransition] = ()) -> Self:
        """Create a trust anchor from a verified epoch chain.

        Args:
            first: A trusted genesis.
            links: The transitions since that genesis, already verified by the caller.

        Returns:
            The anchor for the last epoch in the chain.
        """
        genesis = links[-1].genesis() if links else first
        return cls(genesis.config.epoch, genesis.digest(), _signers_digest(genesis.config))

    def proof_problem(
        self, first: Genesis, links: Sequence[EpochTransition], checkpoint: CheckpointCertificate
    ) -> str | None:
        """Check that a proof's checkpoint was signed by trusted members.

        The signers must have the keys and the fault model of the newest known epoch. That is the anchor's epoch, or the
        last epoch of the proof if its chain continues from the anchor. Comparing heights would not suffice, because old
        keys can sign any height.

        Args:
            first: The first genesis in the proof, which must not be later than the anchor's epoch.
            links: The transitions in the proof, already verified by the caller.
            checkpoint: The checkpoint in the proof.

        Returns:
            The reason why the signers are not trusted, or None if they are.
        """
        newest, known = self, self.epoch - first.config.epoch
        if len(links) >= known:
            if self.of(first, links[:known]) != self:
                return f"epoch {self.epoch} in the proof does not match the trust anchor"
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
