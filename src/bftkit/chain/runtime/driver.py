"""Give the state machine its turns (`protocol/turn.py`), and perform its outputs with real I/O.

A turn is a callback of the event loop, not a task, because a task switch costs more than a vote. The application is
still called from a task, even if its method would return at once: cancel scopes, timeouts and locks need one.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from time import monotonic

from bftkit.chain.event_loop import Signal
from bftkit.chain.network.outboxes import Outboxes, foreign_cancellation
from bftkit.chain.network.transport import Transport
from bftkit.chain.protocol import events
from bftkit.chain.protocol.ingress import MAX_QUEUED_BYTES
from bftkit.chain.protocol.turn import Event, Progress, Sync, Turns
from bftkit.chain.runtime.caller import Caller
from bftkit.chain.runtime.cpu_meter import CpuMeter
from bftkit.chain.runtime.disk_watch import DiskWatch
from bftkit.chain.runtime.measurements import Measurements
from bftkit.chain.runtime.scheduled_call import ScheduledCall
from bftkit.chain.runtime.worker_thread import WorkerThread
from bftkit.chain.storage.store import ChainStore
from bftkit.core.ids import PUBLIC_KEY_BYTES
from bftkit.errors import ApplicationError, ConfigurationError
lazy from bftkit.chain.network.connection import Inbox
lazy from bftkit.chain.network.tls import TlsTransport

MAX_TURN_MESSAGES = 256
"""Number of received messages after which the transport must wait for the next turn."""

PEERS_INTERVAL_MS = 20
"""Minimum time between two looks at the transport's peers, in milliseconds."""

Notice = (events.Work | events.Sign | events.Outcome | events.Fresh | events.Unanswered | events.Report | Progress) | (
    events.Examination | events.RepairEnded
)
"""The outputs for workers, the key, submitters, readers, operators and the search for damage."""


def clocks(wall_clock: Callable[[], float]) -> tuple[int, int]:
    """Read the monotonic clock and the wall clock, in milliseconds."""
    return time.monotonic_ns() // 1_000_000, int(wall_clock() * 1_000)


