"""Lodge an operator's approval of a hot swap when the engine in a node's configuration is edited (decision 0144).

The configuration may name an engine that operators have since replaced by command, so only an edit is a request. The
node stores what it last read, and therefore also notices an edit that was made while it was stopped.
Approvals end with their epoch, so the node renews them until the edit takes effect, or is undone, cancelled or
superseded by another swap.
"""

import logging
from collections.abc import Awaitable, Callable

import anyio
import anyio.to_thread
import msgspec
from msgspec.structs import replace

from bftkit.client.reconfigure import SwapRequest, approvable, operator_index, with_engine
from bftkit.core.epoch import EpochConfig
from bftkit.core.statement import PrivateKey
from bftkit.errors import ConfigurationError, EngineError, NotReady, Rejected
from bftkit.host.config.engine_source import ConfiguredEngine, EngineSource
from bftkit.host.embedding.ticks import to_next_tick_s
from bftkit.host.log_lines import log_event
from bftkit.host.storage.plain_file import decoding_file, write_json
from bftkit.node.components import NodeComponents
from bftkit.node.monitoring.audit_recorder import AuditRecorder
from bftkit.node.reconfig.reconfigure import Changes
from bftkit.protocol.reconfig.approvals import approval_of
from bftkit.protocol.reconfig.change import Change
from bftkit.protocol.reconfig.commands import ChangeState, Followed
from bftkit.protocol.reconfig.proposal import EngineProposal

POLL_S = 0.5
"""Polling interval for the configuration, in seconds."""
START_S = 5.0
"""How long a node that starts with an edit waits for the swap before it reports that it is ready."""
START_POLL_S = 0.005

_LOGGER = logging.getLogger("bftkit.node.reconfig")


class _Edit(msgspec.Struct, frozen=True):
    """The last engine that a node has read from a source, and what the node has done about it."""

    choice: ConfiguredEngine
    previous: ConfiguredEngine | None
    """The last choice that has taken effect, or None for the first epoch's. Returning to it undoes the edit."""
    epoch: int
    """The node's epoch when it noticed the edit."""
    is_settled: bool = False
    """Whether the node has nothing more to do for this edit."""
    approved: bytes = b""
    """Digest of the last change that the node has approved for this source."""
    tried_in: int | None = None
    """The last epoch in which the edit was approved or refused."""
    operators: tuple[int, ...] = ()
    """Indices of the operators for which the node has approved the edit in that epoch."""
    height: int = 0
    """The height up to which their commands precede that approval."""


