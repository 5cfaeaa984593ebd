"""Synchronize replicas that are in different epochs, by exchanging transitions or skipping to a later epoch."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from bftkit.core.ids import ReplicaIndex
from bftkit.core.outputs import Send
from bftkit.protocol.reconfig.epoch_chain import EpochTransition
from bftkit.replication.replica.context import ReplicaContext
from bftkit.replication.replica.epochs.epoch_end import EpochEnd
from bftkit.replication.replica.epochs.skip_epochs import (
    later_transitions,
    reachable_transitions,
    retained_peers,
)
from bftkit.replication.replica.epochs.transition import NextEpoch
from bftkit.replication.replica.messages import EpochTransitions, SnapshotAvailable, first_links
from bftkit.replication.replica.sync.commit_log import CommitLog
from bftkit.replication.replica.sync.peers import Peers
from bftkit.replication.replica.sync.state_transfer import StateTransfer

STUCK_AFTER_GRACES = 20
"""How long to wait for progress after a snapshot offer before silent peers are considered down.

The time is measured in `sync_grace_ms` periods.
"""


@dataclass(eq=False)
class EpochSync:
    """Follows certified transitions to later epochs, and sends lagging peers the transitions that they missed."""

    _context: ReplicaContext
    _peers: Peers
    _commits: CommitLog
    _state_transfer: StateTransfer
    _epoch_end: EpochEnd
    _next_epoch: NextEpoch

    def __post_init__(self) -> None:
        self.enter_epoch()

    def enter_epoch(self) -> None:
        """Discard the snapshot offers received in the previous epoch."""
        replicas = len(self._context.settings.membership.replicas)
        self._oldest_snapshots = [0] * replicas
        """The epoch of each peer's oldest snapshot, or 0 unless the peer has trimmed the required commits."""
        self._offered_at = (-1, 0)
        """The executed position at the latest snapshot offer, and the time of the first offer at that position."""
        self._notified_at: list[int | None] = [None] * replicas
        """Time at which each peer was last notified of an epoch mismatch."""

    def handlers(self) -> dict[type, Callable[[ReplicaIndex, Any], None]]:
        """Return the handlers for epoch synchronization messages, by message type."""
        return {EpochTransitions: self._on_transitions, SnapshotAvailable: self._on_snapshot_available}

    def on_other_epoch(self, sender: ReplicaIndex, epoch: int) -> None:
        """Send the missed transitions to a peer in an earlier epoch, or request them from a peer in a later epoch."""
        context, notified_at = self._context, self._notified_at[sender]
        if notified_at is not None and context.now - notified_at < context.settings.tuning.sync_grace_ms:
            return
        self._notified_at[sender] = context.now
        if epoch < context.settings.epoch:
            context.emit(Send(sender, EpochTransitions(first_links(context.transitions[epoch:]))))
        else:
            # The peer sees the old epoch in the header of this message, and answers with the transitions.
            context.emit(Send(sender, self._peers.own_status(wants_reply=True)))

    def _on_transitions(self, sender: ReplicaIndex, message: EpochTransitions) -> None:
        """Follow a peer's certified epoch transitions, fetching any commits or snapshot needed to reach them."""
        later = later_transitions(self._context.settings, message.links)
        if self._next_epoch.rejects_fork(sender, later):
            return
        if sender != self._context.settings.own and self._next_epoch.learn(sender, later):
            if self._epoch_end.position is None:
                self._peers.fetch_up_to(later[0].start.position, (sender,))
            self._next_epoch.try_enter()
            if self._context.settings.epoch >= later[0].config.epoch:
                return  # the sender's index is that of the last epoch; it repeats its offer
        if message.state_is_behind and later and not self._context.halted:
            self._on_snapshot_of_later_epoch(sender, later[-1].start.position, later)

    def _on_snapshot_available(self, sender: ReplicaIndex, message: SnapshotAvailable) -> None:
        """Handle a peer's snapshot offer.

        If the snapshot belongs to a later epoch, the replica must enter that epoch first. Peers then repeat the offer.
        """
        settings = self._context.settings
        later = later_transitions(settings, message.links)
        if self._next_epoch.rejects_fork(sender, later):
            return
        if later:
            self._on_snapshot_of_later_epoch(sender, message.certificate.position, later)
        elif message.epoch <= settings.epoch and self._is_member(sender):
            self._state_transfer.on_snapshot_available(sender, message)

    def _is_member(self, peer: ReplicaIndex) -> bool:
        """Return whether a peer votes in the current epoch or in the newest known epoch.

        The newest epoch counts because promoted learners may be the only live peers.
        """
        settings, known = self._context.settings, self._next_epoch.known
        return settings.membership.has_vote(peer) or (bool(known) and peer in retained_peers(settings, known[-1]))

    def _on_snapshot_of_later_epoch(
        self, sender: ReplicaIndex, position: int, later: tuple[EpochTransition, ...]
    ) -> None:
        """Skip to a later epoch once enough snapshot offers show that no peer can serve the missing commits."""
        if self._state_transfer.is_useful(position):
            self._oldest_snapshots[sender] = later[-1].config.epoch
            context, executed = self._context, self._commits.executed
            if self._offered_at[0] != executed:
                self._offered_at = executed, context.now
            is_stuck = context.now - self._offered_at[1] >= STUCK_AFTER_GRACES * context.settings.tuning.sync_grace_ms
            known = max(later, self._next_epoch.known, key=len)  # the members may have changed since the snapshot
            links = reachable_transitions(context.settings, self._oldest_snapshots, known, is_stuck=is_stuck)
            if links:
                self._next_epoch.skip_to(links)
