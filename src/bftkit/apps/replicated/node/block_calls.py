"""Decide which calls a block runs, run them, and tell a mempool or a caller why the next block would not."""

import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from msgspec.structs import replace

from bftkit.apps.replicated.execution.blocks import BlockHeader
from bftkit.apps.replicated.execution.context import Caller, CommandContext
from bftkit.apps.replicated.execution.error_codes import ErrorCode, rejection
from bftkit.apps.replicated.execution.lanes import Call, Fate, Lanes, is_built_in
from bftkit.apps.replicated.execution.limits import Limits
from bftkit.apps.replicated.execution.results import Result
from bftkit.apps.replicated.execution.rules import following
from bftkit.apps.replicated.execution.user_code import CommandRunner, failure_of
from bftkit.apps.replicated.model.governance import Change
from bftkit.apps.replicated.model.machine import TypedMachine
from bftkit.apps.replicated.model.procedures import name_in
from bftkit.apps.replicated.node.events import (
    EventBlock,
)
from bftkit.apps.replicated.node.failure_log import FailureLog
from bftkit.apps.replicated.node.summary import Summary
from bftkit.apps.replicated.node.timed_read import CHECK_LIMIT_S, TimedRead
from bftkit.apps.replicated.node.transaction import Transaction
from bftkit.chain import Block, Genesis
from bftkit.errors import (
    ApplicationError,
    CallExpired,
    ClientError,
    NotReady,
    QuotaExceeded,
    Rejected,
    TransactionRejected,
)

SHORT_RESULT_BYTES: Final = 1_024
"""The length up to which a result stays in memory until the next block is committed."""

SLOW_BLOCK_S: Final = 0.5
"""The time for one caller's commands in a block from which the caller is logged, in seconds."""


@dataclass
class Effects:
    """What a block does besides changing rows."""

    unapplied: list[int] = field(default_factory=list)
    """The indices of the transactions with a call that a later block may run."""
    change: Change | None = None
    """The pending change, if it has taken effect."""
    built_in: list[tuple[Caller, bytes]] = field(default_factory=list)
    """The calls of built-in commands that have succeeded."""
    results: dict[Transaction, list[Result]] = field(default_factory=dict)
    """The results of each transaction whose calls have all run, unless one of them is long."""
    events: EventBlock | None = None
    is_snapshot: bool = False
    """Whether the state after the block becomes a snapshot."""
    retain_height: int = 0
    """The first block that the node still needs, or 0 for all."""
    pruned_events: list[int] = field(default_factory=list)
    """The heights of the earlier blocks whose events are deleted."""


