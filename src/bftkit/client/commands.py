"""Submit commands, await their outcomes, and resume waiting after a timeout."""

from collections.abc import Callable, Iterable, Sequence
from itertools import count, repeat
from typing import Any, cast

import anyio

from bftkit.app.execution.requests import CommandFailure
from bftkit.client.config import ClientSettings, check_command, check_commands
from bftkit.client.memory import ITEM_BYTES, ClientMemory
from bftkit.client.receipt import CommandId, Receipt
from bftkit.client.repeated import cannot_repeat, require_session_in_backup
from bftkit.client.replies import value_of
from bftkit.client.reply_quorum import DISPUTED, is_disputed
from bftkit.client.retry_policy import refusal_error
from bftkit.client.session import ClientSession, CommandRun, NoAnswer, NotAccepted, RunExecuted, RunRefused, Split
from bftkit.client.session_pool import SessionPool
from bftkit.errors import Activity, ClientError, NotReady, OutcomeUnknown, Rejected
from bftkit.host.clock import SystemClock
from bftkit.protocol.wire.trace_note import TraceContext

TICK_S = 0.02
"""Seconds between checks for deadlines and retransmissions while requests are pending."""

TRACES_IN_RUN = 100
"""Maximum number of trace contexts per envelope.

A member accepts no more than this per client per second.
"""


