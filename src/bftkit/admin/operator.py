"""An operator changes a running cluster from outside, with keys that its genesis lists.

::

    async with Operator.open("net") as operator:
        record = await operator.swap(SwapRequest(engine="hotstuff"))

The history of the cluster is verified by its chain of signed epoch transitions. For the present state there is no such
proof, so it takes f + 1 equal answers: at least one of them is from a correct replica.
"""

import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, Self

import anyio
import msgspec

from bftkit.admin.request_file import RequestFile, keys_of_operators, read_operator_keys
from bftkit.admin.testnet import OPERATOR_FOLDER
from bftkit.client.admin import UNREADABLE, ClientAdmin, read_answer
from bftkit.client.admin_messages import (
    EPOCH_HISTORIES,
    AdminResponse,
    ChangeStep,
    EpochHistory,
    GetEpochs,
    GetMachine,
    IsChangeClosed,
    OperatorsCommand,
    SubmitChange,
    TryChange,
)
from bftkit.client.client import Client
from bftkit.client.config import client_parts
from bftkit.client.reconfigure import (
    PAUSE_KNOWN_S,
    ChangeConditions,
    ChangePending,
    EpochRecord,
    NextConfig,
    SwapRequest,
    cancel,
    change_to,
    date_of,
    epoch_record,
    epoch_records,
    milliseconds,
    with_application_version,
    with_engine,
    with_limits,
)
from bftkit.client.status.causes import Survey, tolerance_in
from bftkit.client.status.machine_report import MachineReport
from bftkit.client.status.node_status import NodeStatus, SilentNode
from bftkit.core.epoch import EpochConfig, Genesis
from bftkit.core.statement import PrivateKey
from bftkit.errors import ConfigurationError, MalformedMessage, NotReady, Rejected
from bftkit.host.clock import SystemClock
from bftkit.host.network.addresses.book import AddressBook
from bftkit.node.reconfig.dry_run import DryRun, engine_problem
from bftkit.plugins import load_engine
from bftkit.protocol.reconfig.change import Change, change_problem, unpack_schema
from bftkit.protocol.reconfig.commands import CancelChange, ProposeChange, unready_problem
from bftkit.protocol.reconfig.epoch_chain import BrokenChain, EpochTransition, verify_epoch_chain
from bftkit.protocol.reconfig.lease import LEASE_MS
from bftkit.protocol.reconfig.tolerance import Tolerance, tolerance_of
from bftkit.protocol.wire.auth import verify

POLL_S = 0.02
"""Pause between two requests for the state of a change."""
ANSWER_S = 2.0
"""How long to wait for replicas that do not answer."""
SCHEDULED_S = 3.0
"""How long to wait for a chosen height or time once only that is missing; then the change counts as ordered."""
UNREADY_S = 1.5
"""How long a replica must report that it cannot join the next epoch, before the change is taken back."""
TAKE_BACK_S = 5.0
"""How long it may take until a change is taken back."""

OTHER_FIRST = "another change is under way, which was ordered first"
ALLOW_MISSING = "with `--allow-missing` it begins without the members that are not ready"
NO_KEY = f"there is no operator's key in the folder {OPERATOR_FOLDER} of the cluster"


def next_engine(request: SwapRequest) -> NextConfig:
    """Return the change of configuration that a request for an engine stands for."""

    def with_this_engine(config: EpochConfig) -> EpochConfig:
        return with_engine(config, load_engine(request.engine), request.options, request.fall_back_after_s)

    return with_this_engine