class BlockCalls:
    """The calls of one node's blocks. The caller holds the lock of the rows, which show the state that it passes."""

    def __init__(self, machine: TypedMachine, runner: CommandRunner, genesis: Genesis, log: FailureLog) -> None:
        self._machine, self._rows, self._governor = machine, machine.rows, machine.governor
        self._runner, self._genesis, self._log = runner, genesis, log
        self.seconds_per_call: dict[bytes, float] = {}
        """For each key with calls in the last block, how much of that block's time each stands for."""

    def run(
        self, parent: Summary, block: Block, header: BlockHeader, transactions: Sequence[Transaction], effects: Effects
    ) -> None:
        """Run a block's timers, calls and hooks on the state of its parent."""
        runner = self._runner
        version, limits, results = parent.program.version, parent.charter.limits, list[Result]()
        lanes, seconds, running = Lanes(self._rows, parent.time_ms, limits), dict[Caller, float](), list[str]()
        times_by_key = defaultdict[bytes, list[float]](list)

        def calls() -> Iterator[tuple[Caller, bytes]]:
            for index, transaction in enumerate(transactions):
                share, short = parent.share_of(transaction), list[Result]()
                # A new key signs from the next block.
                is_applied = share == transaction.account or not transaction.account
                for call in transaction.calls if is_applied else ():
                    caller, started = transaction.caller_of(call), time.monotonic()
                    fate = lanes.fate(share, caller, call, block.time_ms)
                    if fate is not Fate.RUNS:
                        is_applied &= fate in (Fate.USED, Fate.EXPIRED)
                        continue
                    lanes.count(share)
                    running[:] = [name := name_in(call.command), str(caller)]
                    self._log.note_call(block.height, *running)
                    is_skipped = name in runner.skipped  # then not even its check runs
                    if (transaction.account or not is_skipped) and self._refusal(parent, transaction, call, header):
                        is_applied = False
                    elif is_skipped:
                        lanes.record(share, caller, call, failure_of(rejection(ErrorCode.SKIPPED, name)))
                    elif len(call.command) > (limit := command_limit(call.command, limits)):
                        error = rejection(ErrorCode.COMMAND_TOO_LARGE, len(call.command), limit)
                        lanes.record(share, caller, call, failure_of(error))
                    else:
                        yield caller, call.command
                        lanes.record(share, caller, call, results[-1])
                        if is_built_in(call.command) and isinstance(results[-1], bytes):
                            effects.built_in.append((caller, call.command))
                        if not isinstance(results[-1], bytes) or len(results[-1]) <= SHORT_RESULT_BYTES:
                            short.append(results[-1])
                        results[-1] = b""
                    took_s = time.monotonic() - started
                    times_by_key[transaction.key].append(took_s)
                    seconds[caller], running[:] = seconds.get(caller, 0) + took_s, []
                effects.unapplied += [] if is_applied else [index]
                if len(short) == len(transaction.calls):
                    effects.results[transaction] = short

        lanes.begin(block.time_ms)
        try:
            runner.run(header, version, limits, calls(), results, [each.validator for each in block.evidence])
        except ApplicationError as error:
            name, caller = running or (runner.emitted.hook, "the chain")
            error.add_note(
                f"Block {block.height} was running {name} for {caller}. If every node stops there and you cannot fix "
                f'the class, start all nodes with skip=["{block.height}/{name}"].'
            )
            raise
        # The nodes share a block's time. But however long the others' calls take, a node keeps an equal share.
        total_s, nodes = sum(seconds.values()), len(parent.charter.validators)
        self.seconds_per_call.clear()
        for key, times in times_by_key.items():
            self.seconds_per_call[key] = min(total_s, nodes * sum(times)) / len(times)
        if seconds and seconds[slowest := max(seconds, key=seconds.__getitem__)] >= SLOW_BLOCK_S:
            self._log.note_trouble("slow", f"the calls of {str(slowest)!r} took {seconds[slowest]:.1f} s in one block")
        if runner.emitted.events:
            effects.events = EventBlock(block.height, header.time_ms, list(runner.emitted.events))

    def _refusal(self, state: Summary, transaction: Transaction, call: Call, header: BlockHeader) -> str | None:
        """Return why a key may not sign a call in the current state, if it may not."""
        if transaction.account:
            if self._governor.signs_for(transaction.key, transaction.account):
                return None
            return not_a_signer(transaction)
        version, limits = state.program.version, state.charter.limits
        if len(call.command) > command_limit(call.command, limits):
            return "the command is longer than max_command_bytes"
        failure = self._runner.check_open(
            header, CommandContext(transaction.caller_of(call), version, limits), call.command
        )
        return None if failure is None else f"the call is refused: {failure}"

    def obstacles(
        self, state: Summary, transaction: Transaction, now_ms: int
    ) -> Iterator[Fate | ClientError | TransactionRejected | None]:
        """Yield for each call why the next block would not run it, or None. With `Fate.USED`, its lane has a row."""
        share = state.share_of(transaction)
        lanes, earliest_ms = Lanes(self._rows, state.time_ms, state.charter.limits), state.time_ms
        if state.position.genesis_hash != self._genesis.hash:  # a restart may have set the time back
            earliest_ms = min(earliest_ms, self._genesis.time_ms)
        for call in transaction.calls:
            # Only a committed block proves that a call has expired, because a proposer may choose any later time than
            # that block's. Until then the call is admitted, and so causes such a block.
            caller, time_ms = transaction.caller_of(call), max(min(now_ms, call.expires_ms - 1), earliest_ms)
            if (fate := lanes.fate(share, caller, call, time_ms)) is Fate.USED:
                yield fate
            elif fate is Fate.EXPIRED:
                yield CallExpired("the call has expired, and this node has no result for it", call)
            elif transaction.account not in ("", share):  # only now, because a call may have removed its own key
                yield TransactionRejected(not_a_signer(transaction))
            elif private := self.privacy_refusal([call], state):
                yield private
            elif fate is Fate.EARLY:
                yield TransactionRejected("the call expires more than an hour ahead; compare the clocks")
            elif not transaction.account and (refusal := self._current_refusal(state, transaction, call, now_ms)):
                yield TransactionRejected(refusal)
            elif fate is Fate.OVER_QUOTA:
                text = f"{str(caller)!r} has used up its part of max_lane_bytes until the next full hour"
                self._log.note_trouble("quota", text)
                yield QuotaExceeded(text, call)
            else:
                yield None

    def _current_refusal(self, state: Summary, transaction: Transaction, call: Call, now_ms: int) -> str | None:
        header = state.header
        refusal = partial(self._refusal, state, transaction, call, replace(header, time_ms=max(now_ms, header.time_ms)))
        try:
            with following(state.rules):
                return TimedRead(self._machine.timers.state, CHECK_LIMIT_S).run(refusal)
        except (ApplicationError, NotReady) as error:
            return str(error)

    def privacy_refusal(
        self, calls: Sequence[Call], state: Summary, *, is_upgraded: bool = False
    ) -> TransactionRejected | None:
        """Return why no block after a state or its upgrade may have these calls, if one is for a private part.

        This needs no lock.
        """
        program = self._machine.schema.programs.get(state.program.version + is_upgraded, state.program)
        try:
            for call in calls:
                self._machine.require_published(call.command, program)
        except Rejected as error:
            return TransactionRejected(error.reason)
        return None


def not_a_signer(transaction: Transaction) -> str:
    """Return the reason for refusing a transaction whose account lacks its key."""
    return f"the key {transaction.key.hex()} does not sign for the account {transaction.account!r}"


def command_limit(call: bytes, limits: Limits) -> int:
    """Return the maximum length of a command or query. A low limit does not keep governance from raising it again."""
    return max(limits.max_command_bytes, Limits().max_command_bytes if is_built_in(call) else 0)