class ClientCommands:
    """The asynchronous interface through which tasks submit commands to a client's sessions."""

    def __init__(
        self,
        sessions: SessionPool,
        settings: ClientSettings,
        memory: ClientMemory,
        on_submitted: Callable[[], None],
        slow_code: Callable[[], Activity | None] = lambda: None,
    ) -> None:
        """Create the command interface for a session pool.

        The `on_submitted` callback must schedule a call to `SessionPool.flush`. `slow_code` returns any slow
        application code that explains a timeout.
        """
        self._sessions = sessions
        self._settings = settings
        self._memory = memory
        self._slow_code = slow_code
        self._clock = SystemClock()
        self._on_submitted = on_submitted
        self._closed = ""
        """Why the client was closed, or an empty string if it has not been closed."""

    async def submit(self, command: bytes, timeout: float, trace: TraceContext | None = None) -> Receipt:
        """Submit a command and wait for its result (see `Client.submit`)."""
        check_command(command, self._sessions.limits)
        deadline = self._deadline(timeout)
        run, offset = self._session_for(len(command) + ITEM_BYTES).submit_one(command)
        if trace is not None:
            _add_trace(run, trace)
        self._on_submitted()
        return await self._receipt(run, offset, deadline)

    async def submit_many(
        self, commands: Sequence[bytes], timeout: float, trace: TraceContext | None = None
    ) -> list[Receipt]:
        """Submit commands and wait for all results (see `Client.submit_many`)."""
        if not isinstance(commands, list | tuple):
            raise Rejected(f"commands must be a list of bytes, not {type(commands).__name__}")
        if not commands:
            raise Rejected("cannot submit an empty list of commands")
        check_commands(commands, self._sessions.limits)
        deadline = self._deadline(timeout)
        places = self._session_for(sum(map(len, commands)) + ITEM_BYTES * len(commands)).submit(commands)
        if trace is not None:
            for run, _, _ in places:
                _add_trace(run, trace)
        self._on_submitted()
        receipts: list[Receipt] = []
        failures: dict[int, ClientError] = {}
        for run, offset, number in places:
            outcome = await self._outcome(run, deadline)
            if isinstance(outcome, RunExecuted):
                results = outcome.results[offset : offset + number]
                if CommandFailure not in map(type, results):
                    ids = zip(repeat(run.signed_in or run.session.id), count(run.first + offset))
                    receipts += map(Receipt, repeat(outcome.height), cast(Any, results), repeat(None), ids)
                    continue
            for place in range(offset, offset + number):
                try:
                    receipts.append(await self._receipt(run, place, deadline))
                except ClientError as error:
                    failures[len(receipts) + len(failures)] = error
        if failures:
            first = next(iter(failures.values()))
            first.failures = failures
            raise first
        return receipts

    async def resubmit(self, command_id: CommandId, timeout: float) -> Receipt:
        """Resume waiting for a command that timed out (see `Client.resubmit`)."""
        known = self._memory.find(command_id)
        if known is None:
            await anyio.sleep(TICK_S)  # A caller that retries in a loop must not block the event loop.
            raise OutcomeUnknown(
                command_id, "unknown command id: this client has no record of the command", is_final=True
            )
        receipt = await self._receipt(*known, self._deadline(timeout))
        self._memory.forget(command_id)
        return receipt

    async def repeat(
        self, command_id: CommandId, command: bytes, timeout: float, trace: TraceContext | None = None
    ) -> Receipt:
        """Submit a command under the id that it had before a restore (see `RepeatedCommand.submit`)."""
        check_command(command, self._sessions.limits)
        require_session_in_backup(self._settings.genesis, command_id)
        if not self._sessions:  # only opening a session resumes the earlier sessions of this key
            raise cannot_repeat(command_id, "this client was opened with sessions=0")
        if (run := self._sessions.repetition_of(command_id)) is None:
            self._memory.take(len(command) + ITEM_BYTES)
            run = self._sessions.repeat(command_id, command, self._clock.now_ms())
        if trace is not None:
            _add_trace(run, trace)
        self._on_submitted()
        return await self._receipt(run, 0, self._deadline(timeout))

    def _session_for(self, size: int) -> ClientSession:
        """Reserve memory for commands, and return the session that sends them."""
        session = self._sessions.next_session(self._clock.now_ms(), size)
        self._memory.take(size)
        return session

    # -- waiting ----------------------------------------------------------------------------------

    def _deadline(self, timeout: float) -> float:
        return self._clock.now_ms() + max(1, timeout * 1000)

    async def _outcome(self, run: CommandRun, deadline: float) -> Any:
        """Wait for the outcome of a command run, or return None once the deadline passes."""
        while run.outcome is None:
            if self._closed or self._clock.now_ms() >= deadline:
                return None
            if run.waiter is None:
                run.waiter = anyio.Event()
                run.wake_at = deadline
            elif deadline < run.wake_at:
                run.wake_at = deadline
            await run.waiter.wait()
        return run.outcome

    async def _receipt(self, run: CommandRun, offset: int, deadline: float) -> Receipt:
        """Wait for the outcome of one command and return its receipt.

        See `Client.submit` for the errors.
        """
        outcome = await self._outcome(run, deadline)
        while isinstance(outcome, Split):
            run, offset = outcome.locate(offset)
            outcome = await self._outcome(run, deadline)
        match outcome:
            case RunExecuted():
                return Receipt(outcome.height, value_of(outcome.results[offset]), None, run.command_id(offset))
            case RunRefused():
                raise outcome.reason.error()
            case NotAccepted():
                raise refusal_error(outcome.reason, outcome.retry_after_ms)
            case NoAnswer():
                raise OutcomeUnknown(run.command_id(offset), outcome.reason, is_final=True)
        # A run without data was never signed, so no replica can have it.
        if self._closed and not run.data:
            raise NotReady(f"command not sent: {self._closed}")
        refusal = run.session.refusal if run.refusals else None
        reason = f"no answer in time: {refusal.text}" if refusal else self._closed or "no answer in time"
        slow = None
        if is_disputed(run.replies, run.session.quorum):
            reason = DISPUTED
        elif slow := self._slow_code():
            reason = f"no answer in time: {slow.text}"
        raise OutcomeUnknown(self._memory.keep(run, offset), reason, activity=slow)

    # -- what the client's runtime calls -----------------------------------------------------------

    def finish(self, runs: Iterable[CommandRun]) -> None:
        """Release the memory of finished command runs and wake the tasks waiting for them."""
        for run in runs:
            # The parts of a split run hold the same commands, and finish by themselves.
            if not isinstance(run.outcome, Split):
                self._memory.release(run.size + ITEM_BYTES * len(run.commands))
            if run.timed_out:
                self._memory.keep_outcomes(run)
            _wake(run)

    def wake_overdue(self) -> None:
        """Wake the tasks whose deadline has passed."""
        now = self._clock.now_ms()
        for run in self._sessions.unfinished():
            if run.waiter is not None and run.wake_at <= now:
                _wake(run)

    def close(self, reason: str) -> None:
        """Fail all pending calls with the given reason."""
        self._closed = reason
        for run in self._sessions.unfinished():
            _wake(run)


def _add_trace(run: CommandRun, trace: TraceContext) -> None:
    if len(run.traces) < TRACES_IN_RUN:
        run.traces += (trace,)


def _wake(run: CommandRun) -> None:
    """Wake all tasks that are waiting for a command run, so that they recheck its outcome and their deadlines."""
    waiter, run.waiter = run.waiter, None
    if waiter is not None:
        waiter.set()
