"""Track a group's epochs, which determine its members and the number of matching replies that a client needs.

The client polls the members for the epoch chain and verifies it against its own genesis. This is how it discovers new
members and drops removed ones. The same requests carry the lease nonces for `bftkit.client.epochs.gate`.
"""

import math
import secrets
import time
from collections import Counter
from collections.abc import Callable, Sequence

import anyio

from bftkit.client.admin_messages import (
    CONFIRMATION,
    CONFIRMATIONS,
    EPOCH_HISTORIES,
    NOTIFICATION,
    AdminRequest,
    AdminResponse,
    EpochHistory,
    GetConfirmations,
    GetEpochs,
)
from bftkit.client.admin_queries import LAST_REPLIES_S
from bftkit.client.epochs.gate import EpochGate
from bftkit.client.retry_policy import RoundTrips
from bftkit.core.epoch import EpochConfig, Genesis
from bftkit.core.membership import Member
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.errors import MalformedMessage
from bftkit.host.clock import SystemClock
from bftkit.protocol.reconfig.epoch_chain import BrokenChain, EpochTransition, verify_epoch_chain
from bftkit.protocol.reconfig.lease import EpochLease
from bftkit.protocol.wire.auth import verify

POLL_S = 0.1
"""Initial delay in seconds before polling members again for their epoch history.

Polls are repeated because some members may still be starting.
"""

LONGEST_POLL_S = 1.0
"""Maximum polling interval.

The interval doubles after each unanswered poll.
"""

RELAY_AFTER_S = 0.4
"""Polling interval in seconds above which the client also asks members to relay epoch confirmations."""

SETTLE_S = 0.5
"""Maximum time in seconds to wait for the epoch histories of all members."""

FollowMembers = Callable[[Sequence[Member], Sequence[int]], None]
"""Callback that receives a new epoch's members and the indices whose member or key changed."""


class _Backoff:
    """Exponential backoff that allows the first attempt immediately."""

    def __init__(self) -> None:
        self.pause_s, self.due_at = POLL_S, -math.inf

    def take_turn(self) -> bool:
        if (now := anyio.current_time()) < self.due_at:
            return False
        self.due_at, self.pause_s = now + self.pause_s, min(2 * self.pause_s, LONGEST_POLL_S)
        return True


