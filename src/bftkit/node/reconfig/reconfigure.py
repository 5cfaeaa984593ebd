"""Drive reconfigurations on a node.

The protocol is in `bftkit.replication.replica.epochs.transition`. This module provides the I/O that the pure replica
cannot perform, such as loading engines, submitting operator commands and connecting to new members.
"""

from collections.abc import Callable, Sequence

import anyio
import anyio.to_thread

from bftkit.client.admin_messages import ChangePhase, ChangeStep, OperatorsCommand
from bftkit.client.reconfigure import (
    LODGE_RETRY_S,
    PAUSE_KNOWN_S,
    ChangeConditions,
    ChangePending,
    EpochRecord,
    SwapRequest,
    approvable,
    approve,
    cancel,
    change_to,
    date_of,
    epoch_records,
    milliseconds,
    prepare,
    require_approved,
    with_engine,
)
from bftkit.client.status.approvals import approved_changes
from bftkit.client.status.node_status import ApprovedChange
from bftkit.core.engine import EngineSpec
from bftkit.core.epoch import EpochConfig
from bftkit.core.statement import PrivateKey
from bftkit.errors import ConfigurationError, EngineError, NotReady, Rejected
from bftkit.node.components import NodeComponents
from bftkit.node.frontend.client_listener import ClientConnection
from bftkit.node.monitoring.audit_recorder import AuditRecorder
from bftkit.protocol.reconfig.approvals import signatures_for
from bftkit.protocol.reconfig.change import Change, authorization_problem, change_problem
from bftkit.protocol.reconfig.commands import (
    AnyControl,
    ApproveChange,
    ProposeChange,
    approval_problem,
    control_claims,
    control_problem,
)
from bftkit.protocol.reconfig.tolerance import Tolerance, tolerance_of, with_signers
from bftkit.protocol.reconfig.trust import first_fork
from bftkit.replication.member.member import MemberMachine
from bftkit.replication.replica.batching.dissemination import NO_VOTE
from bftkit.replication.replica.epochs.readiness import check_engine_builds
from bftkit.replication.replica.epochs.skip_epochs import path_after_replacement
from bftkit.replication.replica.inputs import ChainProvided, EngineLoaded, GoverningPaused, OrderControlCommand
from bftkit.replication.replica.outputs import EnterEpoch
from bftkit.replication.replica.replica import Replica
from bftkit.replication.replica.settings import ReplicaSettings

POLL_S = 0.05
"""Polling interval while `Changes.swap` is waiting for the new epoch."""
PAUSE_POLL_S = 0.005
"""Polling interval while `Changes.swap` is waiting for the new epoch to resume deciding."""


