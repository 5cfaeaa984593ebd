"""Compute a group's effective Byzantine fault tolerance (decision 0099).

A party that is unaware of a reconfiguration still applies the earlier epoch's thresholds. A higher fault tolerance
therefore takes effect only after that epoch is *closed* and one more lease period has passed.

An epoch is closed when its hostile keys and the members still in it together fall short of a quorum. If the hostile
keys alone form a quorum, the epoch never closes, and only a trust anchor from a later epoch protects a party.
"""

from collections.abc import Mapping, Sequence

import msgspec

from bftkit.core.bounds import Number
from bftkit.core.epoch import EpochConfig
from bftkit.core.membership import Names
from bftkit.core.quorum import FaultModel
from bftkit.protocol.reconfig.change import retained_members
from bftkit.protocol.reconfig.epoch_chain import EpochTransition
from bftkit.protocol.reconfig.lease import LEASE_MS
from bftkit.protocol.reconfig.trust import hostile_keys

Sightings = Mapping[str, Sequence[tuple[int, int]]]
"""The epochs that each replica is known to have durably entered, keyed by replica name.

Each entry pairs an epoch with a time by which the replica had entered that epoch.
"""


class Tolerance(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One member's view of the group's end-to-end Byzantine fault tolerance."""

    epoch: Number
    target: Number
    """Number of Byzantine members that this epoch's engine tolerates, or 0 for a crash-tolerant engine."""
    now: Number
    """Number of Byzantine members that the group currently tolerates."""
    waiting_for: Names = ()
    """Members that keep an earlier epoch open, because they are not known to have left that epoch."""
    remaining_ms: Number = 0
    """Time until the group is safe against `target` faults and removed keys, counted once `waiting_for` is empty."""
    anchor_epoch: Number = 0
    """Minimum trust anchor epoch that clients, observers and verifiers need, or 0 if the genesis suffices."""

    def sentences(self) -> list[str]:
        """Describe the current fault tolerance and what is needed to reach the target.

        Returns:
            Human-readable lines of text.
        """
        lines = [f"safe against {_faults(self.now)}"]
        if self.remaining_ms:
            what = _faults(self.target) if self.target > self.now else "the misuse of removed keys"
            seconds, names = -(-self.remaining_ms // 1_000), ", ".join(self.waiting_for)
            verb = "has" if len(self.waiting_for) == 1 else "have"
            when = f"from {seconds} s after {names} {verb} entered epoch {self.epoch}" if names else f"in {seconds} s"
            lines[0] += f"; against {what} {when}"
        if self.anchor_epoch:
            lines.append(
                "faulty or removed members could form a quorum of an earlier epoch: clients, observers, verifiers "
                f"and absent members need a chain.json of epoch {self.anchor_epoch} or later"
            )
        return lines


def _faults(count: int) -> str:
    return f"{count} Byzantine member{'s' * (count > 1)}" if count else "crashes only"


def tolerance_of(configs: Sequence[EpochConfig], sightings: Sightings, now: int) -> Tolerance:
    """Return the fault tolerance of the latest epoch.

    `now` and the sightings use monotonic milliseconds.
    """
    *earlier, newest = configs
    # Of epochs with the same replicas and fault model, the last one closes last.
    distinct = {(each.members, each.learners, each.fault_model): each for each in earlier}.values()
    target = newest.quorum.weak - 1
    waits = [[_wait(old, newest, faults, sightings, now) for old in distinct] for faults in range(target + 1)]
    return Tolerance(
        newest.epoch,
        target,
        max((faults for faults, each in enumerate(waits) if not any(ms for ms, _ in each)), default=0),
        tuple(sorted({name for _, names in waits[target] for name in names})),
        max((ms for ms, _ in waits[target]), default=0),
        max((old.epoch + 1 for old in distinct if hostile_keys(old, newest) >= old.quorum.quorum), default=0),
    )


def _wait(old: EpochConfig, new: EpochConfig, faults: int, sightings: Sightings, now: int) -> tuple[int, list[str]]:
    """Return the milliseconds until an epoch's last lease expires, and the members that keep the epoch open."""
    hostile = hostile_keys(old, new, faults)
    if hostile < old.quorum.weak:
        return 0, []
    # A lease protects lagging members only in a crash-tolerant epoch. In other epochs, all members must have left.
    may_lag = max(0, old.quorum.quorum - 1 - hostile) if old.fault_model is FaultModel.CRASH else 0
    left_at = {
        name: min((at for epoch, at in sightings.get(name, ()) if epoch > old.epoch), default=None)
        for name in sorted(retained_members(old, new))
    }
    lagging = [name for name, at in left_at.items() if at is None]
    if len(lagging) > may_lag:
        return LEASE_MS, lagging
    times = sorted(at for at in left_at.values() if at is not None)[: max(0, len(left_at) - may_lag)]
    return (max(0, times[-1] + LEASE_MS - now) if times else 0), []


def with_signers(first: EpochConfig, links: Sequence[EpochTransition], sightings: Sightings, own: str) -> Sightings:
    """Extend `sightings` with the epochs that members must have entered in order to sign the epoch transitions."""
    signed = {
        names[signer]: config.epoch
        for config, link in zip((first, *(link.config for link in links)), links, strict=False)
        for names in (config.names(),)
        for signer in link.certificate.signers
    }
    return {**sightings} | {
        name: [*sightings.get(name, ()), *((epoch, at) for later, at in sightings.get(own, ()) if later > epoch)]
        for name, epoch in signed.items()
    }