class Operator:
    """One operator, or several whose keys are in one place, connected to all replicas."""

    def __init__(
        self,
        replicas: ClientAdmin,
        genesis: Genesis,
        keys: Sequence[PrivateKey] = (),
        book: AddressBook | None = None,
    ) -> None:
        """Start from the genesis of the first epoch."""
        self.first = genesis
        self.genesis: Genesis = genesis
        """The genesis of the newest known epoch."""
        self.links: tuple[EpochTransition, ...] = ()
        """The verified transitions from the first epoch to that one."""
        self._replicas = replicas
        self.book: AddressBook = book or AddressBook(genesis.cluster_digest())
        """What is known about the addresses of members."""
        self._keys = tuple(keys)
        self.requested: EpochConfig | None = None
        """The configuration that this operator has requested last. It may wait for a learner, a height or a time."""
        self._pauses: dict[int, dict[str, tuple[int, int]]] = {}
        """Measured pauses by epoch and replica."""

    @classmethod
    @asynccontextmanager
    async def open(
        cls, where: Path | str, *, address: str = "", timeout: float = 10.0, group: int | None = None
    ) -> AsyncIterator[Self]:
        """Connect to the cluster of a folder that `testnet new` wrote, with the operator's keys in it, if any.

        `address` and `group` are those of `Client.open`.
        """
        parts = client_parts(Path(where), address, as_operator=True, group=group)
        # Admin requests need no session. Without one, the client also opens while the cluster has no quorum, which an
        # operator may want to repair.
        settings = msgspec.structs.replace(parts["settings"], sessions=0, open_timeout_s=timeout)
        async with Client(**{**parts, "settings": settings}) as client:
            keys, book = read_operator_keys(Path(where)), parts["connector"].book
            yield cls(client.admin, parts["settings"].genesis, keys, book)

    @property
    def configs(self) -> list[EpochConfig]:
        """Return the configurations of all known epochs, from the first one on."""
        return [self.first.config, *(link.config for link in self.links)]

    # -- what the replicas report -----------------------------------------------------------------

    async def refresh(self, *, by_all: bool = False) -> dict[str, EpochHistory]:
        """Fetch the epochs that are new, verify them, and return the replicas' answers by name.

        With `by_all`, replicas that are still connecting get a moment for that. Raises NotReady if no replica answers.
        """
        while True:
            known = self.genesis.config.epoch
            answers = await self._replicas.ask(GetEpochs(known), timeout=ANSWER_S, by_all=by_all, retry=True)
            histories = dict(_readable(answers))
            if not histories:
                reasons = "; ".join(
                    f"{name}: {answer.refusal.text if answer.refusal else UNREADABLE}"
                    for name, answer in answers.items()
                )
                raise NotReady(f"no replica answers: {reasons}")
            for name, history in histories.items():
                # An earlier response of this round may have extended the chain. Skip the links that are verified by
                # now.
                self._extend_chain(history.links[self.genesis.config.epoch - known :])
                for epoch, pause_ms, handover_ms in history.pauses_ms:
                    self._pauses.setdefault(epoch, {})[name] = pause_ms, handover_ms
            # The responses describe the epoch that was known before, and may hold only some of the new transitions. So
            # repeat until they show nothing new.
            if self.genesis.config.epoch == known:
                return histories

    def _extend_chain(self, links: Sequence[EpochTransition]) -> None:
        try:
            self.genesis = verify_epoch_chain(self.genesis, links, verify)
        except BrokenChain:
            return  # from a faulty replica; a correct one has the valid chain
        self.links += tuple(links)

    def addresses(self) -> dict[str, tuple[str, str]]:
        """Return where members and clients reach each replica of the newest known epoch, as far as that is known."""
        replicas = self.genesis.config.membership().replicas
        return self.book.newest({replica.name: replica.public_key for replica in replicas})

    def history(self) -> list[EpochRecord]:
        """Return all epochs up to the last `refresh`, the first one first."""
        return epoch_records(self.first, self.links, {epoch: own.values() for epoch, own in self._pauses.items()})

    def _confirmed(self, reported: Sequence[int]) -> int:
        """Return the greatest number that at least one correct replica has reached; 0 for too few reports."""
        weak = self.genesis.config.membership().quorum.weak
        # At least one of the `weak` (f + 1) greatest reports is from a correct replica, and the least of them is not
        # above it.
        return sorted(reported)[-weak] if len(reported) >= weak else 0

    def _pending(self, histories: Collection[EpochHistory]) -> bytes:
        """Return the digest of the pending change, if a correct replica of the newest epoch reports one; else empty."""
        epoch = self.genesis.config.epoch
        reports = Counter(history.change for history in histories if history.change and history.epoch == epoch)
        change, count = reports.most_common(1)[0] if reports else (b"", 0)
        return change if count >= self.genesis.config.membership().quorum.weak else b""

    async def _is_over(self, change: bytes) -> bool:
        """Return whether a correct replica reports that the change with this digest cannot begin any more."""
        answers = await self._replicas.ask(IsChangeClosed(change), timeout=ANSWER_S, by_all=False)
        reports = [read_answer(answer, bool)[0] for answer in answers.values()]
        return reports.count(True) >= self.genesis.config.membership().quorum.weak

    async def is_changing(self, *, cancellable: bool = False) -> bool:
        """Return whether any operator's change is under way; with `cancellable`, one that has not ended the epoch."""
        reports = (await self.refresh()).values()
        return bool(self._pending(reports)) if cancellable else self._is_under_way(reports)

    def _is_under_way(self, reports: Collection[EpochHistory]) -> bool:
        """Return whether a correct member of the newest epoch is in any phase of a change."""
        return bool(self._confirmed([bool(each.phase) for each in reports if each.epoch == self.genesis.config.epoch]))

    async def status(self) -> list[NodeStatus | SilentNode]:
        """Return the status of every replica; see `ClientAdmin.status`."""
        return await self._replicas.status()

    def tolerance_after(
        self, steps: Sequence[EpochConfig], present: Collection[str], before: Tolerance | None = None
    ) -> Tolerance:
        """Predict the tolerance at the start of the last of some epochs that only the members in `present` enter.

        `before` is the tolerance in the epoch before them. Without that, no earlier epoch counts as closed.
        """
        config = steps[-1]
        sightings = {name: [(config.epoch, 0)] if name in present else [] for name in config.names()}
        for name, seen in sightings.items():
            if before is not None and name not in before.waiting_for:
                seen.append((before.epoch, before.remaining_ms - LEASE_MS))
        return tolerance_of([*self.configs[: steps[0].epoch], *steps], sightings, 0)

    async def tolerance(self) -> Tolerance:
        """Return the tolerance in the newest known epoch; members that are just entering it get a moment to do so."""
        config, deadline = self.genesis.config, anyio.current_time() + ANSWER_S
        while True:
            statuses = await self.status()
            found, up = tolerance_in(statuses), Survey(statuses).running
            if found is None or found.epoch < config.epoch:
                found = self.tolerance_after([config], [name for name in up if up[name].epoch >= config.epoch])
                is_final = False
            else:
                is_final = up.keys().isdisjoint(found.waiting_for)
            if is_final or anyio.current_time() >= deadline:
                return found
            await anyio.sleep(POLL_S)

    async def machines(self) -> dict[str, MachineReport]:
        """Return what the members that answer report about their machines, by name."""
        answers = await self._replicas.ask(GetMachine(), timeout=ANSWER_S, expected=self._replicas.names)
        return {name: report for name, each in answers.items() if (report := read_answer(each, MachineReport)[0])}

    # -- the next epoch ---------------------------------------------------------------------------

    async def plan(self, next_config: NextConfig, conditions: ChangeConditions) -> Change:
        """Return the change to another configuration. Raises Rejected with the reason if the cluster cannot have it."""
        histories = await self.refresh()
        height = self._confirmed([history.height for history in histories.values()])
        config = next_config(self.genesis.config)
        change = change_to(config, conditions, height, milliseconds(SystemClock().wall_time()))
        if config.application_version > self.genesis.config.application_version:
            change = msgspec.structs.replace(change, schema=await self._next_schema(change))
        problem = change_problem(self.genesis, change) or engine_problem(config)
        if problem is not None:
            raise Rejected(problem)
        return change

    async def _next_schema(self, upgrade: Change) -> bytes:
        """Return the new schema that most replicas run. Each member compares it with its own before it gets ready."""
        offers: dict[bytes, list[bytes]] = {}
        for answer in (await self._replicas.ask(TryChange(upgrade), timeout=ANSWER_S)).values():
            if (result := read_answer(answer, DryRun)[0]) is not None and result.schema:
                offers.setdefault(unpack_schema(result.schema), []).append(result.schema)
        most = max(offers.values(), key=len, default=[])
        return min(most, key=len) if len(most) >= self.genesis.config.quorum.weak else b""

    async def dry_run(self, change: Change) -> dict[str, dict[str, Any]]:
        """Let every replica try a change without making it; return `DryRun` as a dict, or `problem` alone, by name."""
        answers = await self._replicas.ask(TryChange(change), timeout=ANSWER_S)
        results = {name: read_answer(answer, DryRun) for name, answer in answers.items()}
        return {
            name: {"problem": problem}
            if result is None
            else msgspec.to_builtins(msgspec.structs.replace(result, schema=msgspec.UNSET))
            for name, (result, problem) in results.items()
        }

    async def lacks_key(self, name: str, change: Change) -> bool:
        """Return whether a member answers that it lacks the key which a change gives it; Rejected if it refuses."""
        answers = await self._replicas.ask_until((name,), TryChange(change), anyio.current_time() + ANSWER_S)
        result, problem = read_answer(answers[name], DryRun)
        if result is None and answers[name].is_final:
            raise Rejected(f"{name} cannot be asked for its new key: {problem}")
        return result is not None and result.lacks_key

    async def draft(self, next_config: NextConfig, conditions: ChangeConditions) -> RequestFile:
        """Return the request for another epoch, signed with the keys that are here; it may need more signatures."""
        if not self._keys:
            raise ConfigurationError(NO_KEY)
        change = await self.plan(next_config, conditions)
        return RequestFile(self.genesis, change).signed(self._signing_keys())

    def _signing_keys(self) -> Sequence[PrivateKey]:
        return keys_of_operators(self.genesis, self._keys)

    async def swap(self, request: SwapRequest, *, timeout: float = 30.0) -> EpochRecord:
        """Change the engine, and wait until the cluster runs it; raises as `change` does."""
        return await self.change(next_engine(request), request, timeout=timeout)

    async def upgrade(self, version: int, *, timeout: float = 30.0) -> EpochRecord:
        """Let the cluster run a later version of its application, once every member can; raises as `change` does."""
        return await self.change(
            partial(with_application_version, version=version), ChangeConditions(), timeout=timeout
        )

    async def raise_limits(self, limits: Mapping[str, int], *, timeout: float = 30.0) -> EpochRecord:
        """Raise limits of the cluster, such as ``{"max_answer_bytes": 64 << 20}``; raises as `change` does."""
        return await self.change(partial(with_limits, limits=limits), ChangeConditions(), timeout=timeout)

    async def change(
        self,
        next_config: NextConfig,
        conditions: ChangeConditions,
        *,
        timeout: float = 30.0,
        before: Callable[[], None] | None = None,
    ) -> EpochRecord:
        """Begin another epoch, and wait until it is live, or ordered for a later height or time.

        Waits first until no other change is pending. Raises Rejected with the reason if the epoch does not begin: the
        change is taken back then, or else it is `ChangePending`. `before` is called right before the request is sent.
        """
        await self.wait_until_idle(timeout)
        command = (await self.draft(next_config, conditions)).command()
        return await self.carry_out(command, timeout=timeout, before=before)

    async def request_change(
        self, next_config: NextConfig, conditions: ChangeConditions, *, timeout: float = 30.0
    ) -> None:
        """Request another epoch, and return once the change is pending: the group goes on until all members are ready.

        Raises Rejected with the reason if the change does not become pending.
        """
        await self.wait_until_idle(timeout)
        command = (await self.draft(next_config, conditions)).command()
        change = command.request.change
        self._require_idle(change, (await self.refresh()).values())
        await self._order(command)
        with anyio.move_on_after(timeout):
            while self.genesis.config.epoch < change.config.epoch:
                if self._pending((await self.refresh()).values()) == change.digest():
                    return
                if await self._is_over(change.digest()):
                    raise Rejected("another change was ordered first, or this one was taken back")
                await anyio.sleep(POLL_S)
            # The epoch has ended already. This raises `Rejected` if another change has ended it.
            self._live_record(change)
            return
        raise ChangePending("the change was not ordered in time; it may still come")

    async def wait_until_idle(self, timeout: float) -> None:
        """Wait until no change is pending; raises Rejected after so many seconds."""
        with anyio.move_on_after(timeout):
            while await self.is_changing():
                await anyio.sleep(POLL_S)
            return
        raise Rejected("another change is under way; `bftkit engine cancel` takes it back until its epoch is sealed")

    def _require_idle(self, change: Change, histories: Collection[EpochHistory]) -> None:
        """Raise Rejected if another change is pending.

        The request must not leave this process then: a Byzantine member that has it could have it ordered later.
        """
        if self._pending(histories) not in (b"", change.digest()):
            raise Rejected("another change is under way, so this one was not handed in")

    async def carry_out(
        self, command: ProposeChange, *, timeout: float = 30.0, before: Callable[[], None] | None = None
    ) -> EpochRecord:
        """Send a request that enough operators have signed, and wait for its outcome as `change` does.

        Raises Rejected, and sends nothing, while another change is pending.
        """
        change, histories = command.request.change, await self.refresh()
        if self.genesis.config.epoch > command.epoch:
            return self._live_record(change)  # this request was sent before, or another one was
        if self._confirmed([history.height for history in histories.values()]) >= change.expires:
            raise Rejected(f"the request has lapsed with height {change.expires}")
        self._require_idle(change, histories.values())
        if before is not None:
            before()
        await self._order(command)
        outcome = await self._outcome(change, timeout)
        if isinstance(outcome, EpochRecord):
            return outcome
        if outcome is None:
            raise Rejected("the change was cancelled, or has lapsed")
        try:
            await self._order(cancel(self.genesis, change.digest(), self._signing_keys()))
        except Rejected as refusal:
            way_out = "`bftkit engine cancel --of` begins to take it back"
            raise ChangePending(f"{outcome}; the change may still come, and {way_out}: {refusal.reason}") from refusal
        # The epoch may have ended before the cancellation was ordered: then the change is live after all.
        final = await self._outcome(change, TAKE_BACK_S, is_cancelled=True)
        if isinstance(final, EpochRecord):
            return final
        if final is None:
            raise Rejected(f"{outcome}; the change is taken back")
        raise ChangePending(f"{outcome}; the change may still come")

    async def take_back(self, command: CancelChange | None = None) -> None:
        """Cancel the pending change, from any operator. Raises Rejected with the reason if it may still come.

        A given command, signed by enough operators, may name another change, which then never begins. Without one, the
        keys that are here sign it.
        """
        histories = (await self.refresh()).values()
        epoch, change = self.genesis.config.epoch, self._pending(histories)
        if command is None:
            if not change:
                raise Rejected("no change is under way")
            command = cancel(self.genesis, change, self._signing_keys())
        await self._order(command)
        with anyio.move_on_after(TAKE_BACK_S):
            while self.genesis.config.epoch == epoch:
                is_over = await self._is_over(command.change)
                if self._pending((await self.refresh()).values()) != command.change and is_over:
                    return
                await anyio.sleep(POLL_S)
        raise Rejected("the epoch ended before that, or too few replicas answer")

    async def _outcome(self, change: Change, timeout: float, *, is_cancelled: bool = False) -> EpochRecord | str | None:
        """Wait until a change is live, or ordered for later; return that epoch, or else the reason why it is neither.

        Returns None if the change was cancelled or has lapsed. `is_cancelled`: a cancellation was sent, so only the end
        of the change counts.
        """
        deadline, unready_since = time.monotonic() + timeout, math.inf
        while True:
            is_over = await self._is_over(change.digest())  # before `refresh`, which then shows what came first
            try:
                histories = await self.refresh()
            except NotReady:
                histories = {}  # the only connected replica has just left the group, and others connect soon
            if self.genesis.config.epoch >= change.config.epoch:
                return self._live_record(change)
            now, reports = time.monotonic(), histories.values()
            own = [history for history in reports if history.change == change.digest()]
            # Another operator's change may lead to the very same epoch: that shows only once it is live.
            other_first = not is_cancelled and self._pending(reports) not in (b"", change.digest())
            if histories and is_over and (is_cancelled or not self._is_under_way(reports)):
                return None
            is_unready = any(_is_at(history, ChangeStep.NOT_READY) for history in reports) and not is_cancelled
            unready_since = min(unready_since, now) if is_unready else math.inf
            ends_at = self._confirmed([history.ends_at for history in own]) if not is_cancelled else 0
            is_waiting = self._confirmed([_is_at(each, ChangeStep.WAITS_FOR_TIME) for each in own]) and not is_cancelled
            is_later = any(_is_at(history, ChangeStep.WAITS_FOR_TIME, ChangeStep.END_ORDERED) for history in reports)
            if (change.at and ends_at) or is_waiting or (other_first and is_later):
                deadline = min(deadline, now + SCHEDULED_S)
            if now > deadline or now - unready_since > UNREADY_S:
                break
            await anyio.sleep(POLL_S)
        if other_first:
            return OTHER_FIRST
        if ends_at or is_waiting:
            from_time = None if ends_at else date_of(change.not_before_ms)
            return epoch_record(change.config, ends_at, live=False, from_time=from_time)
        silent = [f"{name} does not answer" for name in self._replicas.names if name not in histories]
        phases = [f"{name}: {history.phase.text}" for name, history in histories.items() if history.phase]
        return "; ".join([*silent, *phases, *self._way_past(change, histories)]) or "the change was not ordered in time"

    def _way_past(self, change: Change, histories: Mapping[str, EpochHistory]) -> list[str]:
        """Return the advice to allow missing members, if the change would begin without those that are not ready."""
        old, members = self.genesis.config, change.config.membership()
        ready = [
            members.voter(name)
            for name, history in histories.items()
            if history.change == change.digest() and not _is_at(history, ChangeStep.NOT_READY)
        ]
        indices = [index for index in ready if index is not None]
        lenient = msgspec.structs.replace(change, allow_missing=True)
        helps = unready_problem(old, change, indices) and not unready_problem(old, lenient, indices)
        return [ALLOW_MISSING] if helps else []

    def _live_record(self, change: Change) -> EpochRecord:
        """Return the epoch that a change led to; raises Rejected if another change did."""
        epoch = change.config.epoch
        # The first epoch has no transition, so the one that led to epoch N has index N - 1.
        if self.links[epoch - 1].config != change.config:
            raise Rejected(f"another change came first: to {self.links[epoch - 1].config.engine}")
        return self.history()[epoch]

    async def with_pause(self, record: EpochRecord) -> EpochRecord:
        """Return the record of an epoch that has just begun with its pause, once a quorum has measured it."""
        if not record.live:
            return record
        with anyio.move_on_after(PAUSE_KNOWN_S):
            while len(self._pauses.get(record.epoch, {})) < self.genesis.config.membership().quorum.quorum:
                await anyio.sleep(POLL_S)
                await self.refresh()
        return self.history()[record.epoch]

    async def _order(self, command: OperatorsCommand) -> None:
        """Send a command to all replicas, as a faulty or lagging one might not have it ordered.

        Raises Rejected if no replica has accepted it, and ChangePending if one still may have: it has not answered in
        time, or all that answered may be Byzantine.
        """
        self.requested = command.request.change.config if isinstance(command, ProposeChange) else None
        # Before the request is sent: a replica may accept it and then disconnect.
        reached = self._replicas.connected_names()
        answers = await self._replicas.ask(SubmitChange(command), timeout=ANSWER_S, by_all=False)
        refusals = [answer.refusal.text for answer in answers.values() if answer.refusal is not None]
        if len(refusals) == len(answers):
            reasons = "; ".join(dict.fromkeys(refusals))
            may_all_be_faulty = 0 < len(reached) < self.genesis.config.membership().quorum.weak
            # A replica that has left the group meanwhile, perhaps by this very change, is not among the answers.
            if may_all_be_faulty or reached - {name for name, answer in answers.items() if answer.is_final}:
                raise ChangePending(f"no replica has confirmed the request, and one may have accepted it: {reasons}")
            raise Rejected(reasons)


def _is_at(history: EpochHistory, *steps: ChangeStep) -> bool:
    return history.phase is not None and history.phase.step in steps


def _readable(answers: Mapping[str, AdminResponse]) -> Iterator[tuple[str, EpochHistory]]:
    for name, answer in answers.items():
        try:
            if answer.refusal is None:
                yield name, EPOCH_HISTORIES.decode(answer.body)
        except MalformedMessage:
            continue  # from a faulty replica: as good as no answer