class Changes:
    """Submits and tracks reconfigurations on behalf of a node."""

    def __init__(
        self,
        parts: NodeComponents,
        member: MemberMachine,
        handle: Callable[..., None],
        audit: AuditRecorder,
        verify: Callable[[bytes, bytes, bytes], bool],
    ) -> None:
        """Attach to a member.

        The `handle` callback passes inputs to the member's replica.
        """
        self.replica: Replica = member.replica
        self._parts = parts
        self._pauses = member.pauses
        self._signing = member.signing
        self._handle = handle
        self._audit = audit
        self._verify = verify
        self._engines_to_load: list[str] = []
        self._wake = anyio.Event()
        self._entered = anyio.Event()
        self._has_stopped = False

    def shown_ms(self) -> int:
        """Return this node's wall-clock time in Unix milliseconds."""
        return milliseconds(self._parts.clock.wall_time())

    # -- engines ----------------------------------------------------------------------------------

    def load(self, name: str) -> None:
        """Load a consensus engine in the background.

        The replica receives the result as an `EngineLoaded` input.
        """
        self._engines_to_load.append(name)
        self._wake.set()

    def lacks_key(self, config: EpochConfig) -> bool:
        """Return whether `config` assigns this node a key that neither the node nor its signer holds."""
        held = {key.public_key for key in (self._parts.key, *self._parts.later_keys())}
        return any(each.name == self.replica.settings.name and each.public_key not in held for each in config.members)

    @property
    def signer_problem(self) -> str:
        """Return the reason why the remote signer is unavailable, or an empty string if there is no problem."""
        return "" if self._signing is None else self._signing.problem

    async def find(self, name: str) -> EngineSpec:
        """Load an installed engine by name.

        Raises:
            EngineError: The engine is not installed.
        """
        return await anyio.to_thread.run_sync(self._parts.find_engine, name)

    async def run(self) -> None:
        """Load requested engines until cancelled.

        Imports can take seconds, so they run in a thread.
        """
        while True:
            await self._wake.wait()
            self._wake = anyio.Event()
            names, self._engines_to_load = list(dict.fromkeys(self._engines_to_load)), []
            for name in names:
                spec, problem = None, ""
                try:
                    spec = await self.find(name)
                except EngineError as error:
                    problem = str(error)
                self._handle(EngineLoaded(self._parts.clock.now_ms(), name, spec, problem))

    async def rejoin(self) -> None:
        """Pass the operator-supplied epoch chain to the replica.

        If most members were replaced while this node was offline, the replica skips ahead to a later epoch.

        Raises:
            ConfigurationError: The chain conflicts with the node's log.
            EngineError: The later epoch's engine is not installed.
        """
        chain, now_ms = self._parts.chain, self._parts.clock.now_ms
        if (epoch := first_fork(chain, self.replica.transitions)) is not None:
            raise ConfigurationError(f"the chain file conflicts with the log at epoch {epoch}: replace this member")
        if links := path_after_replacement(self.replica.settings, chain):
            engine = links[-1].config.engine
            self._handle(EngineLoaded(now_ms(), engine, await self.find(engine)))
        if len(chain) > self.replica.settings.epoch:
            self._handle(ChainProvided(now_ms(), chain))

    # -- requests ---------------------------------------------------------------------------------

    def problem(self, command: AnyControl) -> str | None:
        """Return the reason why a control command cannot take effect, or None if the command may be ordered."""
        replica = self.replica
        genesis = replica.settings.genesis
        if command.epoch != genesis.config.epoch:
            return f"the command is for epoch {command.epoch}, but the node is in epoch {genesis.config.epoch}"
        # Any client can send a proposal, so its signatures are verified before its configuration is examined.
        change: Change | None
        match command:
            case ProposeChange(_, request):
                change = request.change
                problem = authorization_problem(genesis.config, change.statement(), request.authorization)
            case ApproveChange():
                change, problem = command.change, approval_problem(genesis.config, command)
            case _:
                change, problem = None, control_problem(genesis, command)
        if problem is not None:
            return problem
        if not all(self._verify(*claim) for claim in control_claims(genesis, command)):
            return "a signature is not valid"
        if change is not None and (problem := change_problem(genesis, change)):
            return problem
        # An approval is sent repeatedly, and may itself have ended the epoch.
        if replica.epoch_end.position is not None and not isinstance(command, ApproveChange):
            return f"epoch {genesis.config.epoch} has just ended"
        if not replica.settings.has_vote:
            return NO_VOTE.text
        if replica.checkpoints.divergence:
            return replica.checkpoints.divergence  # no quorum could sign what the next epoch starts from
        # Order a cancellation even if its change has not begun. Otherwise, a Byzantine member that holds the signed
        # request could submit it later. For the same reason, order a proposal even while another change is open: the
        # log then invalidates it permanently, whereas a local refusal would leave it valid.
        if isinstance(command, ProposeChange) and replica.changes.is_closed(command.request.change.digest()):
            return "this request was cancelled, has expired, or arrived too late: submit a new request"
        return None

    def order(self, command: OperatorsCommand, asker: ClientConnection | None = None) -> None:
        """Submit an operator command for ordering.

        `asker` is None for in-process requests.

        The request is recorded in the audit log whether or not it is accepted.

        Raises:
            Rejected: The command cannot take effect.
        """
        self._require_effect(command, asker)
        self._audit.asked(command, None, asker)
        if self.replica.epoch_end.position is None:
            self._handle(OrderControlCommand(self._parts.clock.now_ms(), command))

    def pause_governing(self, duration_ms: int) -> bytes:
        """Stop signing the application's reconfiguration requests for a while, and return an empty response body."""
        self._handle(GoverningPaused(self._parts.clock.now_ms(), duration_ms))
        return b""

    def _require_effect(self, command: OperatorsCommand, asker: ClientConnection | None = None) -> None:
        problem = self.problem(command)
        if problem is not None:
            self._audit.asked(command, problem, asker)
            raise Rejected(problem)

    async def swap(
        self, request: SwapRequest, keys: Sequence[PrivateKey] = (), timeout: float | None = None
    ) -> EpochRecord:
        """Request a hot swap, wait until this node runs the new engine, and return the new epoch.

        `keys` are the operator keys to sign with and default to the node's own. The change is cancelled if members are
        not ready within `timeout` seconds; None waits indefinitely. If the keys do not reach the threshold, their
        approvals are lodged instead, and remain after the timeout.

        Raises:
            Rejected: The change was refused, was cancelled or expired.
            ChangePending: The change needs more approvals or was not ordered in time, but may still take effect.
            NotReady: The node stopped before the outcome was known.
        """
        return await self.request(await self.plan(request), request, keys, timeout)

    async def request(
        self, change: Change, request: ChangeConditions, keys: Sequence[PrivateKey], timeout: float | None
    ) -> EpochRecord:
        """Request a planned change, and wait for it like `swap`."""
        keys, replica = keys or self._parts.operators, self.replica
        genesis = replica.settings.genesis
        if 0 < len(keys) < genesis.config.operators.threshold:
            with anyio.move_on_after(timeout):
                change = self.to_approve(change, request)
                # The renewal of an edit may take the number of the first attempt. Otherwise, the second does nothing.
                if await self.lodge(change, keys) and await self.lodge(change, keys):
                    require_approved(genesis.config, replica.changes.state.approvals, change)
                return await self._outcome(change, keys, None)
            raise ChangePending("timed out waiting for the approved change; it may still take effect")
        pending = replica.changes.open
        # If another operator has requested the same change, wait for that one.
        if pending is not None and pending.change != change and not pending.request.is_displaceable:
            raise Rejected(f"a change to {pending.change.config.engine} is in progress: wait for it or cancel it")
        self.order(prepare(genesis, change, keys))
        return await self._outcome(change, keys, timeout)

    async def plan(self, request: SwapRequest) -> Change:
        """Return the unsigned change for a hot swap, or raise Rejected if this node cannot run the engine."""
        try:
            spec = await self.find(request.engine)
        except EngineError as error:
            raise Rejected(str(error)) from error
        settings = self.replica.settings
        config = with_engine(settings.genesis.config, spec, request.options)
        change = change_to(config, request, self.replica.commits.height, self.shown_ms())
        if change_problem(settings.genesis, change) is None:  # otherwise, `order` records and raises the problem
            try:
                check_engine_builds(settings, config, spec)
            except ValueError as error:
                raise Rejected(f"this node cannot run {spec.name} in the next epoch: {error}") from error
        return change

    def to_approve(self, change: Change, request: ChangeConditions) -> Change:
        """Return the variant of a planned change that all operators approve."""
        variants = approvable(self.replica.settings.genesis.config, change, request)
        return next(each for each in variants if not self.replica.changes.is_closed(each.digest()))

    async def lodge(self, change: Change | None, keys: Sequence[PrivateKey]) -> bool:
        """Approve `change` with each key, or withdraw the approvals if it is None, and wait until the log has them.

        Returns:
            False if the epoch has ended in the meantime.

        Raises:
            Rejected: The approval is invalid.
            NotReady: The node has stopped.
        """
        genesis, log = self.replica.settings.genesis, self.replica.changes
        for key in keys:
            command = approve(genesis, change, key, log.state.approvals)
            if change is not None and command.operator in signatures_for(log.state.approvals, change.digest()):
                continue
            while log.state.epoch == command.epoch and not log.is_redundant(0, command):
                if self._has_stopped:
                    raise NotReady("the node has stopped before the approval was ordered")
                self.order(command)
                await anyio.sleep(LODGE_RETRY_S)
        return log.state.epoch == genesis.config.epoch

    def approved(self) -> tuple[ApprovedChange, ...]:
        """Return the changes that operators approve and that have not been cancelled."""
        state = self.replica.changes.state
        approvals = tuple(each for each in state.approvals if not state.is_closed(each.change))
        return approved_changes(self.replica.settings.genesis.config, approvals)

    async def _outcome(self, change: Change, keys: Sequence[PrivateKey], timeout: float | None) -> EpochRecord:
        """Wait until a submitted change takes effect on this node or has definitely failed.

        A member reads the outcome from its own log and also knows which members are not ready. In contrast, a remote
        operator (`Operator.carry_out`) has to infer the outcome from a quorum of replies.
        """
        replica, epoch, now_ms = self.replica, change.config.epoch, self._parts.clock.now_ms
        unready_since, taken_back = now_ms(), ""
        while replica.settings.epoch < epoch:
            with anyio.move_on_after(POLL_S):
                await self._entered.wait()
            if self._has_stopped:
                raise NotReady("the node has stopped; the other members may still complete the change")
            if replica.changes.state.epoch >= epoch:
                continue  # the old epoch has ended, and this state is about changes of the next one
            pending = replica.changes.open
            # Two operators may request the same configuration: either request will do.
            has_begun = pending is not None and pending.change.config == change.config
            if not has_begun and replica.changes.is_closed(change.digest()):
                came_first = f"superseded by a concurrent change to {pending.change.config.engine}" if pending else ""
                raise Rejected(taken_back or came_first or "the change was cancelled or has expired")
            # A change that has not been ordered yet may still begin, so that also counts as not ready.
            phase = self.phase() if has_begun else None
            if phase is not None and phase.step not in (ChangeStep.PREPARING, ChangeStep.NOT_READY):
                unready_since = now_ms()
            elif timeout is not None and not taken_back and now_ms() - unready_since > 1_000 * timeout:
                taken_back = self._cancel_pending(phase, keys)
        if replica.transitions[epoch - 1].config != change.config:
            raise Rejected(f"superseded by a concurrent change that started epoch {epoch}: submit the request again")
        with anyio.move_on_after(PAUSE_KNOWN_S):
            while self._pauses.is_measuring and epoch not in self._pauses.pauses_ms and not self._has_stopped:
                await anyio.sleep(PAUSE_POLL_S)
        return self.history()[epoch]

    def _cancel_pending(self, phase: ChangePhase | None, keys: Sequence[PrivateKey]) -> str:
        """Cancel the pending reconfiguration and return a message that explains why.

        Raises:
            ChangePending: The requested reconfiguration has not been ordered yet.
        """
        replica = self.replica
        pending = replica.changes.open
        if pending is None or phase is None:
            raise ChangePending("timed out waiting for the change to be ordered; it may still take effect")
        missing, members = replica.next_epoch.pending_step()
        names = ", ".join(replica.settings.membership.name(member) for member in members)
        self.order(cancel(replica.settings.genesis, pending.change.digest(), keys))
        reason = phase.text if phase.step is ChangeStep.NOT_READY else f"timed out waiting for {missing}: {names}"
        return f"{reason}; the change was cancelled"

    # -- epochs -----------------------------------------------------------------------------------

    def close(self) -> None:
        """Make pending `swap` calls raise NotReady, because the node is stopping or is no longer participating."""
        self._has_stopped = True
        self._entered.set()

    def enter(self, output: EnterEpoch) -> None:
        """Connect to the members of a new epoch and wake any waiting `swap` calls."""
        self.follow(output.settings)
        entered, self._entered = self._entered, anyio.Event()
        entered.set()

    def follow(self, settings: ReplicaSettings) -> None:
        """Connect to an epoch's members, using this node's key for that epoch."""
        parts, membership, key = self._parts, settings.membership, self._parts.key_in(settings)
        parts.on_epoch(settings.genesis.config, key)  # first, because the transport applies the new authorities
        parts.transport.change_members({member.name: member.public_key for member in membership.replicas})
        if parts.addresses is not None:
            parts.addresses.use_key(key)

    def pauses(self, after: int = 0) -> tuple[tuple[int, int, int], ...]:
        """Return the locally measured `(epoch, pause_ms, handover_ms)` for epoch `after` and later epochs."""
        return tuple(
            (epoch, pause_ms, self._pauses.handovers_ms.get(epoch, 0))
            for epoch, pause_ms in sorted(self._pauses.pauses_ms.items())
            if epoch >= after
        )

    def history(self) -> list[EpochRecord]:
        """List all of the group's epochs, including the reconfiguration pauses that this node measured."""
        measured = {epoch: [(pause_ms, handover_ms)] for epoch, pause_ms, handover_ms in self.pauses()}
        return epoch_records(self._parts.first_genesis, self.replica.transitions, measured)

    def tolerance(self) -> Tolerance:
        """Return the group's current Byzantine fault tolerance, as seen by this node."""
        first, replica = self._parts.first_genesis.config, self.replica
        sightings = with_signers(first, replica.transitions, replica.peers.sightings, replica.settings.name)
        configs = first, *(link.config for link in replica.transitions)
        return tolerance_of(configs, sightings, self._parts.clock.now_ms())

    def blocking_phase(self) -> ChangePhase | None:
        """Return the phase of the pending reconfiguration, unless the application has requested it."""
        pending = self.replica.changes.open
        return None if pending is not None and pending.request.is_from_application else self.phase()

    def phase(self) -> ChangePhase | None:
        """Return the phase of the pending reconfiguration, or None if none is pending."""
        replica = self.replica
        pending = replica.changes.open
        if replica.next_epoch.genesis is not None:
            return ChangePhase(ChangeStep.CERTIFYING, "certifying")
        if replica.epoch_end.position is not None:
            return ChangePhase(ChangeStep.SEALED, "sealed")
        if pending is None:
            return None
        if replica.readiness.problem:
            return ChangePhase(ChangeStep.NOT_READY, f"not ready: {replica.readiness.problem}")
        if pending.ends_at:
            return ChangePhase(ChangeStep.END_ORDERED, f"ends with height {pending.ends_at}")
        if self.signer_problem and not replica.readiness.enough_ready(pending):
            # NOT_READY would make the operator cancel the change, although the signer may return in time.
            return ChangePhase(ChangeStep.PREPARING, f"preparing, but {self.signer_problem}")
        if not pending.change.not_before_ms:
            return ChangePhase(ChangeStep.PREPARING, "preparing")
        time = date_of(pending.change.not_before_ms).isoformat()
        if replica.readiness.enough_ready(pending):
            return ChangePhase(ChangeStep.WAITS_FOR_TIME, f"waits for {time}")
        return ChangePhase(ChangeStep.PREPARING, f"preparing, for {time}")
