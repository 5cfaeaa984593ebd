"""One node of a replicated class, embedded in the user's program."""

import math
import os
import threading
import time
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Any, Self
from weakref import WeakValueDictionary

import anyio
import msgspec

from bftkit.apps.backlog import REFUSAL_S, Backlog
from bftkit.apps.replicated.execution.context import ACCOUNT_NAME, Caller
from bftkit.apps.replicated.execution.error_codes import ErrorCode, rejection
from bftkit.apps.replicated.execution.lanes import PERIOD_MS, Call
from bftkit.apps.replicated.execution.limits import Limits
from bftkit.apps.replicated.execution.results import Result, value_of
from bftkit.apps.replicated.model.active_schema import Program
from bftkit.apps.replicated.model.governance import BUILT_IN_PROCEDURES
from bftkit.apps.replicated.model.machine import state_machine_of
from bftkit.apps.replicated.model.procedures import Procedure
from bftkit.apps.replicated.model.replicated import Replicated
from bftkit.apps.replicated.node.application import ClassApplication
from bftkit.apps.replicated.node.audit import Note
from bftkit.apps.replicated.node.block_calls import command_limit, not_a_signer
from bftkit.apps.replicated.node.call_meter import CallMeter
from bftkit.apps.replicated.node.events import EventBlock, EventFeed, TypedEvents
from bftkit.apps.replicated.node.failure_log import FailureLog
from bftkit.apps.replicated.node.founding import first_change, parse_skip
from bftkit.apps.replicated.node.readers import Readers
from bftkit.apps.replicated.node.readiness import require_running
from bftkit.apps.replicated.node.sender import Chain, Sender
from bftkit.apps.replicated.node.state import DATABASE_FILE, FirstState, Outcome, Restoring, State
from bftkit.apps.replicated.node.transaction import (
    LanePool,
    Transaction,
    command_room,
    decode_payload,
    longest_transaction,
)
from bftkit.apps.replicated.proofs.proof import Proof
from bftkit.apps.replicated.proofs.prover import Prover
from bftkit.apps.replicated.proofs.requests import ProofRequest, TypedProofs
from bftkit.apps.replicated.state.stream import Trees
from bftkit.chain import Block, Executed, Mempool, ProposalContext, StateSync, Transport, Validator, ValidatorConfig
from bftkit.core.statement import PrivateKey
from bftkit.errors import (
    ApplicationError,
    ClientError,
    ConfigurationError,
    NoQuorum,
    NotAccepted,
    NotReady,
    OutcomeUnknown,
    Rejected,
    StateDamaged,
    StateDiverged,
    StorageError,
    TransactionRejected,
    single_error,
)

KEPT_ANSWER_BYTES = 64 << 10
"""The size up to which a waiting watch keeps its answer for slower watches of the same query."""

TIMER_POLL_S = 0.05, 1.0
"""The shortest and the longest time between two comparisons of the next timer with the clock, in seconds."""

GARBAGE_PAUSE_S = 0.02
"""The time for blocks and queries between two steps that remove deleted rows from the database, in seconds."""

WRITE_DELAY_S = 0.25
"""How long a committed block may wait for others with which to reach the state's database, in seconds."""

RESTORE_POLL_S = 0.05
"""The time after which a reader tries again while the node has no certified state, in seconds."""

CONFIRMATION_S = 2.0
"""How long a node waits for the block with its confirmation of a change, before it sends a current one, in seconds."""

RECONSIDER_S = 1.0
"""The time after which a node looks again whether enough validators run for the pending change, in seconds."""


class _Application(ClassApplication):
    """Proposes and validates in the event loop, where the mempool knows which signatures it has verified."""

    mempool: Mempool[Transaction]
    validator: Validator
    is_disk_low: bool

    def tip(self) -> Executed:  # type: ignore[override]  # a validator takes either
        return self.pruning_tip(is_disk_low=self.is_disk_low)

    def record(self, note: Note) -> None:
        self.validator.record(note.kind, note.text, **note.details)

    async def propose(self, context: ProposalContext, /) -> bytes | None:  # type: ignore[override]  # either is allowed
        return super().propose(context)

    async def validate(self, block: Block, pending: Sequence[Block], /) -> bool:  # type: ignore[override]  # likewise
        try:
            await self.mempool.check(self.signatures_in(block, pending))
        except TransactionRejected:
            return False
        return True


