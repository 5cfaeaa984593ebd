"""Run the chain's state machine in the user's event loop, with a transport, a store and an application."""

import inspect
import logging
import os
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterable, Mapping
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from dataclasses import replace
from functools import cache, partial
from itertools import islice
from typing import Any, Self

import anyio
import msgspec
from anyio.abc import TaskGroup
lazy from opentelemetry.trace import TracerProvider
lazy from prometheus_client import REGISTRY, CollectorRegistry
lazy from prometheus_client.registry import Collector

from bftkit.chain.application import Application, extension_rules_of
from bftkit.chain.arguments import PEER_SETTINGS, check_arguments, check_clock, check_transport
from bftkit.chain.config.settings import LIVE_SETTINGS, ValidatorConfig
from bftkit.chain.event_loop import Signal, callback_context, finish_in_thread, thread_safe_caller
from bftkit.chain.formats.block import Block, Certificate, EngineChoice, FinalBlock, Header
from bftkit.chain.formats.messages import MAX_BLOCKS
from bftkit.chain.formats.state import ChainState
from bftkit.chain.formats.validator_set import ValidatorSet
from bftkit.chain.key_calls import answer, is_guarded, wait_for_key
from bftkit.chain.monitoring.event_log import Level, ValidatorEvent
from bftkit.chain.monitoring.reporter import LEVELS, Reporter
from bftkit.chain.network.outboxes import Outboxes
from bftkit.chain.network.transport import Transport
from bftkit.chain.protocol import events
from bftkit.chain.protocol.epoch.engines import check_usable, options_of
from bftkit.chain.protocol.events import Examination, ReadFailed, RepairEnded, Sign, Work
from bftkit.chain.protocol.health.status import ValidatorStatus
from bftkit.chain.protocol.health.trouble import Trouble, TroubleCode
from bftkit.chain.protocol.key.abstention import announcement
from bftkit.chain.protocol.key.seat import SESSION_BYTES
from bftkit.chain.protocol.machine import Machine
from bftkit.chain.protocol.settings import Settings
from bftkit.chain.protocol.sync.state_sync import lacks_state
from bftkit.chain.protocol.timers import Clock
from bftkit.chain.protocol.turn import Progress, Turns, assemble
from bftkit.chain.runtime.block_gaps import stored_gaps_ms
from bftkit.chain.runtime.caller import Caller
from bftkit.chain.runtime.cpu_meter import CpuMeter
from bftkit.chain.runtime.driver import Driver, Notice, clocks
from bftkit.chain.runtime.halting import check_halt_height, wait_for_halt
from bftkit.chain.runtime.measurements import Measurements
from bftkit.chain.runtime.work import work
from bftkit.chain.runtime.worker_thread import WorkerThread
from bftkit.chain.runtime.workers import Workers, workers_for
from bftkit.chain.storage.interface import Storage
from bftkit.chain.storage.store import ChainStore, storage_at
from bftkit.chain.storage.watermarks import watermarks_at
from bftkit.core.engine import EngineSpec
from bftkit.core.ids import PUBLIC_KEY_BYTES
from bftkit.core.spelling import plugin_name
from bftkit.core.statement import PrivateKey
from bftkit.errors import BlockDamaged, BlockPruned, ConfigurationError, EngineError, NoQuorum, NotReady, single_error
from bftkit.log_lines import logging_in_background
from bftkit.platform import cores
from bftkit.plugins import load_engine
from bftkit.signatures import SignatureVerifier, SigningKey, check_signature_rules
lazy from bftkit.chain.config.watcher import ConfigWatcher
lazy from bftkit.chain.mempool import Mempool, MempoolLink
lazy from bftkit.chain.monitoring.document import StatusDocument
lazy from bftkit.chain.monitoring.measured_metrics import MeasuredMetrics
lazy from bftkit.chain.monitoring.metrics import ValidatorCollector
lazy from bftkit.chain.monitoring.server import monitor_port
lazy from bftkit.chain.monitoring.traces import BlockTraces
lazy from bftkit.chain.network.tls import TlsTransport
lazy from bftkit.chain.tools.saving import backup_of
lazy from bftkit.chain.tools.staging import require_empty, require_no_state

MAX_DETAILS_BYTES = 4_096
"""Maximum length of the kind and the details of an application's event, as JSON."""


@asynccontextmanager
async def _background() -> AsyncIterator[TaskGroup]:
    """Yield a task group whose tasks are cancelled at the end of the block."""
    async with anyio.create_task_group() as tasks:
        yield tasks
        tasks.cancel_scope.cancel()


