"""Reconfigure a running cluster remotely, using the operator keys listed in its genesis.

::

    async with Operator.open("net") as operator:
        record = await operator.swap(SwapRequest(engine="hotstuff"))

The cluster's history is verified through its chain of signed epoch transitions. The current status has no such
proof, so it requires f + 1 matching responses, at least one of which comes from a correct replica.
"""

import math
import time
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, Self

import anyio
import msgspec

from bftkit.admin.approvals import Lodging, adds_keys, confirmed_approvals, leads_to
from bftkit.admin.change_progress import (
    allow_missing_hint,
    confirmed_value,
    is_at,
    is_in_progress,
    pending_change,
    readable_histories,
    require_idle,
)
from bftkit.admin.dry_runs import DryRuns
from bftkit.admin.request_file import RequestFile, keys_of_operators
from bftkit.client.admin import UNREADABLE, ClientAdmin, read_answer
from bftkit.client.admin_messages import (
    ChangeStep,
    EpochHistory,
    GetEpochs,
    GetMachine,
    IsChangeClosed,
    OperatorsCommand,
    PauseGoverning,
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
    allows_missing,
    approvable,
    cancel,
    change_to,
    date_of,
    epoch_record,
    epoch_records,
    milliseconds,
    require_approved,
    with_application_version,
    with_engine,
    with_limits,
)
from bftkit.client.status.causes import Survey, tolerance_in
from bftkit.client.status.machine_report import MachineReport
from bftkit.client.status.node_status import NodeStatus, SilentNode, require_migrated
from bftkit.core.epoch import EpochConfig, Genesis
from bftkit.core.statement import PrivateKey
from bftkit.errors import ConfigurationError, NotReady, Rejected
from bftkit.host.clock import SystemClock
from bftkit.host.network.addresses.book import AddressBook
from bftkit.host.network.credentials import OPERATOR_DIR, read_operator_keys
from bftkit.node.reconfig.dry_run import DryRun, engine_problem
from bftkit.plugins import load_engine
from bftkit.protocol.reconfig.approvals import Approvals, signatures_for
from bftkit.protocol.reconfig.change import Change, change_problem
from bftkit.protocol.reconfig.commands import CancelChange, ProposeChange
from bftkit.protocol.reconfig.epoch_chain import BrokenChain, EpochTransition, verify_epoch_chain
from bftkit.protocol.reconfig.lease import LEASE_MS
from bftkit.protocol.reconfig.tolerance import Tolerance, tolerance_of
from bftkit.protocol.wire.auth import verify

POLL_S = 0.02
"""Polling interval for the status of a change."""
ANSWER_S = 2.0
"""Timeout for a replica's response, in seconds."""
SCHEDULED_S = 3.0
"""How long to wait for a change to reach its scheduled height or time before reporting the change as scheduled."""
UNREADY_S = 1.5
"""How long a replica may report that it cannot join the next epoch before the change is cancelled."""
CANCEL_TIMEOUT_S = 5.0
"""How long to wait for a cancellation to take effect."""

OTHER_FIRST = "another change is in progress, which was ordered first"
NO_KEY = f"there is no operator key in the cluster's {OPERATOR_DIR} directory"


def next_engine(request: SwapRequest) -> NextConfig:
    """Return a function that applies a swap request to an epoch configuration."""
    return lambda config: with_engine(config, load_engine(request.engine), request.options)


