"""Lodge an operator's approval of a hot swap when the engine in a node's configuration is edited (decision 0144).

The configuration may name an engine that operators have since replaced by command, so only an edit is a request. The
node stores what it last read, and therefore also notices an edit that was made while it was stopped.
"""

import logging
from collections.abc import Awaitable, Callable

import anyio
import anyio.to_thread
import msgspec
from msgspec.structs import replace

from bftkit.client.reconfigure import SwapRequest, operator_index, with_engine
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
    previous_engine: str
    epoch: int
    """The node's epoch when it noticed the edit, or when the edit was refused."""
    is_settled: bool = False
    is_refused: bool = False
    approved: bytes = b""
    """Digest of the last change that the node has approved for this source."""


class EngineWatch:
    """Follows the engine in one source of configuration."""

    def __init__(self, source: EngineSource, parts: NodeComponents, changes: Changes, audit: AuditRecorder) -> None:
        self._source, self._parts, self._changes, self._audit = source, parts, changes, audit
        self._replica = changes.replica
        self._epoch_at_start = self._replica.settings.epoch
        self._stored: _Edit | None = None
        self._audited: ConfiguredEngine | None = None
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

    async def run(self, caught_up: Callable[[], Awaitable[None]]) -> None:
        """Follow the source until the node stops. `caught_up` waits until the node has the group's latest decisions."""
        edit: _Edit | None = None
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
                if choice != edit.choice:
                    edit, self.problem = _Edit(choice, edit.choice.engine, epoch, approved=edit.approved), ""
                # A refused edit is tried once after each start, and is dropped when the epoch ends.
                if not edit.is_settled and (not self.problem or edit.epoch < epoch):
                    try:
                        edit = await self._act(edit, caught_up)
                    except NotReady:  # the node is stopping or frozen, and its next start resumes the edit
                        self._awaited_epoch = 0
                        return
                await self._store(edit)
            self._awaited_epoch = self._awaited_epoch or 0
            await anyio.sleep(to_next_tick_s(POLL_S))
            epoch = self._replica.settings.epoch

    def _load(self, choice: ConfiguredEngine) -> _Edit:
        path, first = self._source.record, self._parts.first_genesis.config
        try:
            with decoding_file(path, "record of the configured engine"):
                if not path.exists():
                    # A member that joins later receives a copy of the configuration, whose edits are not its own.
                    return _Edit(choice, first.engine, 0, is_settled=bool(self._parts.links))
                self._stored = msgspec.json.decode(path.read_bytes(), type=_Edit)
                return self._stored
        except ConfigurationError as error:
            self._log(logging.WARNING, f"{error}; assuming that the engine has not been edited")
            return _Edit(choice, choice.engine, 0, is_settled=True)

    async def _store(self, edit: _Edit) -> None:
        if edit != self._stored:
            self._stored = edit
            try:
                await anyio.to_thread.run_sync(write_json, self._source.record, edit)
            except ConfigurationError as error:  # a full disk must not stop the node
                self._log(logging.WARNING, f"{error}; the next start may repeat the edit of {self._source.name}")

    async def _act(self, edit: _Edit, caught_up: Callable[[], Awaitable[None]]) -> _Edit:
        """Lodge or withdraw the approval that an edit calls for, and return the edit's new state."""
        try:
            if edit.approved or not await self._is_obsolete(edit):
                await caught_up()
                # Without a quorum that can take long, and the operator may have undone the edit meanwhile.
                if await anyio.to_thread.run_sync(self._source.read) != edit.choice:
                    return edit
            if await self._is_obsolete(edit):
                await self._withdraw(edit.approved)
                edit = replace(edit, is_settled=True, approved=b"")
            else:
                edit = await self._approve(edit)
        except (Rejected, EngineError, ConfigurationError) as error:
            self.problem = f"{self._source.name} names {edit.choice.engine}, but the swap is not requested: {error}"
            self._log(logging.WARNING, self.problem)
            return replace(edit, epoch=self._replica.settings.epoch, is_refused=True)
        self.problem = ""
        return edit

    async def _is_obsolete(self, edit: _Edit) -> bool:
        """Return whether the group has run the engine since the edit, or has changed since the edit was refused."""
        if edit.is_refused and edit.epoch < self._replica.settings.epoch:
            return True
        try:
            spec = await self._changes.find(edit.choice.engine)
            wanted = with_engine(self._replica.settings.genesis.config, spec, edit.choice.options)
        except (EngineError, Rejected):
            return False  # `_approve` reports it
        configs: list[EpochConfig] = [self._parts.first_genesis.config]
        configs += [link.config for link in self._replica.transitions]
        return any(edit.choice.is_met(each, wanted.options, edit.previous_engine) for each in configs[edit.epoch :])

    async def _approve(self, edit: _Edit) -> _Edit:
        keys, choice, changes = await self._keys(), edit.choice, self._changes
        proposal = EngineProposal(engine=choice.engine, options=choice.options, why=f"{self._source.name} requests it")
        if choice != self._audited:
            self._audited = choice
            self._audit.engine_requested(proposal, is_proposed=bool(keys))
        if not keys:
            raise Rejected(f"this node holds no operator's key; give it one, call `swap_engine`, or run `{proposal}`")
        request = SwapRequest(engine=choice.engine, options=choice.options)
        try:
            change = changes.to_approve(await changes.plan(request), request)
        except Rejected:
            await self._withdraw(edit.approved)
            raise
        if change.digest() != edit.approved:
            await self._withdraw(edit.approved)  # the earlier edit must not stay approved if this one waits or fails
        pending = self._replica.changes.open
        if changes.blocking_phase() and (pending is None or pending.change != change):
            return replace(edit, approved=b"")  # the pending change would end the epoch, and void the approval
        self._log(logging.INFO, f"{proposal.why}: approving a swap to {choice.engine}")
        # Store the digest first, so that undoing the edit withdraws the approval even after a crash.
        await self._store(edit := replace(edit, approved=change.digest()))
        is_current = self._replica.settings.epoch < change.config.epoch and await changes.lodge(change, keys)
        if self._awaited_epoch is None:
            self._awaited_epoch = change.config.epoch
        return replace(edit, is_settled=is_current)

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
