"""One node of a replicated class, embedded in the user's program."""

import math
import os
import threading
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Self

import anyio
import msgspec

from bftkit.apps.replicated.execution.error_codes import ErrorCode, rejection
from bftkit.apps.replicated.execution.limits import Limits
from bftkit.apps.replicated.execution.results import Result, value_of
from bftkit.apps.replicated.model.calls import TypedCalls
from bftkit.apps.replicated.model.machine import state_machine_of
from bftkit.apps.replicated.model.replicated import Replicated
from bftkit.apps.replicated.node.application import ClassApplication, in_thread
from bftkit.apps.replicated.node.failure_log import FailureLog
from bftkit.apps.replicated.node.sender import Sender
from bftkit.apps.replicated.node.state import FirstState, State
from bftkit.apps.replicated.node.transaction import COMMAND_OVERHEAD_BYTES, Transaction, command_room
from bftkit.chain import Transport, Validator, ValidatorConfig
from bftkit.core.statement import PrivateKey
from bftkit.errors import (
    ApplicationError,
    ConfigurationError,
    NoQuorum,
    NotReady,
    StateDiverged,
    StorageError,
    single_error,
)

TIMER_POLL_S = 0.05, 1.0
"""The shortest and the longest time between two comparisons of the next timer with the clock, in seconds."""

GARBAGE_PAUSE_S = 0.02
"""The time for blocks and queries between two steps that remove deleted rows from the database, in seconds."""