class Driver:
    """Connects a machine to its store, its application and its transport.

    Args:
        turns: The turns of the state machine.
        meter: The machine's meter.
        store: Its store.
        disk: The thread for the store.
        caller: Calls the application.
        outboxes: Sends to the peers.
        read_clocks: Returns the monotonic time and the Unix time, in milliseconds.
        perform: Performs the outputs for workers, the key, submitters, readers and operators.
        after_turn: Is called when a turn's outputs have been performed.
        measurements: Receives the times of the turns, the flushes and the application's calls.
    """

    def __init__(  # noqa: PLR0913 - the driver exists to join these parts
        self,
        turns: Turns,
        *,
        meter: CpuMeter,
        store: ChainStore,
        disk: WorkerThread,
        caller: Caller,
        outboxes: Outboxes,
        read_clocks: Callable[[], tuple[int, int]],
        perform: Callable[[Notice], None],
        after_turn: Callable[[], None],
        measurements: Measurements,
    ) -> None:
        self._turns = turns
        self._settings = turns.machine.context.settings
        self._meter = meter
        self._store = store
        self._disk = disk
        self._caller = caller
        self._outboxes = outboxes
        self._read_clocks = read_clocks
        self._perform = perform
        self._after_turn = after_turn
        self._measurements = measurements
        self.next_turn: ScheduledCall = ScheduledCall(self._turn)
        """Its `run` gives the turns, and raises the error that stops the validator."""
        self.disk_watch: DiskWatch = DiskWatch(self._settings.timeout_ms)
        self._input_bytes = 0
        self._has_room = Signal()
        self._is_flushing = False
        self._failure: BaseException | None = None
        self._alarm = 0
        self._peers_at = 0
        self._inbox: Inbox | None = None
        self._batch: Callable[[], AbstractContextManager[None]] = nullcontext

    # --- Inputs ------------------------------------------------------------------------------------------------------

    def submit(self, event: Event) -> None:
        """Queue an input for the next turn."""
        self._turns.submit(event)
        if not self._is_flushing:
            self.next_turn.schedule()

    def follow(self, transport: TlsTransport) -> None:
        """Take the default transport's messages as they are read, without a task, and let it join a turn's writes."""
        self._inbox = transport.inbox
        self._batch = transport.batch
        transport.inbox.on_read = self._empty_inbox
        self._empty_inbox()

    def _empty_inbox(self) -> None:
        while self._inbox is not None and self._inbox.queue and not self._is_full():
            self._on_message(*self._inbox.take())

    async def receive(self, transport: Transport) -> None:
        """Take messages from any other transport until cancelled."""
        while True:
            with foreign_cancellation():
                peer, data = await transport.receive()
            if type(peer) is not bytes or len(peer) != PUBLIC_KEY_BYTES:
                raise ConfigurationError(f"receive must return the sender's public key as 32 bytes, not {peer!r:.200}")
            self._on_message(peer, bytes(data))
            while self._is_full():
                await self._has_room.wait()

    def _on_message(self, peer: bytes, data: bytes) -> None:
        self.submit(events.Received(peer, data))
        self._input_bytes += len(data)
        self._measurements.count("received", len(data))

    def _is_full(self) -> bool:
        turns = self._turns
        return len(turns.inputs) >= MAX_TURN_MESSAGES or self._input_bytes >= MAX_QUEUED_BYTES or turns.ingress.is_full

    # --- Turns -------------------------------------------------------------------------------------------------------

    def _turn(self) -> None:
        turns = self._turns
        if self._failure is not None:
            raise self._failure
        if self._is_flushing:
            return
        if turns.is_syncing:
            self._perform_all(turns.on_synced())
            self._after_turn()
            if not turns.has_work and self.next_turn.is_delayed:
                return
        now, wall_ms = self._read_clocks()
        self._input_bytes = 0
        if self._inbox is None:
            self._has_room.notify()
        connected = self._look_at_peers(now)
        began = monotonic()
        self._meter.charge(None)
        actions = turns.take(connected, now, wall_ms)
        for peer, seconds in self._meter.take().items():
            if peer != self._settings.key:
                self._outboxes.charge(peer, seconds)
        if turns.produced:
            self._measurements.on_turn(turns.machine, turns.produced, began)
            self._perform_all(actions)
        if not turns.is_syncing:
            self._after_turn()
            if turns.has_work:
                self.next_turn.schedule()
        deadline = turns.machine.deadline
        if deadline < self._alarm or not self.next_turn.is_delayed:
            self._alarm = deadline
            self.next_turn.schedule_after(max(1, deadline - now) / 1_000)
        self._empty_inbox()

    def _look_at_peers(self, now: int) -> events.Connected | None:
        if now < self._peers_at:
            return None
        self._peers_at = now + PEERS_INTERVAL_MS
        outboxes = self._outboxes
        return events.Connected(outboxes.peers(), outboxes.strangers(), outboxes.sentries(), outboxes.is_online())

    # --- Outputs -----------------------------------------------------------------------------------------------------

    def _perform_all(self, actions: Sequence[events.Output | Sync]) -> None:
        if len(actions) == 1:  # as in most turns; there is nothing to join
            self._perform_one(actions[0])
        elif actions:
            with self._batch():
                for action in actions:
                    self._perform_one(action)

    def _perform_one(self, action: events.Output | Sync) -> None:
        if isinstance(action, events.Send):
            self._outboxes.send(action.peers, action.data)
        elif isinstance(action, Sync):
            self._is_flushing = True
            self._disk.submit(partial(self.disk_watch.run, self._store.flush), partial(self._on_flushed, monotonic()))
        elif isinstance(action, events.Call):
            name = str(action.__struct_config__.tag)
            arguments = self._store.arguments_of(action)
            self._measurements.on_call(name, arguments)
            self._caller.call(name, arguments, self._on_answer)
        elif isinstance(action, Notice):
            self._perform(action)
        elif isinstance(action, events.Cancel):
            self._caller.cancel(action.answer)
        elif isinstance(action, events.Serve):
            self._outboxes.serve(action)
        elif isinstance(action, events.Recall):
            self._outboxes.recall(action.prefix)
        elif isinstance(action, events.Load):
            self._disk.submit(partial(self._store.load, action.first), self._resume)
        elif isinstance(action, events.Gather):
            self._disk.submit(partial(self._store.gather, action.manifest), self._resume)
        elif isinstance(action, events.Halt):
            raise action.error

    def _on_flushed(self, began: float, _: None, error: BaseException | None) -> None:
        self._is_flushing = False
        self._measurements.flushes.add(monotonic() - began)
        self._failure = self._failure or error
        self.next_turn.call_now()

    def _on_answer(self, value: object, error: BaseException | None) -> None:
        if isinstance(error, ApplicationError):
            self._resume(events.Answered(None, error), None)
        else:
            self._resume(events.Answered(value), error)
        self._measurements.on_answer(has_failed=error is not None)

    def _resume(self, event: events.Input | None, error: BaseException | None) -> None:
        self._failure = self._failure or error
        if event is not None:
            self._turns.submit(event)
        self.next_turn.schedule()