class Operator:
    """Inspects and reconfigures a cluster, signing with the keys of one or more operators."""

    def __init__(
        self,
        replicas: ClientAdmin,
        genesis: Genesis,
        keys: Sequence[PrivateKey] = (),
        book: AddressBook | None = None,
        organization: str = "",
    ) -> None:
        """Create an operator from an existing connection.

        Most callers use `open` instead.

        Args:
            replicas: The admin interface of a connected client.
            genesis: The genesis of the first epoch.
            keys: The operator keys that sign requests.
            book: The known member addresses.
            organization: The authority that issued the connection's certificate, or empty without TLS.
        """
        self.first = genesis
        self.genesis: Genesis = genesis
        """The genesis of the newest known epoch."""
        self.links: tuple[EpochTransition, ...] = ()
        """The verified transitions from the first epoch to the newest known epoch."""
        self._replicas = replicas
        self.book: AddressBook = book or AddressBook(genesis.cluster_digest())
        """The known member addresses."""
        self._keys = tuple(keys)
        self._organization = organization
        self.requested: EpochConfig | None = None
        """The most recently requested configuration, which may not have taken effect yet."""
        self._pauses: dict[int, dict[str, tuple[int, int]]] = {}
        """The pause and handover times of epoch transitions in milliseconds, by epoch and replica."""

    @classmethod
    @asynccontextmanager
    async def open(cls, where: Path | str, *, address: str = "", timeout: float = 10.0) -> AsyncIterator[Self]:
        """Connect to a cluster, and load any operator keys in its directory.

        This does not require a quorum.

        Args:
            where: A cluster directory, as created by `testnet new`.
            address: See `Client.open`.
            timeout: Seconds to wait for the connection.

        Yields:
            The connected operator.

        Raises:
            ConfigurationError: The directory's files are missing or invalid.
            NotReady: The cluster is unreachable.
        """
        parts = client_parts(Path(where), address, as_operator=True)
        # Admin requests need no session. Without one, the client also opens while the cluster has no quorum, which an
        # operator may want to repair.
        settings = msgspec.structs.replace(parts["settings"], sessions=0, open_timeout_s=timeout)
        async with Client(**{**parts, "settings": settings}) as client:
            keys, book = read_operator_keys(Path(where)), parts["connector"].book
            files = parts["connector"].dial.credentials
            yield cls(client.admin, parts["settings"].genesis, keys, book, files.grant.authority if files else "")

    @property
    def configs(self) -> list[EpochConfig]:
        """The configurations of all known epochs, oldest first."""
        return [self.first.config, *(link.config for link in self.links)]

    @property
    def _config(self) -> EpochConfig:
        return self.genesis.config

    # -- what the replicas report -----------------------------------------------------------------

    async def refresh(self, *, by_all: bool = False) -> dict[str, EpochHistory]:
        """Fetch and verify new epochs.

        Args:
            by_all: Also wait briefly for replicas that are still connecting.

        Returns:
            The responses by replica name.

        Raises:
            NotReady: No replica responds.
        """
        while True:
            known = self.genesis.config.epoch
            answers = await self._replicas.ask(GetEpochs(known), timeout=ANSWER_S, by_all=by_all, retry=True)
            histories = dict(readable_histories(answers))
            if not histories:
                reasons = "; ".join(
                    f"{name}: {answer.refusal.text if answer.refusal else UNREADABLE}"
                    for name, answer in answers.items()
                )
                raise NotReady(f"no replica responded: {reasons}")
            for name, history in histories.items():
                # An earlier response in this round may have extended the chain, so skip the verified links.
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
        """Look up the addresses of the replicas in the newest known epoch.

        Returns:
            The peer address and client address by replica name, where known.
        """
        replicas = self.genesis.config.membership().replicas
        return self.book.newest({replica.name: replica.public_key for replica in replicas})

    def history(self) -> list[EpochRecord]:
        """List the epochs known as of the last `refresh`.

        Returns:
            The epochs, oldest first.
        """
        return epoch_records(self.first, self.links, {epoch: own.values() for epoch, own in self._pauses.items()})

    async def _is_over(self, change: bytes) -> bool:
        """Return whether a correct replica reports that the change with the given digest can no longer take effect."""
        answers = await self._replicas.ask(IsChangeClosed(change), timeout=ANSWER_S, by_all=False)
        reports = [read_answer(answer, bool)[0] for answer in answers.values()]
        return reports.count(True) >= self.genesis.config.quorum.weak

    async def is_changing(self) -> bool:
        """Check for a reconfiguration in progress, requested by any operator.

        Returns:
            Whether at least one correct replica reports such a change.

        Raises:
            NotReady: No replica responds.
        """
        return is_in_progress(self._config, (await self.refresh()).values())

    async def status(self) -> list[NodeStatus | SilentNode]:
        """Query the status of every replica.

        See `ClientAdmin.status`.

        Returns:
            One entry per replica, with `SilentNode` for those that do not respond.
        """
        return await self._replicas.status()

    def tolerance_after(
        self, steps: Sequence[EpochConfig], present: Collection[str], before: Tolerance | None = None
    ) -> Tolerance:
        """Predict the fault tolerance after a series of reconfigurations.

        Args:
            steps: The configurations of consecutive epochs.
            present: The members that are expected to enter these epochs.
            before: The tolerance in the preceding epoch. If None, no earlier epoch counts as closed.

        Returns:
            The tolerance at the start of the last epoch in `steps`.
        """
        config = steps[-1]
        sightings = {name: [(config.epoch, 0)] if name in present else [] for name in config.names()}
        for name, seen in sightings.items():
            if before is not None and name not in before.waiting_for:
                seen.append((before.epoch, before.remaining_ms - LEASE_MS))
        return tolerance_of([*self.configs[: steps[0].epoch], *steps], sightings, 0)

    async def tolerance(self) -> Tolerance:
        """Query the current fault tolerance, waiting briefly for members that are still entering the epoch.

        Returns:
            The tolerance in the newest known epoch.
        """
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
        """Ask the members for their machine reports.

        Returns:
            The report of each responding member, by name.
        """
        answers = await self._replicas.ask(GetMachine(), timeout=ANSWER_S, expected=self._replicas.names)
        return {name: report for name, each in answers.items() if (report := read_answer(each, MachineReport)[0])}

    # -- the next epoch ---------------------------------------------------------------------------

    async def plan(self, next_config: NextConfig, conditions: ChangeConditions) -> Change:
        """Build and validate a change without submitting it.

        Args:
            next_config: Maps the current configuration to the next one.
            conditions: When the change may take effect.

        Returns:
            The unsigned change.

        Raises:
            Rejected: The change is invalid.
            NotReady: No replica responds.
        """
        histories = await self.refresh()
        height = confirmed_value(self._config, [history.height for history in histories.values()])
        config = next_config(self.genesis.config)
        if allows_missing(self.genesis.config, config):
            conditions = msgspec.structs.replace(conditions, allow_missing=True)
        change = change_to(config, conditions, height, milliseconds(SystemClock().wall_time()))
        if config.application_version > self.genesis.config.application_version:
            schema = await DryRuns(self._replicas, self.genesis.config, self._organization).next_schema(change)
            change = msgspec.structs.replace(change, schema=schema)
        problem = change_problem(self.genesis, change) or engine_problem(config)
        if problem is not None:
            raise Rejected(problem)
        return change

    async def dry_run(self, change: Change) -> dict[str, dict[str, Any]]:
        """Ask the members of this operator's organization to test a change without applying it.

        Args:
            change: The result of `plan`.

        Returns:
            Each member's `DryRun` as a dict, by name. If a member gives no result, its dict has only `problem`. For
            the member of another organization, `problem` is None if the member responds.
        """
        return await DryRuns(self._replicas, self.genesis.config, self._organization).results(change)

    async def lacks_key(self, name: str, change: Change) -> bool:
        """Ask the member `name` whether it lacks the private key that `change` requires.

        Args:
            name: The member's name.
            change: The planned change.

        Returns:
            True if the member reports that the key is missing, and False if it has the key or does not respond.

        Raises:
            Rejected: The member refuses the query.
        """
        answers = await self._replicas.ask_until((name,), TryChange(change), anyio.current_time() + ANSWER_S)
        result, problem = read_answer(answers[name], DryRun)
        if result is None and answers[name].is_final:
            raise Rejected(f"cannot check whether {name} has its new key: {problem}")
        return result is not None and result.lacks_key

    async def pause_governing(self, organization: str, seconds: float) -> None:
        """Ask an organization's members not to sign the application's reconfiguration requests for a while.

        Args:
            organization: The operator's own organization.
            seconds: The length of the pause, or 0 to end it.

        Raises:
            Rejected: The organization has no members, or one of them has not confirmed the pause.
        """
        await self.refresh()
        own = [each.name for each in self.genesis.config.members if each.authority == organization]
        request, deadline = PauseGoverning(round(1_000 * seconds)), anyio.current_time() + CANCEL_TIMEOUT_S
        answers = await self._replicas.ask_until(own, request, deadline)
        refusals = [f"{name}: {each.refusal.text}" for name, each in answers.items() if each.refusal]
        if refusals or not own:
            raise Rejected("; ".join(refusals) or f"nothing to pause: {organization} has no members in this group")

    async def draft(self, next_config: NextConfig, conditions: ChangeConditions) -> RequestFile:
        """Plan a change and sign it with the local operator keys, without submitting it.

        Args:
            next_config: Maps the current configuration to the next one.
            conditions: When the change may take effect.

        Returns:
            The request, which may need signatures from other operators.

        Raises:
            ConfigurationError: No operator key is available.
            Rejected: The change is invalid, or the keys do not belong to operators.
        """
        if not self._keys:
            raise ConfigurationError(NO_KEY)
        change = await self.plan(next_config, conditions)
        return RequestFile(self.genesis, change).signed(self._signing_keys())

    def _signing_keys(self) -> Sequence[PrivateKey]:
        return keys_of_operators(self.genesis, self._keys)

    async def swap(self, request: SwapRequest, *, timeout: float = 30.0) -> EpochRecord:
        """Hot-swap the engine, and wait until the swap is complete or scheduled.

        Args:
            request: The engine, its options and the conditions for the swap.
            timeout: Seconds to wait, as in `change`.

        Returns:
            The new epoch.

        Raises:
            Rejected: The swap did not take effect. See `change` for details and other exceptions.
        """
        return await self.change(next_engine(request), request, timeout=timeout)

    async def upgrade(self, version: int, *, timeout: float = 30.0) -> EpochRecord:
        """Upgrade the application once every member supports the new version.

        Args:
            version: The new application version.
            timeout: Seconds to wait, as in `change`.

        Returns:
            The new epoch.

        Raises:
            Rejected: The upgrade did not take effect. See `change` for details and other exceptions.
            ApplicationError: The version is active, but its migration has failed.
        """
        next_config = partial(with_application_version, version=version)
        record = await self.change(next_config, ChangeConditions(), timeout=timeout)
        require_migrated(version, await self.status(), self.genesis.config.quorum.weak)
        return record

    async def raise_limits(self, limits: Mapping[str, int], *, timeout: float = 30.0) -> EpochRecord:
        """Increase cluster limits.

        Args:
            limits: The new values by limit name, such as ``{"max_answer_bytes": 64 << 20}``.
            timeout: Seconds to wait, as in `change`.

        Returns:
            The new epoch.

        Raises:
            Rejected: The change did not take effect. See `change` for details and other exceptions.
        """
        return await self.change(partial(with_limits, limits=limits), ChangeConditions(), timeout=timeout)

    async def change(
        self,
        next_config: NextConfig,
        conditions: ChangeConditions,
        *,
        timeout: float = 30.0,
        before: Callable[[], None] | None = None,
    ) -> EpochRecord:
        """Reconfigure the group, and wait until the new epoch is live or scheduled for a later height or time.

        If the local keys do not reach the threshold, this lodges their approval with the members, unless the change
        adds a key. An approval remains until the epoch ends, or until the operator replaces or cancels it.

        Args:
            next_config: Maps the current configuration to the next one.
            conditions: When the change may take effect.
            timeout: Seconds to wait for any pending change to finish, and again for this change.
            before: Called immediately before the request is sent.

        Returns:
            The new epoch.

        Raises:
            ConfigurationError: No operator key is available.
            NotReady: No replica responds.
            Rejected: The change was refused, or was cancelled because it did not take effect in time.
            ChangePending: The change needs more approvals, or its outcome is unknown. It may still take effect.
        """
        await self.refresh()
        if self._needs_others and before is None:
            return await self._approve(next_config, conditions, timeout)
        await self.wait_until_idle(timeout)
        command = (await self.draft(next_config, conditions)).command()
        return await self.carry_out(command, timeout=timeout, before=before)

    @property
    def _needs_others(self) -> bool:
        return 0 < len(self._signing_keys()) < self.genesis.config.operators.threshold

    def _lodging(self) -> Lodging:
        genesis = self.genesis

        async def read() -> Approvals | None:
            histories = await self.refresh()
            return confirmed_approvals(genesis.config, histories) if self.genesis == genesis else None

        return Lodging(genesis, self._signing_keys(), read, self._order)

    async def _approve(self, next_config: NextConfig, conditions: ChangeConditions, timeout: float) -> EpochRecord:
        """Lodge the local keys' approval, and wait for the change if it now has enough approvals."""
        histories = await self.refresh()
        pending = pending_change(self._config, histories.values())
        # Do not wait for an approved change: operators replace their approvals if a member is not ready for it.
        if pending and not signatures_for(confirmed_approvals(self.genesis.config, histories), pending):
            await self.wait_until_idle(timeout)
        try:
            request = await self.draft(next_config, conditions)
        except Rejected:
            if self.links and self.links[-1].request.is_from_approvals and leads_to(next_config, *self.configs[-2:]):
                return self.history()[-1]  # the other operators have reached the threshold without this one
            raise
        old, lodging = request.genesis.config, self._lodging()
        if adds_keys(old, request.change.config):
            return await self.carry_out(request.command(), timeout=timeout)
        for change in approvable(old, request.change, conditions):
            if not await self._is_over(change.digest()):
                break
        # An upgrade that was planned with the old program would differ from the one that the others approve.
        problems = {name: each["problem"] for name, each in (await self.dry_run(change)).items() if "engine" in each}
        if problems and all(problems.values()) and await lodging.read() is not None:
            raise Rejected("; ".join(f"{name}: {problem}" for name, problem in problems.items()))
        if (approvals := await lodging.lodge(change, timeout)) is not None:
            require_approved(old, approvals, change)
        self.requested = change.config
        if isinstance(outcome := await self._outcome(change, timeout), EpochRecord):
            return outcome
        if outcome is None:
            raise Rejected("the change was cancelled: submit a new request")
        raise ChangePending(f"{outcome}; the change stays approved, and `bftkit engine cancel` withdraws your approval")

    async def request_change(
        self, next_config: NextConfig, conditions: ChangeConditions, *, timeout: float = 30.0
    ) -> None:
        """Submit a change, and return as soon as the change is pending.

        The current epoch continues until the members are ready.

        Args:
            next_config: Maps the current configuration to the next one.
            conditions: When the change may take effect.
            timeout: Seconds to wait for any pending change to finish, and again for this change to be ordered.

        Raises:
            Rejected: The change was refused or cancelled, or another change was ordered first.
            ChangePending: The change was not ordered in time, but may still take effect.
        """
        await self.wait_until_idle(timeout)
        command = (await self.draft(next_config, conditions)).command()
        change = command.request.change
        require_idle(self._config, change, (await self.refresh()).values())
        await self._order(command)
        with anyio.move_on_after(timeout):
            while self.genesis.config.epoch < change.config.epoch:
                if pending_change(self._config, (await self.refresh()).values()) == change.digest():
                    return
                if await self._is_over(change.digest()):
                    raise Rejected(
                        "the request was cancelled or superseded by another change: check `bftkit engine history`, "
                        "then repeat the request"
                    )
                await anyio.sleep(POLL_S)
            # The epoch has ended already. This raises `Rejected` if another change has ended it.
            self._live_record(change)
            return
        raise ChangePending(
            "timed out waiting for the change to be ordered; it may still take effect, so check "
            "`bftkit cluster status` before retrying"
        )

    async def wait_until_idle(self, timeout: float) -> None:
        """Wait until no reconfiguration is in progress.

        Args:
            timeout: Seconds to wait.

        Raises:
            Rejected: A change is still in progress after the timeout, unless a signed request would displace it.
        """
        with anyio.move_on_after(timeout):
            while await self.is_changing():
                await anyio.sleep(POLL_S)
            return
        if is_in_progress(self._config, [each for each in (await self.refresh()).values() if not each.is_displaceable]):
            raise Rejected(
                "another change is in progress; `bftkit engine cancel` can cancel it until its epoch is sealed"
            )

    async def carry_out(
        self, command: ProposeChange, *, timeout: float = 30.0, before: Callable[[], None] | None = None
    ) -> EpochRecord:
        """Submit a fully signed request, and wait for its outcome like `change`.

        Args:
            command: The request, signed by enough operators.
            timeout: Seconds to wait before trying to cancel the change.
            before: Called immediately before the request is sent.

        Returns:
            The new epoch.

        Raises:
            Rejected: The request expired, was refused or was cancelled. Also raised, without sending the request, if
                another change is pending.
            ChangePending: The outcome is unknown, and the change may still take effect.
        """
        change, histories = command.request.change, await self.refresh()
        if self.genesis.config.epoch > command.epoch:
            return self._live_record(change)  # this request was sent before, or another one was
        if confirmed_value(self._config, [history.height for history in histories.values()]) >= change.expires:
            raise Rejected(f"the request expired at height {change.expires}: create and sign a new request")
        require_idle(self._config, change, histories.values())
        if before is not None:
            before()
        await self._order(command)
        outcome = await self._outcome(change, timeout)
        if isinstance(outcome, EpochRecord):
            return outcome
        if outcome is None:
            raise Rejected("the change was cancelled, or has expired: submit a new request")
        try:
            await self._order(cancel(self.genesis, change.digest(), self._signing_keys()))
        except Rejected as refusal:
            way_out = "`bftkit engine cancel --of` prepares its cancellation"
            raise ChangePending(
                f"{outcome}; the change may still take effect, and {way_out}: {refusal.reason}"
            ) from refusal
        # The epoch may have ended before the cancellation was ordered: then the change is live after all.
        final = await self._outcome(change, CANCEL_TIMEOUT_S, is_cancelled=True)
        if isinstance(final, EpochRecord):
            return final
        if final is None:
            raise Rejected(f"{outcome}; the change was cancelled")
        raise ChangePending(f"{outcome}; the change may still take effect")

    async def withdraw(self) -> bool:
        """Withdraw the approval of local keys that cannot cancel a change alone.

        Returns:
            Whether there was such an approval.

        Raises:
            Rejected: The withdrawal was not confirmed.
        """
        await self.refresh()
        return self._needs_others and await self._lodging().withdraw(CANCEL_TIMEOUT_S)

    async def cancel_change(self, command: CancelChange | None = None) -> None:
        """Cancel a change, regardless of which operator requested it.

        Args:
            command: A cancellation signed by enough operators. It may refer to a change that is not yet pending, which
                then never takes effect. By default, the local keys sign a cancellation of the pending change.

        Raises:
            Rejected: No change is pending, or the cancellation was refused or not confirmed.
        """
        histories = (await self.refresh()).values()
        epoch, change = self.genesis.config.epoch, pending_change(self._config, histories)
        if command is None:
            if not change:
                raise Rejected("nothing to cancel: no change is in progress")
            command = cancel(self.genesis, change, self._signing_keys())
        await self._order(command)
        with anyio.move_on_after(CANCEL_TIMEOUT_S):
            while self.genesis.config.epoch == epoch:
                is_over = await self._is_over(command.change)
                if pending_change(self._config, (await self.refresh()).values()) != command.change and is_over:
                    return
                await anyio.sleep(POLL_S)
        raise Rejected(
            "the cancellation was not confirmed: the epoch ended first or too few replicas responded; check "
            "`bftkit cluster status`"
        )

    async def _outcome(self, change: Change, timeout: float, *, is_cancelled: bool = False) -> EpochRecord | str | None:
        """Wait until a change is live or scheduled.

        Set `is_cancelled` after sending a cancellation, to wait until the change is either live or closed.

        Returns:
            The new epoch, None if the change was cancelled or expired, or else the reason why it is still pending.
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
            # Another operator's change may produce the same configuration, which is visible only once it is live.
            other_first = not is_cancelled and pending_change(self._config, reports) not in (b"", change.digest())
            if histories and is_over and (is_cancelled or not is_in_progress(self._config, reports)):
                return None
            relevant = [each for each in reports if each in own or not each.is_displaceable]
            unready = sum(is_at(each, ChangeStep.NOT_READY) for each in relevant)
            is_unready = unready > (change.config.quorum.faults if change.allow_missing else 0) and not is_cancelled
            unready_since = min(unready_since, now) if is_unready else math.inf
            ends_at = confirmed_value(self._config, [history.ends_at for history in own]) if not is_cancelled else 0
            is_waiting = (
                confirmed_value(self._config, [is_at(each, ChangeStep.WAITS_FOR_TIME) for each in own])
                and not is_cancelled
            )
            is_later = any(is_at(history, ChangeStep.WAITS_FOR_TIME, ChangeStep.END_ORDERED) for history in relevant)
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
        return (
            "; ".join([*silent, *phases, *allow_missing_hint(self._config, change, histories)])
            or "the change was not ordered in time"
        )

    def _live_record(self, change: Change) -> EpochRecord:
        """Return the record of the epoch that `change` started.

        Raises:
            Rejected: A different change started that epoch.
        """
        epoch = change.config.epoch
        # The first epoch has no transition, so the one that led to epoch N has index N - 1.
        if self.links[epoch - 1].config != change.config:
            raise Rejected(
                f"request superseded: another change started epoch {epoch} with the engine "
                f"{self.links[epoch - 1].config.engine}; repeat the request if it is still needed"
            )
        return self.history()[epoch]

    async def with_pause(self, record: EpochRecord) -> EpochRecord:
        """Wait briefly until a quorum has reported how long an epoch transition paused the group.

        Args:
            record: An epoch that has just started.

        Returns:
            The record with the measured pause, or the unchanged record if the epoch is not live yet.
        """
        if not record.live:
            return record
        with anyio.move_on_after(PAUSE_KNOWN_S):
            while len(self._pauses.get(record.epoch, {})) < self.genesis.config.quorum.quorum:
                await anyio.sleep(POLL_S)
                await self.refresh()
        return self.history()[record.epoch]

    async def _order(self, command: OperatorsCommand) -> None:
        """Send a command to all replicas, because a faulty or lagging replica might drop it.

        Raises:
            Rejected: No replica accepted the command.
            ChangePending: A replica may have accepted the command, because it did not respond in time or because all
                connected replicas may be Byzantine.
        """
        self.requested = command.request.change.config if isinstance(command, ProposeChange) else None
        # Before the request is sent: a replica may accept it and then disconnect.
        reached = self._replicas.connected_names()
        answers = await self._replicas.ask(SubmitChange(command), timeout=ANSWER_S, by_all=False)
        refusals = [answer.refusal.text for answer in answers.values() if answer.refusal is not None]
        if len(refusals) == len(answers):
            reasons = "; ".join(dict.fromkeys(refusals))
            may_all_be_faulty = 0 < len(reached) < self.genesis.config.quorum.weak
            # A replica that has left the group meanwhile, perhaps by this very change, is not among the answers.
            if may_all_be_faulty or reached - {name for name, answer in answers.items() if answer.is_final}:
                raise ChangePending(
                    f"outcome unknown: no replica has confirmed the request, but it may have been accepted ({reasons})"
                )
            raise Rejected(reasons)
