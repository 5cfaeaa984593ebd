"""Track the epochs of a group from a client: its members, and how many matching replies the client needs.

The client polls the members for the chain of epochs and verifies it from the genesis that it has. So it finds new
members and drops removed ones.

A single reply suffices only in a group whose members are trusted not to be Byzantine. A client that began in such a
group waits for f + 1 matching replies until a Byzantine quorum of the members has confirmed that no later epoch
tolerates Byzantine members. Once there was such an epoch, commands need f + 1 for good: too many replies are safe.

A member that has missed the end of a crash-tolerant epoch may repeat the lies of a Byzantine one. So its replies count
only once it has reported the epoch that followed, or a later one (decision 0053).
"""

from collections.abc import Callable, Sequence
from itertools import pairwise

import anyio
import msgspec

from bftkit.client.admin_messages import (
    EPOCH_HISTORIES,
    NOTIFICATION,
    AdminRequest,
    AdminResponse,
    GetEpochs,
)
from bftkit.client.admin_queries import LAST_REPLIES_S
from bftkit.core.epoch import EpochConfig, Genesis
from bftkit.core.membership import Member
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.errors import MalformedMessage
from bftkit.reconfig.change import ends_trust
from bftkit.reconfig.epoch_chain import BrokenChain, EpochTransition, verify_epoch_chain
from bftkit.wire.auth import verify

POLL_S = 0.1
"""Pause before members that have not sent their epoch history are polled again; some may still be starting."""

SETTLE_S = 0.5
"""How long a read waits for these histories before it goes through the log, which is right for every group."""


FollowMembers = Callable[[Sequence[Member], Sequence[int]], None]
"""Takes the members of a later epoch, by index, and the indices at which the member or its key changed."""