class Validator(anyio.AsyncContextManagerMixin):
    """A node of a chain, which runs inside ``async with``.

    A key with voting power proposes and votes. A key without power is a full node, which executes the same blocks,
    and starts to vote when the application gives it power.

    If the validator fails, the body of ``async with`` is cancelled and the error is raised from it: `ApplicationError`
    for an exception or an invalid result of the application, `StateDiverged` for another result than the certified
    one, or `StorageError`. A new `Validator` on the same data continues after the application's tip.
    On any exit, a running `execute`, `commit` or `restore` finishes first. A coroutine is cancelled after ten seconds.

    Args:
        config: The genesis and this node's settings; `read_config` reads them from a file.
        key: This node's Ed25519 key: a `SigningKey`, or a key in an HSM or a signer. Any other than a `SigningKey` is
            called in a thread, about four times for each block. Only one running node may use a key. While it cannot
            sign, the node logs a warning and follows the chain. The default transport connects after one signature.
        application: The node software.
        transport: Your own connections to the other nodes. By default, the validator makes TLS connections itself, from
            `config.listen` and `config.seeds`, and raises the process's soft limit on open files to 8,192.
        mempool: A pool that admits and gossips transactions, unless the application has its own.
        clock: Returns the Unix time in seconds, from which blocks get their times. A test can move it forward.
        admits_former: Whether `former_validator_s` applies. Pass False if the loss of power means an expulsion.

    Attributes:
        traces: The tracer and the spans of recent blocks, after `export_traces`.

    Raises:
        ConfigurationError: An argument lacks a method, or the configured engine or its options are invalid.
    """

    def __init__(
        self,
        config: ValidatorConfig,
        key: PrivateKey,
        application: Application,
        *,
        transport: Transport | None = None,
        mempool: Mempool[Any] | None = None,
        clock: Callable[[], float] = time.time,
        admits_former: bool = True,
    ) -> None:
        check_arguments(config, key, application, transport, mempool)
        check_clock(clock)
        self._clocks = partial(clocks, clock)
        self._reporter = Reporter(config, key.public_key, clock, self._surroundings)
        self._log = self._reporter.log
        self._report = self._reporter.report
        self._verifier = SignatureVerifier()
        self._meter = CpuMeter()
        self._monitor_address: str | None = None
        self._mempool = mempool
        self._measurements = Measurements(self._reporter.faults)
        self._collectors: list[Collector] = []
        self.traces: BlockTraces | None = None
        self._link: MempoolLink | None = None
        self._find_engine: Callable[[str], EngineSpec] = cache(load_engine)
        self._machine: Machine | None = None
        self._check_engine(config)
        self._config = config
        self._key = key
        self._application = application
        self._own_transport = transport
        self._admits_former = admits_former
        self._watcher: ConfigWatcher | None = None
        if config.file:
            self._watcher = ConfigWatcher(config.file, config, self._on_edit, self._log)
        self._tls: TlsTransport | None = None
        self._is_running = self._has_stopped = False
        self._height = -1
        self._started_at = 0
        self._halt_height = config.halt_height
        self._has_committed = Signal()
        self._barriers = 0
        self._fresh = events.Fresh(0, 0)
        self._has_passed = Signal()
        self._unanswered = events.Unanswered(0, "")
        self._ended_repairs = 0
        self._has_ended_repair = Signal()
        self._is_woken = False
        self._expected: tuple[bytes, ...] = ()
        self._announced: tuple[ValidatorSet, tuple[bytes, ...]] | None = None
        self._last_state: ChainState | None = None

    def __repr__(self) -> str:
        return f"<Validator {self.public_key.hex()[:12]} of {self._config.genesis.chain_id}>"

    @property
    def public_key(self) -> bytes:
        """This node's 32-byte public key."""
        return self._key.public_key

    @property
    def config(self) -> ValidatorConfig:
        """The configuration. Assign one with another `engine` or `engine_options` to ask for a hot swap.

        Other `seeds`, `allowed_peers`, `sentries`, `sentry_for`, `former_validator_s` and `halt_height` take effect at
        once.

        Raises:
            ConfigurationError: Another setting differs, the engine cannot run with the current validators, or the halt
                height has passed.
        """
        return self._config

    @config.setter
    def config(self, config: ValidatorConfig) -> None:
        live = {name: getattr(self._config, name) for group in LIVE_SETTINGS for name in group}
        if replace(config, **live) != self._config:
            raise ConfigurationError(f"only {', '.join(live)} can change without a new Validator")
        check_transport(config, self._own_transport)
        self._check_engine(config)
        if self._machine is not None:
            check_halt_height(config.halt_height, self._machine)
        if self._tls is not None:
            self._tls.configure(self._for_transport(config))
        self._config = config
        if self._is_running:
            self._driver.submit(events.Configured(config.engine_choice, config.halt_height))

    def _for_transport(self, config: ValidatorConfig) -> ValidatorConfig:
        return config if self._admits_former else replace(config, former_validator_s=0)

    def _on_edit(self, changes: dict[str, Any]) -> None:
        self.config = replace(self._config, **changes)

    @property
    def address(self) -> str | None:
        """The "host:port" at which peers reach the default transport, or None if it does not listen."""
        return self._tls.address if self._tls else None

    @property
    def peer_addresses(self) -> dict[bytes, str]:
        """The "host:port" that each peer of the default transport advertises. It may be empty, or untrue."""
        return self._tls.addresses() if self._tls else {}

    @property
    def monitor_address(self) -> str | None:
        """The "host:port" at which the setting `monitor` is served, or None. It tells the port if that was 0."""
        return self._monitor_address

    def _check_engine(self, config: ValidatorConfig) -> None:
        if (choice := config.engine_choice) is not None:
            try:
                options_of(self._find_engine(choice.name), choice)
                if self._machine is not None:
                    state = self._machine.state
                    spec = self._find_engine(choice.name)
                    check_usable(
                        spec, choice, state.validators, config.genesis, is_decided=spec.name == state.engine.name
                    )
            except EngineError as error:
                raise ConfigurationError(str(error)) from error

    def check_engine(
        self, engine: str, engine_options: Mapping[str, Any] | None, validators: Mapping[bytes, int]
    ) -> None:
        """Check that this node could run an engine on this chain, before the application returns such a change.

        The outcome depends on this node's plugins, so it must not affect the result of `execute`. Any thread may call
        this method, also before the validator starts.

        Args:
            engine: The name of the engine's plugin.
            engine_options: The options that differ from the engine's defaults, or None.
            validators: The voting power of each public key. The genesis's `excluded` keys do not count.

        Raises:
            ConfigurationError: The engine is not installed, or cannot run with these options and validators.
        """
        genesis = self._config.genesis
        try:
            choice = EngineChoice.of(engine, engine_options)
            powers = ValidatorSet.of(validators).powers
            remaining = ValidatorSet.of(powers | dict.fromkeys(genesis.excluded, 0))
            check_usable(self._find_engine(choice.name), choice, remaining, genesis)
        except Exception as error:  # the arguments may be hostile, and a plugin's own code checks its options
            raise ConfigurationError(str(error)) from error

    def expect_validators(self, keys: Collection[bytes]) -> None:
        """Admit the keys that the application may soon give power, without listing them in `allowed_peers`.

        Their nodes can then catch up, pass `barrier` and submit transactions as full nodes. A transport's
        `set_validators` gets the keys with power 0. Call this method in the event loop, also before the validator
        starts. The keys are not stored, so name them again for a new `Validator`.

        Args:
            keys: The public keys, which replace those of the last call. The default transport admits a key that is no
                longer named for 20 more seconds.

        Raises:
            ConfigurationError: A key is not 32 bytes.
        """
        if any(type(key) is not bytes or len(key) != PUBLIC_KEY_BYTES for key in keys):
            raise ConfigurationError("keys must be a list of 32-byte public keys; convert text with bytes.fromhex")
        self._expected = tuple(sorted(keys))
        if self._is_running and self._machine is not None:
            self._announce(self._machine)

    def wake(self) -> None:
        """Announce that the application has something to propose.

        The leader then calls `propose`, and any other validator watches that the leader proposes. The work must reach
        all validators, and each must be woken. Any thread may call this method. It never blocks, and has no effect
        before the validator starts, because the validator asks anyway then, and after each block.
        """
        if self._is_running and not self._is_woken:
            self._is_woken = True
            with suppress(RuntimeError):  # the event loop has just ended
                self._call_soon(self._on_woken)

    def _on_woken(self) -> None:
        self._is_woken = False
        self._driver.submit(events.Woken())

    async def barrier(self) -> int:
        """Wait until the application has every block that any node had committed before this call.

        A read of the committed state after this call is therefore fresh (linearizable). The call takes one round trip
        to a quorum of the validators, also on a full node, and adds no block. It waits while no quorum answers. A
        full node needs validators with a quorum of the power to list its key in their `allowed_peers`, or to expect it.

        Returns:
            A height that the application has committed, and that no earlier commit on any node exceeds.

        Raises:
            NoQuorum: This is a full node, and it has not been connected to a quorum for two seconds, or for a
                leader timeout if that is longer.
            NotReady: The validator is not running, or stops meanwhile.
        """
        number = self._barriers = self._barriers + 1
        if self._is_running:
            self._driver.submit(events.Barrier(number))
        while self._fresh.number < number:
            if not self._is_running:
                raise NotReady("the validator is not running")
            if self._unanswered.number >= number:
                raise NoQuorum(self._unanswered.reason)
            await self._has_passed.wait()
        await self.wait_for_height(height := self._fresh.height)
        return height

    async def map[T, R](self, function: Callable[[T], R], items: Iterable[T]) -> list[R]:
        """Apply a function to many items on the workers, such as the check of each signature in a block.

        The event loop computes the first millisecond of the work itself, because a round trip costs as much.
        What a worker does not finish, because there is none or it has died or hangs, is computed in the event loop, in
        slices of 20 ms. A plain method of the application calls this with `anyio.from_thread.run`.

        Args:
            function: A function without side effects that takes much less than a second. Workers run it only if they
                can import it, so define it at the top level of a module other than `__main__`. A `partial` of one
                works.
            items: The arguments. They and the results must be picklable.

        Returns:
            The results, in the order of the items.

        Raises:
            NotReady: The validator is not running.
            ConfigurationError: The function is a coroutine function.
            Exception: Whatever the function raises for the first item that fails.
        """
        if not self._is_running:
            raise NotReady("the validator is not running")
        if inspect.iscoroutinefunction(function):
            raise ConfigurationError("workers need a plain function, not a coroutine function")
        return await self._workers.map(function, list(items))

    def status(self) -> ValidatorStatus:
        """Report this node's progress, who has asked for which engine, and how many faults the chain tolerates.

        Returns:
            The current status.

        Raises:
            NotReady: The validator has not started.
        """
        if self._machine is None:
            raise NotReady("the validator has not started; use `async with`")
        return self._reporter.status(self._machine)

    def status_document(self) -> StatusDocument:
        """Report the status in the form that `/status` serves.

        Returns:
            The current status, which `msgspec.json.encode` turns into JSON.

        Raises:
            NotReady: The validator has not started.
        """
        return self._reporter.document(self.status())

    def events(self, after: int = 0) -> AsyncGenerator[ValidatorEvent]:
        """Follow what this validator logs. It keeps 1,024 events, and drops those of the most frequent kind first.

        Args:
            after: The number of the last event that the caller already has.

        Returns:
            An iterator over the kept events and then each new one, which ends when the validator has stopped.
        """
        return self._reporter.follow(after)

    def record(self, kind: str, text: str, /, *, level: Level = "info", **details: object) -> None:
        """Log an event of the application, and add it to `events`. Any thread may call this method.

        The `monitor` port serves events without authentication, so they must not contain secrets.

        Args:
            kind: What has happened, such as "upgrade".
            text: A sentence for people.
            level: "info", "warning" or "error". The metrics count an error as the fault "recorded-error".
            **details: Further JSON values, with at most 4 KiB in all.

        Raises:
            ValueError: The level is unknown, or the details are too long.
            TypeError: A detail has no form in JSON.
        """
        levels = {name: number for number, name in LEVELS.items()}
        encoded = msgspec.json.encode(details)
        if level not in levels or len(kind.encode()) + len(encoded) > MAX_DETAILS_BYTES:
            raise ValueError(f"an event needs a level of {list(levels)}, and at most {MAX_DETAILS_BYTES:,} bytes")
        if level == "error":
            self._reporter.faults["recorded-error"] += 1
        self._log(levels[level], kind, text, details=msgspec.json.decode(encoded))

    def export_metrics(self, registry: CollectorRegistry | None = None) -> None:
        """Add this node's metrics, which are read at each scrape, to a Prometheus registry.

        They take the place of a stopped validator's metrics.

        Args:
            registry: By default, that of `prometheus_client.start_http_server`. Each running validator needs its own.

        Raises:
            ValueError: The registry already has the metrics of a validator that has not stopped.
        """
        measured = MeasuredMetrics(self._measurements, self.public_key, self._config.data_dir, self._collectors)
        chain_id = self._config.genesis.chain_id
        collector = ValidatorCollector(chain_id, self._status_for_any_thread, self._gives_way, measured)
        collector.register(REGISTRY if registry is None else registry, self.public_key)

    def add_metrics(self, *collectors: Collector) -> None:
        """Serve the application's metrics with this node's, at the monitor port and in `export_metrics`.

        Args:
            *collectors: Such as `prometheus_client.Counter(..., registry=None)`. Each name must be new. The samples
                get the label `chain_id`, and are read in the thread of the scrape.
        """
        self._collectors.extend(collectors)

    def export_traces(self, provider: TracerProvider | None = None) -> None:
        """Make an OpenTelemetry span for each block from now on, with its stages and the application's calls.

        Args:
            provider: By default, OpenTelemetry's global one. Its span processor must not block.

        Raises:
            ConfigurationError: The package `opentelemetry-api` is missing.
        """
        self.traces = BlockTraces(provider)
        self._measurements.on_block = self.traces._record  # noqa: SLF001 - it is not for applications

    def _gives_way(self, key: bytes) -> bool:
        """Return whether this validator has stopped, or has a successor although it has never run."""
        return not self._is_running and (self._has_stopped or key == self.public_key)

    def _status_for_any_thread(self) -> ValidatorStatus | None:
        with suppress(TimeoutError):  # the event loop is blocked
            return self._reporter.status_from_thread()
        return None

    async def block(self, height: int) -> tuple[Block, Certificate]:
        """Read a block that the application has committed, or wait until it has.

        Args:
            height: The block's height.

        Returns:
            The block, and this node's certificate for it.

        Raises:
            BlockPruned: The block is older than `status().first_block`.
            NotReady: The validator is not running, or stops before that height.
            BlockDamaged: The stored block is damaged, and no peer has supplied a copy. The call waits for the repair.
        """
        final = (await self._read(height))[0]
        return final.block, final.certificate

    async def blocks(self, first: int) -> AsyncIterator[tuple[Block, Certificate]]:
        """Follow the chain: read the stored blocks, and then each new one. A slow reader does not delay the validator.

        Args:
            first: The height of the first block.

        Yields:
            Each block with its certificate, after the application has committed it.

        Raises:
            BlockPruned: The next block has been pruned.
            NotReady: The validator is not running, or has stopped.
            BlockDamaged: A stored block is damaged, and no peer has supplied a copy.
        """
        while True:
            for final in await self._read(first, MAX_BLOCKS):
                yield final.block, final.certificate
                first += 1

    async def validator_changes(self, first: int = 0) -> AsyncGenerator[tuple[Header, Certificate]]:
        """Read the final headers that change the validators, which `verify_headers` needs. Pruning keeps them.

        A node that has started from a trusted header lacks the changes before that header.

        Args:
            first: The lowest height.

        Yields:
            Each header whose result has `next_validators`, with its certificate, up to the last stored block.

        Raises:
            NotReady: The validator is not running, or has stopped.
            BlockDamaged: A stored header is damaged, and no peer has supplied a copy.
        """

        def read_batch() -> list[tuple[Header, Certificate]]:
            return list(islice(self._store.validator_changes(first), MAX_BLOCKS))

        while self._is_running:
            if not (changes := await self._read_repaired(read_batch)):
                return
            for header, certificate in changes:
                yield header, certificate
                first = header.height + 1
        raise NotReady("the validator is not running")

    def backup(self, *, timeout: float = 60.0) -> AsyncGenerator[bytes]:
        """Read a backup up to the last committed block, for `verify_backup` and `stage_backup`. The node goes on.

        It has the newest snapshot that `export` returns, the certified blocks after it, and the earlier changes of the
        validators. Without a snapshot, it has all blocks. It contains no key, and nothing of the write-ahead log.

        Args:
            timeout: How long to wait for a snapshot, in seconds.

        Returns:
            An iterator over the bytes of the file. It raises `NotReady` if the node has no block, or has pruned and has
            no snapshot, and `BlockPruned` or `StorageError` if the data disappears while it is read.

        Raises:
            NotReady: The validator is not running.
        """

        def ask_for_export() -> None:
            if not self._is_running:
                raise NotReady("the validator has stopped")
            self._driver.submit(events.BackupWanted())

        if not self._is_running or self._machine is None:
            raise NotReady("the validator is not running")
        return backup_of(self._machine, self._store, ask_for_export, timeout)

    async def _read(self, first: int, count: int = 1) -> tuple[FinalBlock, ...]:
        await self.wait_for_height(first)
        if not self._is_running or (machine := self._machine) is None:
            raise NotReady("the validator is not running")
        count = min(count, machine.execution.height - first + 1)
        blocks: tuple[FinalBlock, ...] = ()
        if first >= machine.first_block:
            blocks = await self._read_repaired(partial(self._store.read, first, count))
        if not blocks:
            raise BlockPruned(f"block {first} is not stored; the first block of this node is {machine.first_block}")
        return blocks

    async def _read_repaired[T](self, read: Callable[[], T]) -> T:
        """Read from the store in a thread. After damage, wait for its repair, unless the peers have failed at that."""
        while True:
            ended = self._ended_repairs
            try:
                return await anyio.to_thread.run_sync(read)
            except BlockDamaged as error:
                if self._machine is None or self._machine.repairs.has_failed(error.height):
                    raise
                while self._ended_repairs == ended:
                    if not self._is_running:
                        raise NotReady("the validator has stopped before it has repaired the block") from error
                    await self._has_ended_repair.wait()

    async def wait_for_height(self, height: int) -> None:
        """Wait until the application has committed a block.

        Args:
            height: The block's height.

        Raises:
            NotReady: The validator is not running, or stops before that height.
        """
        while self._machine is None or self._machine.execution.height < height:
            if not self._is_running:
                raise NotReady(f"the validator is not running, and has not committed height {height}")
            await self._has_committed.wait()

    async def wait_for_halt(self) -> int:
        """Wait until this node has reached `config.halt_height`, and its peers have that block. A program then exits.

        The node stays for two leader timeouts after that block, and for up to sixty while a peer lacks it. If the node
        had already stored that block at its start, the call waits for a later halt height, so that a supervisor does
        not restart the program in a loop.

        Returns:
            The halt height.

        Raises:
            NotReady: The validator is not running, or stops before that height.
        """

        async def wait_for_news() -> None:
            if not self._is_running:
                raise NotReady("the validator is not running, and has not reached its halt height")
            await self._has_committed.wait()

        if self._machine is None:
            raise NotReady("the validator has not started; use `async with`")
        return await wait_for_halt(self._machine, self._started_at, wait_for_news)

    # --- Lifetime ----------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def __asynccontextmanager__(self) -> AsyncIterator[Self]:
        if self._machine is not None:
            raise NotReady("a validator can be started only once; create a new one to restart it")
        check_signature_rules()
        self._call_soon = partial(thread_safe_caller(), callback_context().run)
        self._reporter.open()
        config = self._config
        storage = await finish_in_thread(storage_at, config.data_dir)
        disk = WorkerThread()
        opened = ExitStack()
        failure = None
        self._caller = caller = Caller(self._application, partial(self._log, logging.WARNING))

        def open_store() -> None:
            opened.enter_context(logging_in_background())  # its end waits for the handlers, so it runs in a thread
            watermarks = watermarks_at(config.watermark_dir)
            store = ChainStore(
                storage, config.genesis, self.public_key, watermarks=watermarks, on_failure=self._on_read_failed
            )
            self._store = opened.enter_context(closing(store))
            opened.callback(caller.close)

        try:
            # The application's last call outlives the transport, which outlives the turns. An AsyncExitStack cannot
            # replace these statements: with several task groups, it can chain a cancellation to itself and then loop
            # forever.
            with single_error():
                await finish_in_thread(open_store)
                async with self._monitored(), anyio.create_task_group() as threads:
                    with ExitStack() as stopping:
                        for thread in (disk, caller):
                            threads.start_soon(thread.run)
                            stopping.callback(thread.stop)
                        machine = await self._recover(caller)
                        async with self._connected(storage, machine) as self._transport, _background() as tasks:
                            try:
                                self._start(machine, disk, caller, tasks)
                                yield self
                            finally:
                                caller.stop()
        except Exception as error:
            failure = error
            raise
        finally:
            self._stop()  # only now, because the last call may use `map`, `block` or the mempool
            self._reporter.stop(failure)
            try:
                await finish_in_thread(opened.close)
            except anyio.get_cancelled_exc_class():
                if failure is None:  # or `asyncio.Task.cancel` would hide the failure
                    raise

    async def _recover(self, caller: Caller) -> Machine:
        store = self._store
        config = self._config
        if store.loss is not None:
            self._report("lost-log", announcement(store.loss))
        if store.cut_bytes:
            text = f"removed {store.cut_bytes:,} bytes from the end of the log, as is normal after a power failure"
            self._log(logging.WARNING, "torn-log", text)
        if hasattr(self._application, "extend") and extension_rules_of(self._application) is None:
            text = "the application has `extend` but no `validate_extension`, so its votes have no extensions"
            self._log(logging.WARNING, "no-extensions", text)
        for name in config.genesis.majority_engines:
            if name != plugin_name(name):
                text = f"{name} in majority_engines has no effect; write {plugin_name(name)} in a new genesis"
                self._log(logging.WARNING, "unknown-engine", text)
            try:
                self._find_engine(name)
            except EngineError as error:
                self._log(logging.WARNING, "unknown-engine", f"majority_engines names an unknown engine: {error}")
        if self._watcher is not None:
            await self._watcher.check()  # now, or the validator would first ask for an engine that the file has left
        saved = await finish_in_thread(store.saved_download)
        tip: object = None
        if saved.has_backup:
            await require_no_state(caller, self._application, config.genesis, was_tried=saved.is_void)
            tip = store.first_block - 1
        elif not lacks_state(config.state_sync, store.state, saved):
            tip = await caller.ask("tip")
            if await finish_in_thread(store.chunks.needs_replay):
                require_empty(tip, config.genesis)
                await finish_in_thread(store.chunks.clear)
        gaps_ms = await finish_in_thread(stored_gaps_ms, store)
        self._machine = assemble(
            self._settings(),
            store,
            Clock(*self._clocks()),
            tip=tip,
            download=saved,
            sign_here=self._sign_here,
            session=os.urandom(SESSION_BYTES) if is_guarded(self._key) else None,
            meter=self._meter,
        )
        check_halt_height(self._config.halt_height, self._machine)
        self._started_at = self._machine.state.height
        self._machine.health.recall_pace(gaps_ms)
        return self._machine

    def _start(self, machine: Machine, disk: WorkerThread, caller: Caller, tasks: TaskGroup) -> None:
        store = self._store
        config = self._config
        measurements = self._measurements
        self._start_task: Callable[..., object] = lambda *task: tasks.start_soon(self._reporter.noting_failure, *task)
        measurements.syncs = store.syncs
        self._outboxes = Outboxes(self._transport, store, tasks, self._report, measurements.count)
        self._announce(machine)
        self._reporter.start(machine)
        count = workers_for(cores()) if config.workers == "auto" else config.workers
        self._workers = Workers(count, partial(self._report, "worker-failed"))
        self._driver = Driver(
            Turns(machine, store, count, self._verifier.add),
            meter=self._meter,
            store=store,
            disk=disk,
            caller=caller,
            outboxes=self._outboxes,
            read_clocks=self._clocks,
            perform=self._perform,
            after_turn=partial(self._after_turn, machine),
            measurements=measurements,
        )
        if self._mempool is not None and machine.intake is not None:
            self._link = MempoolLink(self._mempool, machine.intake, self._workers, self._driver.submit)
            caller.admit = self._link.admitter()
        self._is_running = True
        self._driver.submit(events.Configured(config.engine_choice, config.halt_height))
        self._start_task(self._driver.next_turn.run)
        if self._tls is not None:
            self._driver.follow(self._tls)
        else:
            self._start_task(self._driver.receive, self._transport)
        self._start_task(self._reporter.watch, machine, self._watcher.check if self._watcher else None)
        self._start_task(self._workers.run)
        self._start_task(measurements.sample_lag)
        if config.monitor is not None:
            self._start_task(self._reporter.read_blocks, machine, store.read)

    def _perform(self, output: Notice) -> None:
        if isinstance(output, Progress):
            self._reporter.on_stored(output)
        elif isinstance(output, events.Report):
            self._report(output.code, output.text, output.peer)
            if output.code == "slow-call" and (stack := self._caller.take_stack()):
                self._reporter.log_stack(f"the application is in:\n{stack}")
        elif isinstance(output, events.Fresh):
            self._fresh = output
            self._has_passed.notify()
        elif isinstance(output, events.Unanswered):
            self._unanswered = output
            self._has_passed.notify()
        elif isinstance(output, events.Work):
            function = partial(work, self._link.intake.check if self._link else len, output.scope)
            self._workers.submit(output.shard, function, output.tasks, partial(self._on_worked, output))
        elif isinstance(output, events.Sign):
            self._start_task(self._sign, output)
        elif isinstance(output, Examination):
            self._start_task(self._examine, output)
        elif isinstance(output, RepairEnded):
            self._on_repair_ended(output)
        elif self._link is not None:
            self._link.on_outcome(output)

    async def _sign(self, request: Sign) -> None:
        self._driver.submit(await wait_for_key(answer, self._key, self._config.genesis.hash, request))

    async def _examine(self, request: Examination) -> None:
        limiter = anyio.CapacityLimiter(1)  # the program may keep all default threads busy with waiting readers
        self._driver.submit(await anyio.to_thread.run_sync(self._store.examine, request, limiter=limiter))

    def _on_read_failed(self, failure: ReadFailed) -> None:
        """Tell the machine, from any thread."""
        if self._is_running:
            with suppress(RuntimeError):  # the event loop has just ended
                self._call_soon(self._driver.submit, failure)

    def _on_repair_ended(self, ended: RepairEnded) -> None:
        if ended.is_rewritten:
            text = f"has verified a copy of block {ended.height}, and has replaced the damaged one"
            self._log(logging.INFO, "repaired-block", text, details={"block": ended.height})
        self._ended_repairs += 1
        self._has_ended_repair.notify()

    def _on_worked(self, job: Work, results: list[tuple[Any, float]]) -> None:
        values = [value for value, _ in results]
        self._driver.submit(events.Worked(job.shard, values, [seconds for _, seconds in results]))

    def _stop(self) -> None:
        self._is_running = False
        self._has_stopped = True
        self._has_committed.notify()
        self._has_passed.notify()
        self._has_ended_repair.notify()
        if self._link is not None:
            self._link.close()

    def _after_turn(self, machine: Machine) -> None:
        if machine.execution.height != self._height or machine.context.halt.highest != self._halt_height:
            self._height = machine.execution.height
            self._halt_height = machine.context.halt.highest
            self._has_committed.notify()
        while self._link is not None and self._link.costs:
            self._outboxes.charge(*self._link.costs.popleft())
        self._announce(machine)

    @asynccontextmanager
    async def _connected(self, storage: Storage, machine: Machine) -> AsyncIterator[Transport]:
        if self._own_transport is not None:
            yield self._own_transport
            return
        config = self._for_transport(self._config)
        self._tls = transport = TlsTransport(self._key, config, storage, self._store.directory, self._report)
        transport.set_validators(machine.state.validators.powers)
        async with transport:
            yield transport

    def _settings(self) -> Settings:
        config = self._config
        if self._own_transport is None:
            expects_peers = any(getattr(config, name) for name in PEER_SETTINGS)
        else:
            expects_peers = bool(self._own_transport.peers())
        return Settings(
            genesis=config.genesis,
            key=self.public_key,
            verify=self._verifier.verify,
            find_engine=self._find_engine,
            timeout_ms=config.leader_timeout_ms,
            drift_ms=config.clock_drift_ms,
            halt_height=config.halt_height,
            mempool=None if self._mempool is None else MempoolLink.rules_of(self._mempool),
            state_sync=config.state_sync,
            can_export=hasattr(self._application, "export"),
            can_restore=hasattr(self._application, "restore"),
            expects_peers=expects_peers,
            extensions=extension_rules_of(self._application),
        )

    def _sign_here(self, data: bytes) -> bytes | None:
        """Sign with a plain key. Any other may block, so the machine asks for its signatures with `Sign`."""
        if type(self._key) is not SigningKey:
            return None
        signature = self._key.sign(data)
        self._verifier.add(self._key.public_key, data, signature)
        return signature

    def _announce(self, machine: Machine) -> None:
        """Tell the transport about new validators."""
        state = machine.state
        before, self._last_state = self._last_state or state, state
        validators = state.validators
        coming = machine.coming_validators
        others = self._expected + (coming.keys if coming else ())
        if self._announced == (validators, others):
            return
        self._announced = (validators, others)
        powers = {**dict.fromkeys(validators.keys + others, 0), **validators.powers}
        if self._tls is not None:
            changed = state if state.height - before.height <= MAX_BLOCKS else before  # a snapshot may skip years
            self._tls.set_validators(powers, age_s=(self._clocks()[1] - changed.time_ms) / 1_000)
        elif set_validators := getattr(self._transport, "set_validators", None):
            set_validators(powers)

    # --- Operators ---------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def _monitored(self) -> AsyncIterator[None]:
        """Serve the setting `monitor`, also while the application starts, which may take long."""
        if self._config.monitor is None:
            yield
            return
        port = monitor_port(self._config.monitor, self._config, self._reporter, self.export_metrics)
        async with port as self._monitor_address:
            yield

    def _surroundings(self) -> list[Trouble]:
        """List the trouble with the disk, the addresses of peers and the configuration file."""
        if not self._is_running:
            return []
        troubles = self._driver.disk_watch.troubles() + (self._tls.troubles() if self._tls else [])
        if self._watcher is not None and (names := self._watcher.pending_restart):
            troubles.append(Trouble(TroubleCode.RESTART_NEEDED, f"a change of {', '.join(names)} needs a restart"))
        if self._watcher is not None and (reason := self._watcher.rejection):
            troubles.append(Trouble(TroubleCode.REJECTED_EDIT, f"the edit of the settings has no effect: {reason}"))
        return troubles