class Node(TypedCalls, anyio.AsyncContextManagerMixin):
    """A validator that runs a replicated class inside ``async with``, and calls it for the program around it.

    If the node fails, the body of ``async with`` is cancelled and the error is raised from it, as for `Validator`. A
    new `Node` on the same data directory continues. Call the methods in the event loop that runs the node.

    All nodes of a chain need the same class, `limits`, and `genesis_arguments` or `initial_state`. Calls need more than
    two thirds of the power, or more than half while one of the genesis's `majority_engines` runs.

    Args:
        config: The genesis and this node's settings. The state is stored in its `data_dir`.
        key: The key of a validator in the genesis. It also signs this node's calls, so it is their `caller()`.
        application: A new instance of the class.
        genesis_arguments: The arguments of the class's `@genesis` method, which makes the first state.
        initial_state: A file that `export` has written. It replaces `@genesis`, and is read before the first block.
        limits: The limits on the sizes of calls, rows and results. They never change.
        transport: Your own connections to the other nodes, as for `Validator`.
        clock: Returns the Unix time in seconds, as for `Validator`.

    Raises:
        ConfigurationError: The class cannot be replicated, or an argument is invalid.
    """

    def __init__(
        self,
        config: ValidatorConfig,
        key: PrivateKey,
        application: Replicated,
        *,
        genesis_arguments: Mapping[str, Any] | None = None,
        initial_state: str | os.PathLike[str] | None = None,
        limits: Limits | None = None,
        transport: Transport | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        _check_arguments(config, key)
        if genesis_arguments and initial_state is not None:
            raise ConfigurationError("initial_state excludes genesis_arguments, because @genesis does not run")
        machine = state_machine_of(application)
        self._program = machine.interface.program
        self._key, self._clock, self._limits = key, clock, _checked_limits(limits, config)
        first = FirstState(self._limits, genesis_arguments, initial_state)
        self._log = FailureLog(key.public_key.hex()[:8])
        self._state = State(machine, config.genesis, first, self._log)
        self._application = ClassApplication(self._state, config, key.public_key, self._limits, self._on_block)
        self.validator: Validator = Validator(
            config, key, self._application, transport=transport, mempool=self._application.mempool, clock=clock
        )
        """The validator, for its status, its blocks, its metrics and hot swaps."""
        self._sender: Sender | None = None
        self._ordered_at = 0
        """The height of the last block with a transaction of this node."""

    def __repr__(self) -> str:
        return f"<Node {self._key.public_key.hex()[:12]} of {self.validator.config.genesis.chain_id}>"

    async def submit(self, command: bytes, *, timeout: float = 10.0) -> bytes:
        """Submit an encoded command, and wait until this node has committed it. `call` encodes and decodes for you.

        Args:
            command: The result of `encode_call`.
            timeout: Maximum time to wait, in seconds.

        Returns:
            The encoded result.

        Raises:
            Rejected: The command has refused the call, or is too long. The state has not changed.
            CommandFailed: The command has raised another exception. The state has not changed.
            OutcomeUnknown: The timeout has expired or the node has stopped. The command may still be executed once.
            NotReady: Likewise, but the command will never be executed.
        """
        self._require_short(command, ErrorCode.COMMAND_TOO_LARGE)
        return value_of(await self._order(command, timeout))

    async def query(self, request: bytes, *, timeout: float = 5.0) -> bytes:
        """Run an encoded query, which sees every command that has returned at any node before this call.

        The node waits at `Validator.barrier`, which needs no block, and then runs the query on its own state.

        Args:
            request: The result of `encode_call`.
            timeout: Maximum time to wait for the other nodes, in seconds.

        Returns:
            The encoded answer.

        Raises:
            Rejected: The query has refused the call, or the request or the answer is too long.
            CommandFailed: The query has raised another exception.
            NotReady: The timeout has expired, or the node is not running.
        """
        self._require_short(request, ErrorCode.QUERY_TOO_LARGE)
        await self._catch_up(timeout)
        return await self._read(request)

    async def _answers(self, request: bytes) -> AsyncGenerator[bytes, None]:
        self._require_short(request, ErrorCode.QUERY_TOO_LARGE)
        await self._catch_up(math.inf)
        while True:
            self._running()  # a node that is stopping can still be read, but announces no further block
            has_block = self._has_block
            yield await self._read(request)
            await has_block.wait()

    async def export(self, path: str | os.PathLike[str], *, stale_ok: bool = False, timeout: float = 5.0) -> None:
        """Write the state to a new file as JSON Lines, from which a new chain can start as its `initial_state`.

        This node executes no block while it writes.

        Args:
            path: The file.
            stale_ok: Whether to write this node's state at once, which also works while the chain is halted. By
                default, the file has every command that has returned at any node before this call.
            timeout: Maximum time to wait for the other nodes, in seconds.

        Raises:
            ConfigurationError: The file exists, or its directory does not.
            StorageError: The file cannot be written.
            NotReady: The timeout has expired, or the node is not running.
        """
        self._running()
        if not stale_ok:
            await self._catch_up(timeout)
        await anyio.to_thread.run_sync(self._state.export, Path(path), limiter=self._readers)

    @contextmanager
    def _empty_blocks(self) -> Iterator[None]:
        """Keep a block due. The class does not see these blocks unless they run its timers."""
        self._application.wants_blocks = True
        self.validator.wake()
        try:
            yield
        finally:
            self._application.wants_blocks = False

    async def _reach(self, time_ms: int) -> None:
        """Wait until the class has seen a block with at least this time, and the timers up to that time have run.

        The nodes must be making `_empty_blocks`, because a leader trusts its clock only once its peers report theirs.
        """
        await self._catch_up(math.inf)
        while (await self.validator.block(self._state.committed.position.height))[0].time_ms < time_ms:
            await self.validator.wait_for_height(self._state.committed.position.height + 1)
        if self._state.committed.header.time_ms < time_ms:
            await self._order(b"", math.inf)  # the class refuses an empty command, but sees its block
        while self._state.committed.is_due(time_ms):
            await self._has_block.wait()

    def _require_short(self, call: bytes, code: ErrorCode) -> None:
        if type(call) is not bytes:
            raise TypeError(f"expected the bytes that `encode_call` returns, not {type(call).__name__}; or use `call`")
        if len(call) > self._limits.max_command_bytes:
            raise rejection(code, len(call), self._limits.max_command_bytes)

    def _running(self) -> Sender:
        if self._sender is None:
            raise NotReady("the node is not running; use it inside `async with`", is_final=True)
        if threading.get_ident() != self._loop_thread:
            raise NotReady(
                "call a node in the event loop that runs it, for example with `anyio.from_thread`", is_final=True
            )
        return self._sender

    async def _catch_up(self, timeout: float) -> None:
        """Wait until this node has committed every block that any node had committed, and at least the first one."""
        self._running()
        with anyio.move_on_after(timeout):
            try:
                await self.validator.barrier()
                return await self.validator.wait_for_height(self.validator.config.genesis.initial_height)
            except NoQuorum:
                raise
            except NotReady:
                raise NotReady("the query has no answer: the node has stopped", is_final=True) from None
        raise NotReady(f"the query has no answer: no quorum has confirmed this node's state within {timeout:g} s")

    async def _order(self, command: bytes, timeout: float) -> Result:
        result = await self._running().order(command, timeout)
        with suppress(NotReady):  # the result is final even if the validator stops now
            await self.validator.wait_for_height(self._ordered_at)  # so that its status and its blocks include the call
        return result

    async def _read(self, request: bytes) -> bytes:
        return await anyio.to_thread.run_sync(self._state.query, request, limiter=self._readers)

    # --- Lifetime ----------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def __asynccontextmanager__(self) -> AsyncIterator[Self]:
        key, state = self._key, self._state
        self._loop_thread, self._has_block = threading.get_ident(), anyio.Event()
        self._readers = anyio.CapacityLimiter(1)
        """Queries take turns, so a block waits for at most one of them."""
        try:
            with single_error():
                async with self.validator, anyio.create_task_group() as tasks:
                    ahead_ms = state.committed.header.time_ms - self._clock() * 1_000
                    if ahead_ms > self.validator.config.clock_drift_ms:
                        self._log.note_future_time(ahead_ms / 1_000)
                    sender = Sender(key, self.validator.config.genesis, lambda: state.committed.numbers[key.public_key])
                    self._sender = sender
                    tasks.start_soon(sender.run, self._application.mempool)
                    tasks.start_soon(self._wake_for_timers)
                    tasks.start_soon(self._collect_garbage)
                    try:
                        yield self
                    finally:
                        self._sender = None
                        sender.close()
                        self._has_block.set()
                    tasks.cancel_scope.cancel()
        except StateDiverged as error:
            error.add_note(
                "All nodes need the same class, limits, and genesis_arguments or initial_state. If they have these, "
                "a command is not deterministic; `bftkit check-app` can find it."
            )
            raise
        except ApplicationError as error:
            # The validator attributes each error of `tip`, `execute` and `commit` to the application.
            if isinstance(cause := error.__cause__, ConfigurationError | StorageError):
                raise cause from cause.__cause__
            raise
        finally:
            with closing(state), anyio.CancelScope(shield=True):  # `asyncio.Task.cancel` can skip the thread
                await in_thread(state.close)

    def _on_block(self, transaction: Transaction | None, results: list[Result]) -> None:
        if self._sender is not None and transaction is not None:
            self._ordered_at = self._state.committed.position.height
            self._sender.on_final(transaction, results)
        self._has_block.set()
        self._has_block = anyio.Event()

    async def _collect_garbage(self) -> None:
        """Free the space of a cleared table, also while the chain is idle."""
        while True:
            while not self._state.has_garbage:
                await self._has_block.wait()
            await in_thread(self._state.collect)
            await anyio.sleep(GARBAGE_PAUSE_S)

    async def _wake_for_timers(self) -> None:
        """Announce work while a timer is due. The wall clock may jump, so no sleep is long.

        Every node does so: the leader then proposes a block, and the others replace a leader that does not.
        """
        shortest, longest = TIMER_POLL_S
        while True:
            has_block, now_ms, due_ms = self._has_block, int(self._clock() * 1_000), self._state.committed.due_ms
            if self._state.committed.is_due(now_ms):
                self.validator.wake()
            with anyio.move_on_after(
                None if due_ms is None else min(max((due_ms - now_ms) / 1_000, shortest), longest)
            ):
                await has_block.wait()


def _check_arguments(config: object, key: object) -> None:
    if not isinstance(config, ValidatorConfig):
        raise ConfigurationError(f"config must be a ValidatorConfig, such as read_config(path), not {config!r:.200}")
    if config.state_sync is not None:
        raise ConfigurationError("a Node does not support state_sync: it replays the blocks that it has missed")
    if not isinstance(public_key := getattr(key, "public_key", None), bytes):
        raise ConfigurationError(f"key must be a SigningKey or another private key, not a {type(key).__name__}")
    if public_key not in config.genesis.validator_set:
        raise ConfigurationError(
            f"the key {public_key.hex()} has no power in the genesis; only a validator runs a Node"
        )


def _checked_limits(limits: Limits | None, config: ValidatorConfig) -> Limits:
    try:
        checked = msgspec.convert(msgspec.to_builtins(limits or Limits()), Limits)  # a constructor checks no bounds
    except (TypeError, msgspec.ValidationError) as error:
        raise ConfigurationError(f"invalid limits: {error}") from None
    if (excess := checked.max_command_bytes + COMMAND_OVERHEAD_BYTES - command_room(config.genesis)) > 0:
        raise ConfigurationError(
            f"a transaction has no room for the longest command: lower max_command_bytes by {excess:,}, or raise "
            "max_payload_bytes in the genesis, of which a transaction may take half, up to 1 MiB"
        )
    return checked