class EpochTracker:
    """The epochs of a group, as far as one client knows them."""

    def __init__(
        self,
        quorum: Quorum,
        genesis: Genesis | None,
        on_quorum: Callable[[Quorum], None],
        on_members: FollowMembers = lambda members, changed: None,
        links: Sequence[EpochTransition] = (),
        observer: Member | None = None,
    ) -> None:
        """Start from the first genesis and the transitions that are known; without a genesis, `quorum` stays.

        `on_quorum` is called when the thresholds change, `on_members` when the members do. A trusted `observer` takes
        the place of the members in every epoch.
        """
        self._initial_quorum = quorum
        self._observer = observer
        self._on_quorum = on_quorum
        self._on_members = on_members
        self.genesis = genesis
        """Genesis of the first epoch; None if the client cannot follow epochs."""
        self.links: list[EpochTransition] = list(links)
        """All known epoch transitions since then, verified."""
        self._newest = links[-1].genesis() if links else genesis
        epochs = [genesis, *(link.genesis() for link in links)] if genesis is not None else []
        self._was_byzantine = any(epoch.config.fault_model is FaultModel.BYZANTINE for epoch in epochs)
        """Whether any epoch so far tolerated Byzantine members."""
        self._members = self._newest.config.membership().members if self._newest is not None else ()
        self._members = self._members if observer is None else (observer,)
        self._trust_ended = _end_of_trust(epochs)
        self.outdated: set[int] = set(range(len(self._members)) if self._trust_ended else ())
        """Members whose replies do not count: they may still be in a crash-tolerant epoch that has ended."""
        self._connected: set[int] = set()
        self._unreachable: set[int] = set()
        self._confirmed: set[int] = set()
        """Connected members that know of no later epoch than this client."""
        self._unresponsive: set[int] = set()
        """Members for which a read has waited in vain; the next read does not wait for them."""
        self._changed = anyio.Event()
        self.quorum: Quorum = self._thresholds()
        """The thresholds for replies."""

    def is_crash_tolerant(self) -> bool:
        """Return whether the newest known epoch trusts its members not to lie."""
        return self._newest is not None and self._newest.config.fault_model is FaultModel.CRASH

    def _thresholds(self) -> Quorum:
        if self._newest is None:
            return self._initial_quorum
        members = len(self._members)
        crash, byzantine = Quorum.of(FaultModel.CRASH, members), Quorum.of(FaultModel.BYZANTINE, members)
        if self._was_byzantine:
            return byzantine
        if len(self._confirmed) >= byzantine.quorum:
            return crash
        # A later epoch that this client has not heard of may tolerate Byzantine members, so one reply does not count
        # yet.
        return msgspec.structs.replace(crash, weak=byzantine.weak)

    def _update(self) -> None:
        """Recompute the thresholds, and wake all waiting tasks."""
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
        self._unreachable.discard(replica)
        self._update()

    def on_down(self, replica: int) -> None:
        """Record that a member is unreachable; it has to confirm the epoch again when it returns."""
        self._unreachable.add(replica)
        self._connected.discard(replica)
        self._confirmed.discard(replica)
        self._unresponsive.discard(replica)
        self._update()

    def on_history(self, replica: int, answer: AdminResponse) -> None:
        """Verify and apply a member's epoch history; raises `MalformedMessage` if the chain does not hold."""
        newest = self._newest
        if newest is None or answer.refusal is not None:
            return
        history, links, before = EPOCH_HISTORIES.decode(answer.body), list[EpochTransition](), newest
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
            ended = _end_of_trust([before, *(link.genesis() for link in links)])
            self.links += links
            self._was_byzantine |= any(link.config.fault_model is FaultModel.BYZANTINE for link in links)
            self._enter(newest)
            if ended:
                self._trust_ended = ended
                self.outdated.update(range(len(self._members)))
        # A member in a later epoch has sent only as many links as fit into its response: `poll` requests the rest.
        # `_enter` may have removed the replica from `_connected`: another member has its index now.
        if history.epoch <= newest.config.epoch and replica in self._connected:
            self._confirmed.add(replica)
        else:
            self._confirmed.discard(replica)
        if history.epoch >= self._trust_ended and replica in self._connected:
            self.outdated.discard(replica)
        self._update()

    def _enter(self, genesis: Genesis) -> None:
        before, self._newest = self._members, genesis
        self._members = stable_indices(before, genesis.config) if self._observer is None else before
        self._confirmed.clear()
        changed = changed_indices(before, self._members)
        if changed:
            self._on_members(self._members, changed)
            # After `_on_members`, because the client reports each replaced member as unreachable there. The connector
            # has not tried its successor yet, so the successor is neither connected nor unreachable.
            for indices in (self._connected, self._unreachable, self._unresponsive):
                indices.difference_update(changed)
            self.outdated.update(changed if self._trust_ended else ())

    async def poll(self, send: Callable[[int, AdminRequest], bool]) -> None:
        """Request the epoch history of connected members until they confirm the epoch; runs until cancelled."""
        while self._newest is not None:
            unconfirmed = sorted(self._connected - (self._confirmed - self.outdated))
            # With this id the client passes the response to `on_history`, as it does with notifications.
            request = AdminRequest(NOTIFICATION, GetEpochs(self._newest.config.epoch))
            for replica in unconfirmed:
                send(replica, request)
            if unconfirmed:
                # A member that connects is polled at once: its history should arrive before its first reply.
                connected = set(self._connected)
                with anyio.move_on_after(POLL_S):
                    while self._connected <= connected:
                        await self._changed.wait()
            else:
                await self._changed.wait()

    @property
    def epoch(self) -> int | None:
        """Return the newest known epoch; None if the client cannot follow epochs."""
        return None if self._newest is None else self._newest.config.epoch

    def is_in(self, epoch: int | None) -> bool:
        """Return whether an epoch is still the newest known one."""
        return self.epoch == epoch

    def single_answer_suffices(self) -> bool:
        """Return whether one member's answer to a read counts: no later epoch can tolerate Byzantine members."""
        if self._newest is None:
            return self.quorum.weak == 1
        byzantine = Quorum.of(FaultModel.BYZANTINE, len(self._members))
        return self.is_crash_tolerant() and (byzantine.weak == 1 or len(self._confirmed) >= byzantine.quorum)

    async def settle(self) -> None:
        """Wait up to `SETTLE_S` until enough members have confirmed the epoch for a read, or no more of them can."""
        if self._is_settled():
            return
        with anyio.move_on_after(SETTLE_S) as scope:
            while not self._is_settled():
                await self._changed.wait()
        if scope.cancelled_caught:
            self._unresponsive = self._unconfirmed()

    def _is_settled(self) -> bool:
        needed = Quorum.of(FaultModel.BYZANTINE, len(self._members)).quorum if self._members else 0
        return (
            len(self._confirmed) >= needed
            or self.single_answer_suffices()
            or not self._unconfirmed() - self._unresponsive
        )

    async def wait_until_known(self, *, by_all: bool = True) -> None:
        """Wait up to `SETTLE_S` until every member has confirmed the epoch or is known to be unreachable.

        Once a quorum has confirmed it, the others get `LAST_REPLIES_S`. Members for which this or a read has waited in
        vain are not waited for again. Without `by_all`, it ends as soon as further members would change no threshold.
        """
        with anyio.move_on_after(SETTLE_S) as scope:
            while self._newest is not None and self._unconfirmed() - self._unresponsive:
                if len(self._confirmed) >= self.quorum.quorum:
                    if not by_all and (self._was_byzantine or self.quorum.weak == 1):
                        return
                    scope.deadline = min(scope.deadline, anyio.current_time() + LAST_REPLIES_S)
                await self._changed.wait()
        if scope.cancelled_caught:
            self._unresponsive = self._unconfirmed()

    def _unconfirmed(self) -> set[int]:
        """Return the members that have not confirmed the epoch and may still do so."""
        return set(range(len(self._members))) - self._confirmed - self._unreachable


def _end_of_trust(epochs: Sequence[Genesis]) -> int:
    """Return the last Byzantine fault-tolerant epoch that has followed a crash-tolerant one; 0 if none has."""
    return max((new.config.epoch for old, new in pairwise(epochs) if ends_trust(old.config, new.config)), default=0)


def stable_indices(before: Sequence[Member], config: EpochConfig) -> tuple[Member, ...]:
    """Return the members of an epoch by index; each keeps its previous index if the group still has that many."""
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