class EngineWatch:
    """Follows the engine in one source of configuration."""

    def __init__(self, source: EngineSource, parts: NodeComponents, changes: Changes, audit: AuditRecorder) -> None:
        self._source, self._parts, self._changes, self._audit = source, parts, changes, audit
        self._replica = changes.replica
        self._epoch_at_start = self._replica.settings.epoch
        self._stored: _Edit | None = None
        self._audited: ConfiguredEngine | None = None
        self._cancelled_at = 0
        self._awaited_epoch: int | None = None
        """The epoch that an edit found at startup leads to: 0 if there is none, and None while that is unknown."""
        self.problem: str = ""
        """Why the latest edit has no effect, or an empty string."""

    async def wait_for_start(self) -> None:
        """Wait briefly for the swap that an edit found at startup requests, since other nodes may start with it too."""
        with anyio.move_on_after(START_S):
            while self._awaited_epoch is None or self._replica.settings.epoch < self._awaited_epoch:
                await anyio.sleep(START_POLL_S)
        self._awaited_epoch = 0

    def on_followed(self, followed: Followed) -> None:
        """Note a cancellation of the edit, which the state may no longer show at the next poll."""
        if self._stored is not None and self._is_cancelled(self._stored, followed.after):
            self._cancelled_at = followed.height

    async def run(self, caught_up: Callable[[], Awaitable[None]]) -> None:
        """Follow the source until the node stops. `caught_up` waits until the node has the group's latest decisions."""
        edit: _Edit | None = None
        handled: object = None
        epoch, invalid_reads = self._epoch_at_start, 0
        while True:
            choice = await anyio.to_thread.run_sync(self._source.read)
            invalid_reads = invalid_reads + 1 if choice is None else 0
            if invalid_reads == 2:  # a single read may coincide with a write
                self._log(
                    logging.WARNING, f"cannot read the engine from {self._source.name}: run `bftkit config check`"
                )
            if choice is not None:
                if edit is None:
                    stored: _Edit = await anyio.to_thread.run_sync(self._load, choice)
                    edit = stored
                situation = choice, self._replica.settings.epoch, self._replica.changes.state
                try:
                    if choice != edit.choice:
                        edit, self.problem = await self._next_edit(edit, choice, epoch, caught_up), ""
                    if not edit.is_settled and situation != handled:
                        acted: _Edit | None = await self._act(edit, caught_up)
                        edit, handled = (edit, None) if acted is None else (acted, situation)
                except NotReady:  # the node is stopping or frozen, and its next start resumes the edit
                    self._awaited_epoch = 0
                    return
                await self._store(edit)
            self._awaited_epoch = self._awaited_epoch or 0
            await anyio.sleep(to_next_tick_s(POLL_S))
            epoch = self._replica.settings.epoch

    def _load(self, choice: ConfiguredEngine) -> _Edit:
        path = self._source.record
        try:
            with decoding_file(path, "record of the configured engine"):
                if not path.exists():
                    # A member that joins later receives a copy of the configuration, whose edits are not its own.
                    return _Edit(choice, choice if self._parts.links else None, 0)
                self._stored = msgspec.json.decode(path.read_bytes(), type=_Edit)
                return self._stored
        except ConfigurationError as error:
            self._log(logging.WARNING, f"{error}; assuming that the engine has not been edited")
            return _Edit(choice, choice, 0, is_settled=True)

    async def _store(self, edit: _Edit) -> None:
        if edit != self._stored:
            self._stored = edit
            try:
                await anyio.to_thread.run_sync(write_json, self._source.record, edit)
            except ConfigurationError as error:  # a full disk must not stop the node
                self._log(logging.WARNING, f"{error}; the next start may repeat the edit of {self._source.name}")

    async def _next_edit(
        self, edit: _Edit, choice: ConfiguredEngine, epoch: int, caught_up: Callable[[], Awaitable[None]]
    ) -> _Edit:
        if not await self._has_run(edit):
            await caught_up()
        return _Edit(choice, edit.choice if await self._has_run(edit) else edit.previous, epoch, approved=edit.approved)

    async def _act(self, edit: _Edit, caught_up: Callable[[], Awaitable[None]]) -> _Edit | None:
        """Lodge or withdraw an edit's approval, and return the edit's new state, or None if the source has changed."""
        epoch = self._replica.settings.epoch
        try:
            if edit.approved or not await self._is_obsolete(edit):
                await caught_up()
                # Without a quorum that can take long, and the operator may have undone the edit meanwhile.
                if await anyio.to_thread.run_sync(self._source.read) != edit.choice:
                    return None
            epoch = self._replica.settings.epoch
            if not await self._is_obsolete(edit):
                return await self._approve(edit, epoch)
            if not edit.operators:
                await self._withdraw(edit.approved)
        except (Rejected, EngineError, ConfigurationError) as error:
            self._report(edit, str(error))
            return edit if edit.tried_in == epoch else replace(edit, tried_in=epoch, operators=())
        self.problem = ""
        return replace(edit, is_settled=True, approved=b"", operators=())

    def _report(self, edit: _Edit, reason: str) -> None:
        problem = f"{self._source.name} names {edit.choice.engine}, but the swap is not requested: {reason}"
        if problem != self.problem:
            self.problem = problem
            self._log(logging.WARNING, problem)

    def _configs(self) -> list[EpochConfig]:
        return [self._parts.first_genesis.config, *(link.config for link in self._replica.transitions)]

    async def _has_run(self, edit: _Edit) -> bool:
        """Return whether the group has run the edit's engine since the edit, or before it if it undoes another."""
        if edit.choice == edit.previous:
            return True
        first = self._parts.first_genesis.config
        try:
            wanted = with_engine(first, await self._changes.find(edit.choice.engine), edit.choice.options)
        except (EngineError, Rejected):
            return False  # `_approve` reports it
        configs = self._configs()[edit.epoch :] + ([first] if edit.previous is None else [])
        return any(edit.choice.is_met(each, wanted.options, (edit.previous or first).engine) for each in configs)

    def _is_cancelled(self, edit: _Edit, state: ChangeState) -> bool:
        """Return whether the edit's change is cancelled, or its operator has withdrawn or approves another swap."""
        if not edit.operators or state.epoch != edit.tried_in or state.epoch > len(self._replica.transitions):
            return False
        config = self._configs()[state.epoch]
        return state.is_closed(edit.approved) or any(
            not each.change or each.engine != config.engine or "options" in each.changed_parts(config)
            for each in state.approvals
            if each.operator in edit.operators and each.change != edit.approved
        )

    async def _is_obsolete(self, edit: _Edit) -> bool:
        """Return whether the edit has taken effect, undoes another, or has been cancelled or superseded."""
        if await self._has_run(edit) or self._is_cancelled(edit, self._replica.changes.state):
            return True
        if edit.operators and self._cancelled_at > edit.height:
            return True
        since = [] if edit.tried_in is None else self._configs()[edit.tried_in :]
        return len({(each.engine, each.options) for each in since}) > 1

    async def _approve(self, edit: _Edit, epoch: int) -> _Edit:
        keys, choice, changes = await self._keys(), edit.choice, self._changes
        proposal = EngineProposal(engine=choice.engine, options=choice.options, why=f"{self._source.name} requests it")
        if choice != self._audited:
            self._audited = choice
            self._audit.engine_requested(proposal, is_proposed=bool(keys))
        if not keys:
            raise Rejected(f"this node holds no operator's key; give it one, call `swap_engine`, or run `{proposal}`")
        request = SwapRequest(engine=choice.engine, options=choice.options)
        try:
            planned = await changes.plan(request)
        except Rejected:
            await self._withdraw(edit.approved)
            raise
        genesis, log = self._replica.settings.genesis, self._replica.changes
        if log.state.epoch != epoch:
            return edit
        operators = tuple(operator_index(genesis, key) for key in keys)
        if edit.tried_in is not None and (edit.operators or edit.tried_in < epoch):
            # Take the variant that this edit's other nodes approve, even if it has been cancelled already.
            variants = approvable(genesis.config, planned, request)
            change = next(variants) if edit.tried_in < epoch else changes.to_approve(planned, request)
            if edit.tried_in < epoch:
                edit = replace(edit, approved=change.digest(), tried_in=epoch, operators=operators)
            return await self._renew(edit, change, keys)
        change, self.problem = changes.to_approve(planned, request), ""
        if change.digest() != edit.approved:
            await self._withdraw(edit.approved)  # the earlier edit must not stay approved if this one waits or fails
        if changes.blocking_phase() and (log.open is None or log.open.change != change):
            return replace(edit, approved=b"")  # the pending change may depend on this operator's approval
        self._log(logging.INFO, f"{proposal.why}: approving a swap to {choice.engine}")
        # Store the digest first, so that undoing the edit withdraws the approval even after a crash.
        await self._store(edit := replace(edit, approved=change.digest()))
        if self._replica.settings.epoch == epoch and await changes.lodge(change, keys):
            edit = replace(edit, tried_in=epoch, operators=operators, height=self._replica.commits.height)
        if self._awaited_epoch is None:
            self._awaited_epoch = change.config.epoch
        return edit

    async def _renew(self, edit: _Edit, change: Change, keys: list[PrivateKey]) -> _Edit:
        """Approve an edit again, without replacing anything that its operator has decided since."""
        await self._store(edit)
        state = self._replica.changes.state
        if self._is_cancelled(edit, state):
            self.problem = ""
            return replace(edit, is_settled=True, approved=b"", operators=())
        others = {approval_of(state.approvals, each).change for each in edit.operators} - {b"", edit.approved}
        if not all(map(state.is_closed, others)):
            self._report(edit, "it waits for another change that this node's operator has approved since")
        elif state.epoch == edit.tried_in and change.digest() == edit.approved:
            await self._changes.lodge(change, keys)
            self.problem = ""
        return edit

    async def _withdraw(self, change: bytes) -> None:
        """Withdraw the approval of a change, unless the operator has approved another change since."""
        if change:
            keys = await self._keys()
            genesis, approvals = self._replica.settings.genesis, self._replica.changes.state.approvals
            keys = [key for key in keys if approval_of(approvals, operator_index(genesis, key)).change == change]
            await self._changes.lodge(None, keys)

    async def _keys(self) -> list[PrivateKey]:
        load = self._source.operator_keys
        keys = self._parts.operators if load is None else await anyio.to_thread.run_sync(load)
        return [key for key in keys if key.public_key in self._replica.settings.genesis.config.operators.keys]

    def _log(self, level: int, text: str) -> None:
        event = "cluster_change" if level == logging.INFO else "cluster_not_changed"
        log_event(_LOGGER, level, self._replica.settings.name, event, text)