class EpochTracker:
    """A client's verified view of a group's epochs."""

    def __init__(
        self,
        quorum: Quorum,
        genesis: Genesis | None,
        on_quorum: Callable[[Quorum], None],
        on_members: FollowMembers = lambda members, changed: None,
        links: Sequence[EpochTransition] = (),
        observer: Member | None = None,
    ) -> None:
        """Start from the first genesis and the known transitions.

        Without a genesis, `quorum` never changes.

        `on_quorum` is called when the thresholds change, and `on_members` when the membership changes. A trusted
        `observer` replaces the members in every epoch.
        """
        self._initial_quorum = quorum
        self._observer = observer
        self._on_quorum = on_quorum
        self._on_members = on_members
        self.genesis = genesis
        """Genesis of the first epoch, or None if the client cannot follow epochs."""
        self.links: list[EpochTransition] = list(links)
        """All verified epoch transitions since the genesis."""
        self._newest = links[-1].genesis() if links else genesis
        self._members = self._newest.config.membership().members if self._newest is not None else ()
        self._members = self._members if observer is None else (observer,)
        self._clock = SystemClock()
        lease = EpochLease(secrets.token_bytes(), lambda: time.time_ns() // 1_000_000)
        is_needed = genesis is not None and genesis.config.can_change and observer is None
        self.gate: EpochGate = EpochGate(lease, is_needed=is_needed)
        self.round_trips: RoundTrips = RoundTrips()
        """How long each member took to confirm the epoch."""
        self._wants_lease = False
        self._due: set[int] = set()
        """Members to poll immediately."""
        self._relayed = Counter[int]()
        """Number of epoch confirmations that each member may still relay.

        The number is limited because each confirmation costs a signature verification.
        """
        self._connected: set[int] = set()
        self._unreachable: set[int] = set()
        self._confirmed: set[int] = set()
        """Connected members whose latest epoch is not newer than this client's."""
        self._unresponsive: set[int] = set()
        """Members that timed out in `wait_until_known`.

        The next call does not wait for them.
        """
        self._changed = anyio.Event()
        self.quorum: Quorum = self._thresholds()
        """The reply thresholds for the latest known epoch."""
        lease.enter_epoch(len(links), self.quorum.quorum)

    def is_crash_tolerant(self) -> bool:
        """Return whether the latest known epoch tolerates only crash faults."""
        return self._newest is not None and self._newest.config.fault_model is FaultModel.CRASH

    def _thresholds(self) -> Quorum:
        if self._newest is None:
            return self._initial_quorum
        return Quorum.of(self._newest.config.fault_model, len(self._members))

    def _update(self) -> None:
        """Recompute the reply thresholds and wake all waiting tasks."""
        quorum = self._thresholds()
        if quorum != self.quorum:
            self.quorum = quorum
            self._on_quorum(quorum)
        # An anyio event cannot be cleared, so each change gets a new one. A woken task checks its condition again.
        changed, self._changed = self._changed, anyio.Event()
        changed.set()

    def on_up(self, replica: int) -> None:
        """Record that a member is reachable."""
        self._connected.add(replica)
        self._due.add(replica)
        self._unreachable.discard(replica)
        self._update()

    def on_down(self, replica: int) -> None:
        """Record that a member is unreachable.

        The member must confirm the epoch again when it reconnects.
        """
        self._unreachable.add(replica)
        self.round_trips.latest_ms.pop(replica, None)
        self._connected.discard(replica)
        self._confirmed.discard(replica)
        self._unresponsive.discard(replica)
        self.gate.lagging.discard(replica)
        self._update()

    def on_history(self, replica: int, answer: AdminResponse) -> None:
        """Verify and apply a member's epoch history.

        Raises:
            MalformedMessage: The chain is invalid.
        """
        newest = self._newest
        if newest is None or answer.refusal is not None:
            return
        history, links = EPOCH_HISTORIES.decode(answer.body), list[EpochTransition]()
        for link in history.links:
            # Several members send the same links. A late response begins with epochs that this client has verified
            # meanwhile.
            if link.config.epoch == newest.config.epoch + 1:
                try:
                    newest = verify_epoch_chain(newest, (link,), verify)
                except BrokenChain as broken:
                    raise MalformedMessage(str(broken)) from broken
                links.append(link)
        if links:
            self.links += links
            self._enter(newest)
        # A member in a later epoch has sent only as many links as fit into its response: `poll` requests the rest.
        # `_enter` may have removed the replica from `_connected`: another member has its index now.
        if history.epoch <= newest.config.epoch and replica in self._connected:
            self._confirmed.add(replica)
        else:
            self._confirmed.discard(replica)
        if replica in self._connected:
            self._note_epoch(replica, history, newest.config.epoch)
        self._update()

    def _note_epoch(self, replica: int, history: EpochHistory, newest: int) -> None:
        if history.epoch < newest:
            self.gate.lagging.add(replica)
        elif history.epoch == newest:
            if (lease := self.gate.lease).is_own(history.nonce):
                self.round_trips.latest_ms[replica] = self._clock.now_ms() - lease.created_at(history.nonce)
            self.gate.lease.add(replica, history.nonce)
            if replica in self.gate.lagging:
                self.gate.lagging.remove(replica)
                self._due.add(replica)

    def on_confirmation(self, replica: int, answer: AdminResponse) -> None:
        """Count an epoch confirmation that a member has relayed.

        Raises:
            MalformedMessage: The confirmation is malformed or forged.
        """
        if self._newest is None or answer.refusal is not None or self._relayed[replica] <= 0:
            return
        self._relayed[replica] -= 1
        message, members = CONFIRMATIONS.decode(answer.body), self._newest.config.membership()
        if message.epoch == self.epoch:
            if not message.is_signed(members, self._newest.domain(), verify):
                raise MalformedMessage(f"invalid signature on the confirmation of epoch {message.epoch}")
            self.gate.lease.add(self._members.index(members.members[message.signer]), message.nonce)
            self._update()

    def measure_round_trips(self) -> None:
        """Poll all members now, which also renews the lease."""
        self.round_trips.are_wanted = False
        self._due |= self._connected
        self._update()

    def renew(self) -> None:
        """Schedule a renewal of the epoch lease."""
        if self.gate.is_needed and not self._wants_lease:
            self._wants_lease = True
            self._update()

    def _enter(self, genesis: Genesis) -> None:
        before, self._newest = self._members, genesis
        self._members = stable_indices(before, genesis.config) if self._observer is None else before
        self._confirmed.clear()
        self._due |= self._connected
        self.gate.lease.enter_epoch(genesis.config.epoch, genesis.config.quorum.quorum)
        changed = changed_indices(before, self._members)
        if changed:
            self._on_members(self._members, changed)
            # After `_on_members`, because the client reports each replaced member as unreachable there. The connector
            # has not tried its successor yet, so the successor is neither connected nor unreachable.
            for indices in (self._connected, self._unreachable, self._unresponsive):
                indices.difference_update(changed)

    async def poll(self, send: Callable[[int, AdminRequest], bool]) -> None:
        """Request epoch histories and confirmations as needed, until cancelled."""
        lease, renewals, reminders = self.gate.lease, _Backoff(), _Backoff()
        while self._newest is not None:
            changed, now, relays = self._changed, self._clock.now_ms(), False
            is_fresh = now < lease.renew_at and lease.is_valid(now)
            wants_lease = self._wants_lease = not is_fresh and (self._wants_lease or bool(self.gate.held))
            silent = (self._connected - self._confirmed) | (self._connected & self.gate.held.keys())
            due, self._due = self._due & self._connected, set()
            # Use separate backoffs, so that a member that never answers cannot delay a renewal.
            renewals, reminders = _Backoff() if is_fresh else renewals, reminders if silent else _Backoff()
            if wants_lease and renewals.take_turn():
                is_cut_off = len(self._members) - len(self._unreachable) < self.quorum.quorum
                due, relays, self._wants_lease = (
                    {*self._connected},
                    is_cut_off or renewals.pause_s > RELAY_AFTER_S,
                    False,
                )
            if silent and reminders.take_turn():
                due |= silent
            for replica in sorted(due):
                # With this id the client passes the response to `on_history`, as it does with notifications.
                send(replica, AdminRequest(NOTIFICATION, GetEpochs(self._newest.config.epoch, lease.nonce(now))))
                if relays:
                    self._relayed[replica] = 2 * len(self._members)
                    send(replica, AdminRequest(CONFIRMATION, GetConfirmations(lease.nonce(now))))
            deadline = min(renewals.due_at if wants_lease else math.inf, reminders.due_at if silent else math.inf)
            with anyio.CancelScope(deadline=deadline):
                await changed.wait()

    @property
    def epoch(self) -> int | None:
        """Return the newest known epoch, or None if the client cannot follow epochs."""
        return None if self._newest is None else self._newest.config.epoch

    @property
    def config(self) -> EpochConfig | None:
        """The configuration of the newest known epoch, or None if the client cannot follow epochs."""
        return None if self._newest is None else self._newest.config

    def is_in(self, epoch: int | None) -> bool:
        """Return whether `epoch` is still the latest known epoch."""
        return self.epoch == epoch

    async def wait_until_known(self, *, by_all: bool = True) -> None:
        """Wait up to `SETTLE_S` until every member has confirmed the epoch or is known to be unreachable.

        Once a quorum has confirmed, the others get `LAST_REPLIES_S`. Later calls skip members that timed out. If
        `by_all` is false, return as soon as a quorum has confirmed.
        """
        with anyio.move_on_after(SETTLE_S) as scope:
            while self._newest is not None and self._unconfirmed() - self._unresponsive:
                if len(self._confirmed) >= self.quorum.quorum:
                    if not by_all:
                        return
                    scope.deadline = min(scope.deadline, anyio.current_time() + LAST_REPLIES_S)
                await self._changed.wait()
        if scope.cancelled_caught:
            self._unresponsive = self._unconfirmed()

    async def wait_for_quorum(self) -> None:
        """Wait until a quorum has reported the latest known epoch, directly or through other members."""
        while (
            self._newest is not None and max(len(self._confirmed), len(self.gate.lease.confirmed)) < self.quorum.quorum
        ):
            await self._changed.wait()

    def _unconfirmed(self) -> set[int]:
        """Return the members that have not confirmed the epoch and may still do so."""
        return set(range(len(self._members))) - self._confirmed - self._unreachable


def stable_indices(before: Sequence[Member], config: EpochConfig) -> tuple[Member, ...]:
    """Return an epoch's members by index, preserving each member's previous index if it is still in range."""
    # The client stores connections and replies by index. An epoch sorts its members by name, so one new member would
    # otherwise shift the indices of others and cost their connections.
    members = {member.name: member for member in config.membership().members}
    kept = [member.name if member.name in members else "" for member in before[: len(members)]]
    kept += [""] * (len(members) - len(kept))
    others = (name for name in members if name not in kept)
    return tuple(members[name or next(others)] for name in kept)


def changed_indices(before: Sequence[Member], after: Sequence[Member]) -> tuple[int, ...]:
    """Return the indices at which the name or the key differs, or a member was added or removed."""

    def endpoint(members: Sequence[Member], index: int) -> tuple[str, bytes] | None:
        if index >= len(members):
            return None
        return members[index].name, members[index].public_key

    return tuple(
        index for index in range(max(len(before), len(after))) if endpoint(before, index) != endpoint(after, index)
    )