@dataclass
class _Answer:
    """The answer to one query in one state, for all who watch it."""

    lock: anyio.Lock = field(default_factory=partial(anyio.Lock, fast_acquire=True))
    value: bytes | None = None


class Node(TypedProofs, TypedEvents, anyio.AsyncContextManagerMixin):
    """A validator or full node that runs a replicated class inside ``async with``, and calls it for its program.

    If the node fails, the body of ``async with`` is cancelled and the error is raised from it, as for `Validator`. A
    new `Node` on the same data directory continues. Call the methods in the event loop that runs the node.

    All nodes of a chain need the same class, `limits`, and `genesis_arguments` or `initial_state`. Calls need more than
    two thirds of the power, or more than half while one of the genesis's `majority_engines` runs.

    Args:
        config: The genesis and this node's settings. The state is stored in its `data_dir`.
        key: The node's key, with which it votes while it has power.
        application: A new instance of the class.
        call_key: The key that signs this node's calls. By default, `key` does.
        account: The account for which the call key signs. By default, it is the one in the genesis that has this key.
            A node without an account signs for its key alone, so it can call only commands that are `open_to_all`.
        genesis_arguments: The arguments of the class's `@genesis` method, which makes the first state.
        initial_state: A file that `export` has written. It replaces `@genesis`, and is read before the first block.
        limits: The limits in the first state. Governance changes them later.
        skip: The commands, timers and hooks that do not run, each as "HEIGHT/NAME" or "FIRST-LAST/NAME". All nodes need
            the same. Use it only for a block at which every node crashes.
        keep_blocks: How many recent blocks and their events the node keeps at least, or None to keep all. A node that
            prunes also repairs itself from a snapshot when it has fallen behind its peers' pruning.
        is_disk_low: Whether to give up, at the start, the snapshots that need more than `keep_blocks` blocks.
        transport: Your own connections to the other nodes, as for `Validator`.
        clock: Returns the Unix time in seconds, as for `Validator`.

    Attributes:
        call_public_key: The public key that signs this node's calls.
        account: The account for which this node signs calls, or "" if it has none.
        validator: The validator, for its status, its blocks, its metrics and hot swaps.

    Raises:
        ConfigurationError: The class cannot be replicated, or an argument is invalid.
    """

    def __init__(  # noqa: PLR0913 - all but three are optional keywords
        self,
        config: ValidatorConfig,
        key: PrivateKey,
        application: Replicated,
        *,
        call_key: PrivateKey | None = None,
        account: str | None = None,
        genesis_arguments: Mapping[str, Any] | None = None,
        initial_state: str | os.PathLike[str] | None = None,
        limits: Limits | None = None,
        skip: Iterable[str] = (),
        keep_blocks: int | None = 100_000,
        is_disk_low: bool = False,
        transport: Transport | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._key, self._call_key, self._clock = key, key if call_key is None else call_key, clock
        _check_arguments(config, key, self._call_key)
        if keep_blocks is not None:
            if type(keep_blocks) is not int or keep_blocks < 1:
                raise ConfigurationError(f"keep_blocks must be a positive integer or None, not {keep_blocks!r:.80}")
            config = replace(config, state_sync=config.state_sync or StateSync())  # also before its first pruning
        if genesis_arguments and initial_state is not None:
            raise ConfigurationError("initial_state excludes genesis_arguments, because @genesis does not run")
        self.call_public_key: bytes = self._call_key.public_key
        self.account: str = _account_of(config, self._call_key, account)
        self._machine = machine = state_machine_of(application)
        first = FirstState(_checked_limits(limits, config), genesis_arguments, initial_state)
        self._log = FailureLog(key.public_key.hex()[:8])
        self._state = State(machine, config.genesis, first, self._log, parse_skip(skip))
        self._state.holds_commits = True
        self._application = served = _Application(
            self._state, config.genesis, config.data_dir, self.now_ms, keep_blocks
        )
        served.is_disk_low = is_disk_low
        served.mempool = Mempool(served.check, served.admit, split=decode_payload)
        self.validator: Validator = Validator(
            config, key, served, transport=transport, mempool=served.mempool, clock=clock, admits_former=False
        )
        self._meter = CallMeter(self.validator, lambda: self.procedures)
        served.validator = self.validator
        self._lanes = LanePool()
        self._relayed: defaultdict[str, Backlog] = defaultdict(Backlog)
        """The transactions of other keys, by the account whose quota they use."""
        self._sender: Sender | None = None

    def __repr__(self) -> str:
        return f"<Node {self._key.public_key.hex()[:12]} of {self.validator.config.genesis.chain_id}>"

    def now_ms(self) -> int:
        """Read the node's clock.

        Returns:
            The Unix time in milliseconds.
        """
        return int(self._clock() * 1_000)

    @property
    def limits(self) -> Limits:
        """The limits in the committed state of a node that has started."""
        return self._state.committed.charter.limits

    @property
    def program(self) -> Program:
        """The version of the class that runs the committed state of a node that has started."""
        return self._state.committed.program

    @property
    def procedures(self) -> Mapping[str, Procedure]:
        """The commands and queries that can be called in that version, and the built-in ones, by name."""
        return _procedures_of(self.program)

    # --- Commands ----------------------------------------------------------------------------------------------------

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
            NotReady: Likewise, but the command will never be executed. An overloaded node raises it at once.
            TransactionRejected: This node's key may not sign the call.
        """
        self._require_short(command, ErrorCode.COMMAND_TOO_LARGE)
        self._machine.require_published(command, self.program)
        with self._meter.measure("command", command) as measured:
            order = partial(self._running().order, timeout=timeout, on_block=measured.link)
            result = await order(call := self._lanes.new_call(command, self.now_ms(), timeout))
            self._lanes.release(call)
            return value_of(result)

    async def submit_call(self, call: Call, *, timeout: float = 10.0) -> bytes:
        """Sign a call for a name in this node's account, and wait for its result. A repetition gets the first result.

        Args:
            call: The command with its name, lane, number and expiry.
            timeout: Maximum time to wait, in seconds.

        Returns:
            The encoded result.

        Raises:
            Rejected, CommandFailed, TransactionRejected: As for `submit`.
            CallConflict: Another call has used the lane with the same or a higher number.
            CallExpired: The call has expired, and this node has no result for it.
            QuotaExceeded: The name has used up its part of `max_lane_bytes`.
            OutcomeUnknown: The timeout has expired, the node has stopped, or it is overloaded. If this attempt has
                not sent the call, the `__cause__` is `NotAccepted`, but an earlier attempt may have.
            NotReady: The node is not running.
            ValueError: An attribute of the call is invalid, or it expires more than an hour ahead.
        """
        try:  # a constructor checks no bounds, and one bad call must not spoil a transaction
            call = _decode_call(msgspec.msgpack.encode(call))
        except (msgspec.MsgspecError, OverflowError, TypeError, UnicodeError) as error:
            raise ValueError(f"invalid call: {error}") from None
        self._require_short(call.command, ErrorCode.COMMAND_TOO_LARGE)
        if call.expires_ms > self.now_ms() + PERIOD_MS:
            raise ValueError("a call must expire within an hour; compare the clocks of the caller and the node")
        if call.name and not self.account:
            raise TransactionRejected("this node has no account, so it cannot sign for a name")
        sender = self._running()
        try:
            with self._meter.measure("command", call.command) as measured:
                return value_of(await sender.order(call, timeout, measured.link))
        except NotAccepted as error:
            raise OutcomeUnknown("the call has no result yet, and this node could not send it in time", call) from error

    async def submit_transaction(self, data: bytes, *, timeout: float = 10.0) -> list[Result]:
        """Pass on a transaction that another key has signed, and wait until all its calls have results.

        Args:
            data: The signed transaction.
            timeout: Maximum time to wait, in seconds.

        Returns:
            For each call, the encoded result or the failure.

        Raises:
            TransactionRejected: The transaction is invalid, or its key may sign none of the calls now. That is not
                final, and an earlier attempt may have run.
            CallConflict, CallExpired, QuotaExceeded: As for `submit_call`, for all the calls.
            OutcomeUnknown: The timeout has expired, the node has stopped, or only some of the calls are refused.
            NotReady: The node is not running, or is overloaded. This attempt has had no effect.
        """
        self._running()
        if len(data) > longest_transaction(self.validator.config.genesis):
            raise TransactionRejected(f"the transaction has {len(data):,} bytes, which is too long for this chain")
        (transaction,) = await self._application.mempool.check([data])  # it keeps the verdict for the submission
        if len(transaction.calls) > self.limits.max_calls_per_block:
            raise TransactionRejected("the transaction has more calls than max_calls_per_block")
        backlog = self._relayed[self._state.committed.share_of(transaction)]
        arrived_at = anyio.current_time()
        height = self._state.committed.position.height
        try:
            with self._meter.measure("transaction") as measured, backlog.admitted(timeout, len(transaction.calls)):
                results = await self._relay(data, transaction, timeout, measured.link)
        except NotAccepted:
            await anyio.sleep(REFUSAL_S)
            raise
        if self._state.committed.position.height > height:  # a repetition needs no block
            backlog.on_answered(len(results), arrived_at, anyio.current_time())
        return results

    async def _relay(
        self, data: bytes, transaction: Transaction, timeout: float, on_block: Callable[[int], None]
    ) -> list[Result]:
        try:
            with anyio.move_on_after(timeout):
                if not self._has_signer(transaction):
                    with suppress(NoQuorum):
                        await self.validator.barrier()  # this node may lack the block that has added the key
                    if not self._has_signer(transaction):
                        raise TransactionRejected(not_a_signer(transaction))
                return await self._relayer.relay(data, transaction, on_block)
        except NotAccepted:
            raise
        except NotReady as error:
            raise OutcomeUnknown(f"the transaction has no result, but its calls may be executed: {error}") from None
        raise OutcomeUnknown("the transaction has no result yet; its calls may still be executed, at most once")

    def _has_signer(self, transaction: Transaction) -> bool:
        return transaction.account in ("", self._state.committed.share_of(transaction))

    async def _outcomes(self, transaction: Transaction, *, is_relayed: bool = False) -> list[Outcome]:
        def look_up() -> tuple[list[Outcome], int]:
            return self._state.outcomes(transaction, self.now_ms()), self._state.committed.position.height

        outcomes: list[Outcome]
        if results := self._state.last_results.get(transaction):
            outcomes, height = [*results], self._state.committed.position.height
        elif not is_relayed:
            outcomes, height = await _once_restored(partial(_in_thread, look_up))
        else:  # it may need a check, and any caller can repeat a transaction from a block, even one of this node
            reader = "\0" + self._state.committed.share_of(transaction)
            outcomes, height = await _once_restored(partial(self._readers.run, reader, look_up))
        with suppress(NotReady):  # the results are final even if the validator stops now
            await self.validator.wait_for_height(height)  # so that its status and its blocks include the calls
        return outcomes

    # --- Reads -------------------------------------------------------------------------------------------------------

    async def query(self, request: bytes, *, timeout: float = 5.0, stale: bool = False, name: str = "") -> bytes:
        """Run an encoded query, which sees every command that has returned at any node before this call.

        The node waits at `Validator.barrier`, which needs no block, and then runs the query on its own state. All
        queries together get half of the node's time. Blocks pass a long one, which keeps the state on which it has
        begun. It is interrupted after 5 s of CPU time, or after a minute.

        Args:
            request: The result of `encode_call`.
            timeout: Maximum time until the query begins, in seconds. It may then run for longer.
            stale: Whether to skip the barrier, so that the answer may be out of date.
            name: Who asks. Different names take turns, so that the queries of one cannot hold up the others.

        Returns:
            The encoded answer.

        Raises:
            Rejected: The query has refused the call, or the request or the answer is too long.
            CommandFailed: The query has raised another exception.
            NoQuorum: This is a full node that too few validators admit, so it serves only stale reads.
            NotReady: The timeout has expired, the query was interrupted, or the node is not running. A node that is
                overloaded with this name's reads raises it at once.
        """
        self._require_short(request, ErrorCode.QUERY_TOO_LARGE)
        with self._meter.measure("query", request):
            deadline = anyio.current_time() + timeout
            await self._catch_up(timeout, stale=stale)
            return await self._read(request, name, deadline - anyio.current_time())

    async def answers(self, request: bytes, *, stale: bool = False, name: str = "") -> AsyncGenerator[bytes]:
        """Follow an encoded query, with the errors of `query`. The node runs equal queries once for each block.

        Args:
            request: The result of `encode_call`.
            stale: Whether to skip the barrier before the first answer.
            name: Who asks, as for `query`.

        Yields:
            The encoded answer, and then the answer after each block that the class sees. A slow reader skips some.
        """
        self._require_short(request, ErrorCode.QUERY_TOO_LARGE)
        await self._catch_up(math.inf, stale=stale)
        has_changed, answer = self._has_changed, _Answer()
        while True:
            self._running()  # a node that is stopping can still be read, but announces no further block
            async with answer.lock:
                if answer.value is None:
                    answer.value = await _once_restored(partial(self._read, request, name))
            yield answer.value
            if len(answer.value) > KEPT_ANSWER_BYTES:
                del answer
            await has_changed.wait()
            has_changed = self._has_changed
            # An answer for an earlier state could be older than this reader's last one.
            key = request, self._state.committed.trees
            answer = self._answers.get(key) or self._answers.setdefault(key, _Answer())

    async def prove(self, request: ProofRequest, *, timeout: float = 5.0, name: str = "") -> Proof:
        """Prove a row or a result in the committed state, after the barrier. `prove_row` makes the request for you.

        Args:
            request: What to prove. The class cannot restrict that, so any row can be read this way.
            timeout: Maximum time to wait, in seconds.
            name: Who asks, as for `query`. A lane belongs to this name in the node's account, unless the request has
                a `caller`.

        Returns:
            The proof.

        Raises:
            NoQuorum: As for `query`.
            NotReady: The timeout has expired, or the node is overloaded or not running.
        """
        read = partial(self._state.paths, request, Caller(self.account or self._call_key.public_key.hex(), name))
        with anyio.move_on_after(timeout) as limit:
            await self._catch_up(math.inf, stale=request.stale)
            left_s = limit.deadline - anyio.current_time()
            return await self._prover.prove(partial(self._readers.run, name, read, left_s), request.since)
        raise NotReady(f"no proof within {timeout:g} s: no quorum has confirmed this node's state, or the node is busy")

    async def event_blocks(self, after: int | None = None) -> AsyncGenerator[EventBlock]:
        """Follow the committed blocks that have events. No reader misses one, and none delays the node.

        Args:
            after: The height after which to start. By default, it is that of the last block when the iteration begins.

        Yields:
            The encoded events of each block, with its height. All readers share these objects, so do not change them.

        Raises:
            BlockPruned: This node no longer has the next block's events, or has skipped that block.
            NotReady: The node is not running, or has stopped.
        """
        self._running()
        if after is None and self._state.is_restoring:
            await self._catch_up(math.inf, stale=True)
        async with aclosing(
            self._feed.follow(self._state.committed.position.height if after is None else max(after, 0))
        ) as blocks:
            async for block in blocks:
                yield block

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
        await _in_thread(partial(self._state.export, Path(path)))

    @contextmanager
    def _empty_blocks(self) -> Iterator[None]:
        """Keep a block due. The class does not see these blocks unless they run its timers."""
        self._application.wants_blocks = True
        self.validator.wake()
        try:
            yield
        finally:
            self._application.wants_blocks = False

    async def confirm_for(self, next_key: PrivateKey) -> None:
        """Confirm pending changes for the key with which this node will restart, until cancelled.

        A change that gives a new key power waits for that key's confirmation. So a rotation needs no second node.

        Args:
            next_key: The key. It signs only the confirmations.

        Raises:
            NotReady: The node is not running.
        """
        if self._sender is None:
            raise NotReady("the node is not running")
        sender = Sender(self._chain, next_key, "")
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(sender.run, tasks)
            await self._confirm_changes(sender, next_key.public_key)

    async def _reach(self, time_ms: int) -> None:
        """Wait until the class has seen a block with at least this time, and the timers up to that time have run.

        The nodes must be making `_empty_blocks`, because a leader trusts its clock only once its peers report theirs.
        """
        await self._catch_up(math.inf)
        while (await self.validator.block(self._state.committed.position.height))[0].time_ms < time_ms:
            await self.validator.wait_for_height(self._state.committed.position.height + 1)
        if self._state.committed.header.time_ms < time_ms:
            with suppress(Rejected):
                await self.submit(b"", timeout=math.inf)  # the class refuses an empty command, but sees its block
        while self._state.committed.is_due(time_ms):
            await self._has_changed.wait()

    def _require_callable(self, procedure: Procedure) -> None:
        """Accept a method of the active version, or of the newest, to which the chain may have upgraded already."""
        with suppress(Rejected):
            if self._sender is not None:
                return self.program.require_compatible(procedure)
        return self._machine.interface.program.require_compatible(procedure)

    def _require_short(self, call: bytes, code: ErrorCode) -> None:
        if type(call) is not bytes:
            raise TypeError(f"expected the bytes that `encode_call` returns, not {type(call).__name__}; or use `call`")
        self._running()
        if len(call) > (limit := min(command_limit(call, self.limits), self._state.committed.charter.command_room)):
            raise rejection(code, len(call), limit)

    def _running(self) -> Sender:
        if self._sender is None:
            raise NotReady("the node is not running; use it inside `async with`", is_final=True)
        if threading.get_ident() != self._loop_thread:
            raise NotReady(
                "call a node in the event loop that runs it, for example with `anyio.from_thread`", is_final=True
            )
        return self._sender

    async def _catch_up(self, timeout: float, *, stale: bool = False) -> None:
        """Wait until this node has committed every block that any node had committed, and at least the first one."""
        self._running()
        with anyio.move_on_after(timeout):
            try:
                if not stale:
                    await self.validator.barrier()
                while self._state.is_restoring:
                    await anyio.sleep(RESTORE_POLL_S)
                return await self.validator.wait_for_height(self.validator.config.genesis.initial_height)
            except NoQuorum:
                raise
            except NotReady:
                raise NotReady("the query has no answer: the node has stopped", is_final=True) from None
        raise NotReady(f"the query has no answer: no quorum has confirmed this node's state within {timeout:g} s")

    async def _read(self, request: bytes, name: str = "", timeout: float = math.inf) -> bytes:
        try:
            return await self._readers.run(name, partial(self._state.query, request), timeout)
        finally:
            if self._state.has_garbage:  # the nodes that were spared for a long query
                self._announce_duties()

    # --- Lifetime ----------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def __asynccontextmanager__(self) -> AsyncIterator[Self]:
        state, validator, mempool = self._state, self.validator, self._application.mempool
        self._loop_thread, self._readers = threading.get_ident(), Readers(self._machine.rows.lock)
        self._prover = Prover(validator)
        self._has_changed = anyio.Event()
        """Is set and replaced after each committed block that changes the state."""
        self._has_duties = anyio.Event()
        """Likewise, but only if the charter has changed, or there is a timer or garbage."""
        self._answers = WeakValueDictionary[tuple[bytes, Trees], _Answer]()
        """The answers to the watched queries. Each is for the state in its key, or for a later one."""
        self._chain = chain = Chain(
            validator.config.genesis,
            mempool,
            self._outcomes,
            validator.barrier,
            lambda: self.limits.max_calls_per_block,
            state.calls.seconds_per_call.get,
        )
        self._relayer = Sender(replace(chain, outcomes=partial(self._outcomes, is_relayed=True)), self._call_key, "")
        try:
            with single_error():
                async with validator, anyio.create_task_group() as tasks:
                    has_blocks = validator.status().time_ms != validator.config.genesis.time_ms
                    if state.first_state_error is not None and not has_blocks:
                        raise state.first_state_error
                    ahead_ms = state.committed.header.time_ms - self.now_ms()
                    if ahead_ms > validator.config.clock_drift_ms:
                        self._log.note_future_time(ahead_ms / 1_000)
                    self._feed = EventFeed(state.committed.position.height, self._stored_events)
                    self._sender = sender = Sender(chain, self._call_key, self.account)
                    confirmer = Sender(chain, self._key, "")
                    for each in (sender, confirmer):
                        tasks.start_soon(each.run, tasks)
                    tasks.start_soon(self._confirm_changes, confirmer, self._key.public_key)
                    tasks.start_soon(self._readers.supervise)
                    for task in (self._follow_blocks, self._wake_for_timers, self._write_state, self._collect_garbage):
                        tasks.start_soon(task)
                    try:
                        yield self
                    finally:
                        self._sender = None
                        sender.close()
                        self._feed.close()
                        self._has_changed.set()
                    tasks.cancel_scope.cancel()
        except StateDiverged as error:
            error.add_note(
                "All nodes need the same class, limits, and genesis_arguments or initial_state. If they have these, "
                "a command is not deterministic; `bftkit check-app` can find it."
            )
            raise
        except ApplicationError as error:
            # The validator attributes each error of `tip`, `execute` and `commit` to the application.
            cause = error.__cause__
            if isinstance(cause, StateDamaged):  # only the class's database is read in those calls
                cause.path = cause.path or DATABASE_FILE
                cause.cure = f"delete {DATABASE_FILE}* if the node has all blocks, or else {cause.cure}"
            if isinstance(cause, ConfigurationError | StorageError):
                raise cause from cause.__cause__
            raise
        finally:
            with closing(state), anyio.CancelScope(shield=True):  # `asyncio.Task.cancel` can skip the thread
                await _in_thread(state.close)

    async def _follow_blocks(self) -> None:
        """Wake the readers after each block."""
        seen, events = None, self._application.new_events
        while True:
            state = self._state.committed
            self._feed.skip_to(self._state.skipped_to)
            while events:
                self._feed.add(events.popleft())
            if seen is None or state.trees != seen.trees:
                self._has_changed.set()
                self._has_changed = anyio.Event()
            if seen is None or state.charter is not seen.charter or state.due_ms is not None or self._state.has_garbage:
                self._announce_duties()
            # The validator reaches a snapshot's height before the state does, and the block after it is final.
            height = 0 if self._state.is_restoring else state.position.height
            if state is seen or self._state.is_restoring:  # a status is too expensive for every block
                height = max(height, self.validator.status().height)
            seen = state
            await self.validator.wait_for_height(height + 1)

    def _announce_duties(self) -> None:
        self._has_duties.set()
        self._has_duties = anyio.Event()

    async def _stored_events(self, after: int) -> list[EventBlock]:
        return await _once_restored(partial(self._readers.run, "\0events", partial(self._state.events, after)))

    async def _confirm_changes(self, sender: Sender, key: bytes) -> None:
        """Admit the validators of a pending change as peers, and confirm it while the chain could go on after it."""
        lanes = LanePool()
        while True:
            has_duties, charter = self._has_duties, self._state.committed.charter
            following = charter.validators_after(charter.pending) if charter.pending else {}
            self.validator.expect_validators([key for key in following if key not in charter.validators])
            is_asked = key in charter.confirmers()
            if is_asked and (change := charter.pending):
                try:
                    try:
                        status = self.validator.status()
                        running = status.engine
                        options = change.engine_options if change.engine else msgspec.json.decode(running.options)
                        self.validator.check_engine(change.engine or running.name, options, following)
                        require_running(charter, status, self.validator.config.genesis)
                        command = await _in_thread(partial(self._application.confirmation, key))
                    except ConfigurationError as error:
                        self._log.note_trouble(
                            f"change {charter.serial}", f"cannot confirm the pending change: {error}"
                        )
                        command = self._application.withdrawal(key)
                    if command and self._state.committed.charter.serial == charter.serial:  # the one it has checked
                        await sender.order(lanes.new_call(command, self.now_ms(), 0), CONFIRMATION_S)
                except ClientError, TransactionRejected:  # no quorum has ordered it, or the change has ended
                    await anyio.sleep(TIMER_POLL_S[0])
                    continue
            with anyio.move_on_after(RECONSIDER_S if is_asked else None):
                while self._state.committed.charter is charter:
                    await has_duties.wait()
                    has_duties = self._has_duties

    async def _write_state(self) -> None:
        """Write the blocks that the state holds in memory."""
        while True:
            while not self._state.is_unwritten:
                await self._has_changed.wait()
            await anyio.sleep(WRITE_DELAY_S)
            await _in_thread(self._state.write)

    async def _collect_garbage(self) -> None:
        """Free the space of a cleared table, also while the chain is idle."""
        while True:
            while not self._state.has_garbage:
                await self._has_duties.wait()
            await _in_thread(self._state.collect)
            await anyio.sleep(GARBAGE_PAUSE_S)

    async def _wake_for_timers(self) -> None:
        """Announce work while a timer is due. The wall clock may jump, so no sleep is long.

        Every node does so: the leader then proposes a block, and the others replace a leader that does not.
        """
        shortest, longest = TIMER_POLL_S
        while True:
            has_duties, now_ms, due_ms = self._has_duties, self.now_ms(), self._state.committed.due_ms
            if self._state.committed.is_due(now_ms):
                self.validator.wake()
            with anyio.move_on_after(
                None if due_ms is None else min(max((due_ms - now_ms) / 1_000, shortest), longest)
            ):
                await has_duties.wait()


_decode_call = msgspec.msgpack.Decoder(Call).decode


async def _in_thread[T](function: Callable[[], T]) -> T:
    """Call a function in a thread, even if the program around the node occupies all of anyio's default threads."""
    return await anyio.to_thread.run_sync(function, limiter=anyio.CapacityLimiter(1))


async def _once_restored[T](read: Callable[[], Awaitable[T]]) -> T:
    """Read the state, or wait until the node has a certified one again."""
    while True:
        with suppress(Restoring):
            return await read()
        await anyio.sleep(RESTORE_POLL_S)


@cache
def _procedures_of(program: Program) -> Mapping[str, Procedure]:
    return program.offered | {**BUILT_IN_PROCEDURES}


def _check_arguments(config: object, key: object, call_key: object) -> None:
    if not isinstance(config, ValidatorConfig):
        raise ConfigurationError(f"config must be a ValidatorConfig, such as read_config(path), not {config!r:.200}")
    for name, each in {"key": key, "call_key": call_key}.items():
        if not isinstance(getattr(each, "public_key", None), bytes):
            raise ConfigurationError(f"{name} must be a SigningKey or another private key, not a {type(each).__name__}")


def _account_of(config: ValidatorConfig, call_key: PrivateKey, account: object) -> str:
    accounts = first_change(config.genesis).accounts
    if account is None:
        return next((name for name, keys in accounts.items() if call_key.public_key in keys), "")
    if not isinstance(account, str) or not ACCOUNT_NAME.fullmatch(account):
        raise ConfigurationError(f"an account has 1 to 32 lowercase letters, digits or hyphens, not {account!r:.80}")
    return account


def _checked_limits(limits: Limits | None, config: ValidatorConfig) -> Limits:
    try:
        checked = msgspec.convert(msgspec.to_builtins(limits or Limits()), Limits)  # a constructor checks no bounds
    except (TypeError, msgspec.ValidationError) as error:
        raise ConfigurationError(f"invalid limits: {error}") from None
    if (excess := checked.max_command_bytes - command_room(config.genesis)) > 0:
        raise ConfigurationError(
            f"a transaction has no room for the longest command: lower max_command_bytes by {excess:,}, or raise "
            "max_payload_bytes in the genesis, of which a transaction may take half, up to 1 MiB"
        )
    return checked
