"""The one path of a node's input: router, bounded priority channels, workers, and then the state machine.

A message is routed by its sender, so each peer's messages of one priority keep their order. A worker decodes a message
and verifies its signatures (`tasks.py`) ahead of the machine, which judges the message itself and finds them in its
cache. Whatever no worker has done, or is too little for a round trip, is done here. While the channels are empty, a few
short messages of validators have nothing to overtake, and go straight to the machine. Transactions wait with their
sources instead of in a channel, and reach the same workers in batches (`mempool/checker.py`).
"""

from collections import Counter
from collections.abc import Callable, Sequence
from itertools import zip_longest

import msgspec

from bftkit.chain.formats.messages import (
    MAX_MESSAGE_BYTES,
    SMALL_BYTES,
    Blocks,
    Certified,
    EngineMessage,
    Proposal,
    Transactions,
    Vote,
    has_type,
)
from bftkit.chain.formats.shards import Shard
from bftkit.chain.formats.slices import Slice
from bftkit.chain.protocol.events import Halt, Input, Output, Received, Scope, Submitted, Tick, Work, Worked
from bftkit.chain.protocol.handlers.messages import join_slice, would_decode
from bftkit.chain.protocol.machine import Machine
from bftkit.chain.protocol.tasks import MIN_ITEMS
from bftkit.core.routing.channel import BULK, CONTROL, PROPOSALS
from bftkit.core.routing.pipeline import WorkerPipeline
lazy from bftkit.chain.protocol.mempool.checker import Checker

JOB_ITEMS = 64
"""Maximum number of messages in one job, and of the transactions that such a job may wait for in a worker."""

MAX_QUEUED = 256
"""Number of queued messages from validators at which the transport must wait."""

MAX_QUEUED_BYTES = 3 * MAX_MESSAGE_BYTES
"""The size of the queued messages at which the transport must wait."""

MAX_QUEUED_WITHOUT_POWER = 32
"""Number of queued messages from one peer without power at which its further ones are dropped."""

_CAPACITIES = (2_048,) * 4
_SHIPPED_PER_PEER = 4  # a worker verifies what the machine might discard unseen
_SHIPPED_BYTES = 64 << 10  # a longer message costs more to copy than to verify, unless it has many blocks


class _Message(msgspec.Struct, frozen=True, gc=False):
    """A peer's bytes in a channel."""

    priority: int
    event: Received


class Ingress:
    """Gives a machine its inputs, one turn at a time.

    Args:
        machine: The state machine.
        workers: The number of workers, which may be 0.
        remember: Adds a valid signature to the cache of the machine's `verify`.
    """

    def __init__(self, machine: Machine, workers: int, remember: Callable[[bytes, bytes, bytes], None]) -> None:
        context = machine.context
        self.machine: Machine = machine
        self._settings = context.settings
        self._clock = context.clock
        self._timers = context.timers
        self._outputs = context.outputs
        self._meter = context.meter
        self._intake = machine.intake
        self._workers = workers
        self._remember = remember
        self._pipeline: WorkerPipeline[_Message] = WorkerPipeline(max(1, workers), _CAPACITIES, JOB_ITEMS)
        self._checker: Checker | None = None
        if self._intake is not None:
            self._checker = Checker(context, self._intake, workers, machine.has_power, self._scope)
        self._running: dict[int, list[_Message]] = {}
        """The messages that each worker has."""
        self._bytes = 0
        """The size of the queued messages."""
        self._of_validators = 0
        """The number of those from validators."""
        self._of_others: dict[bytes, int] = {}
        """Their number for each other peer."""
        self._batches: set[bytes] = set()
        """The peers whose batch of transactions has been passed on in this turn."""
        self.has_work: bool = False
        """Whether another turn is needed without any further input."""

    @property
    def is_full(self) -> bool:
        """Whether the driver should stop reading from the transport, which slows the peers down."""
        return self._of_validators >= MAX_QUEUED or self._bytes >= MAX_QUEUED_BYTES

    def turn(self, inputs: Sequence[Input | Submitted | Worked], now: int, wall_ms: int) -> list[Output]:
        """Route the inputs, start a job on each idle shard, and return the machine's outputs."""
        self._clock.read(now, wall_ms)
        ready = self._sort(inputs)
        outputs = self._step(ready) if ready else []
        if self._has_room_for_checks():
            self._queue_checks(ready)
        jobs = self._pipeline.dispatch()
        for shard, items in jobs.items():
            self._start(shard, items, ready)
        if self.is_full:
            self._outputs.report("input-full", "the input channels are full, so the peers must wait")
        if not ready and (self._outputs or now >= self._timers.deadline):
            ready.append(Tick())
        if ready and not _has_halted(outputs):
            outputs += self._step(ready)
        self.has_work = self._has_room_for_checks() or bool(jobs and self._pipeline.depth)
        return outputs

    def _sort(self, inputs: Sequence[Input | Submitted | Worked]) -> list[Input]:
        """Queue the inputs that pass a channel, and return those that are ready for the machine."""
        ready: list[Input] = []
        self._batches.clear()
        for event in inputs:
            if isinstance(event, Worked):
                self._on_worked(event, ready)
                self._meter.charge(None)
            elif isinstance(event, Submitted):
                if self._intake is not None:
                    self._intake.submit(event.transaction)
                    self._meter.charge(None)
            elif not isinstance(event, Received) or (len(inputs) < MIN_ITEMS and self._skips_channel(event)):
                ready.append(event)
            else:
                self._route(event, ready)
                self._meter.charge(event.peer)
        return ready

    def _skips_channel(self, event: Received) -> bool:
        if self._bytes or len(event.data) > SMALL_BYTES or has_type(event.data, Slice, Transactions):
            return False
        return event.peer in self.machine.state.validators.indices

    def _step(self, ready: list[Input]) -> list[Output]:
        clock = self._clock
        outputs: list[Output] = []
        self._meter.charge(None)
        for event in ready:
            outputs += self.machine.step(event, clock.now, clock.wall_ms)
            self._meter.charge(event.peer if isinstance(event, Received) else None)
            if _has_halted(outputs):
                break
        ready.clear()
        return outputs

    # --- Into the channels -------------------------------------------------------------------------------------------

    def _route(self, event: Received, ready: list[Input]) -> None:
        if not has_type(event.data, Slice):
            self._route_message(event, ready)
        elif whole := join_slice(self.machine, event):
            self._route_message(whole, ready)

    def _route_message(self, event: Received, ready: list[Input]) -> None:
        peer = event.peer
        if has_type(event.data, Transactions):
            self._route_batch(event, ready)
            return
        has_power = self.machine.has_power(peer)
        if not has_power and self._of_others.get(peer, 0) >= MAX_QUEUED_WITHOUT_POWER:
            self._outputs.drop(peer)
            return
        if not would_decode(self.machine, peer, event.data, len(event.data)):
            return
        if not has_power:
            priority = BULK
        elif has_type(event.data, Proposal, Shard):
            priority = PROPOSALS
        else:
            priority = CONTROL
        message = _Message(priority, event)
        if self._pipeline.submit(peer, priority, message):
            self._count(message, 1)
        else:
            self._outputs.drop(peer)

    def _route_batch(self, event: Received, ready: list[Input]) -> None:
        """Pass a batch on at once. Its transactions wait with their source, so a flood never fills a channel."""
        has_room = self._intake is None or self._intake.inboxes.has_room(event.peer)
        if has_room and event.peer not in self._batches:
            self._batches.add(event.peer)
            ready.append(event)
        else:
            self._outputs.drop(event.peer)

    def _count(self, message: _Message, change: int) -> None:
        event = message.event
        self._bytes += change * len(event.data)
        if message.priority != BULK:
            self._of_validators += change
            return
        count = self._of_others.pop(event.peer, 0) + change
        if count:
            self._of_others[event.peer] = count

    # --- Transactions ------------------------------------------------------------------------------------------------

    def _has_room_for_checks(self) -> bool:
        return self._checker is not None and self._checker.has_work

    def _queue_checks(self, ready: list[Input]) -> None:
        if self._checker is not None:
            self._checker.run()
            self._announce_checks(ready)

    def _announce_checks(self, ready: list[Input]) -> None:
        """Let the machine begin the stateful check, unless that can wait for more transactions."""
        if self._intake is not None and self._intake.inboxes.is_release_due and Tick not in map(type, ready):
            ready.append(Tick())

    # --- Jobs --------------------------------------------------------------------------------------------------------

    def _start(self, shard: int, items: list[_Message], ready: list[Input]) -> None:
        """Give a job to its worker, or finish it here if that is quicker."""
        if self._workers and (self._checker is None or self._checker.backlog(shard) <= JOB_ITEMS):
            shipped = Counter[bytes]()
            tasks: list[Received | bytes | None] = [self._task(item, shipped) for item in items]
            if sum(map(_weight, tasks)) >= MIN_ITEMS:
                self._running[shard] = items
                self._outputs.append(Work(shard, self._scope(), tasks))
                return
        self._finish(items, Worked(shard, []), ready)

    def _scope(self) -> Scope:
        state = self.machine.state
        ordering = self.machine.ordering
        return Scope(
            genesis_hash=self._settings.genesis.hash,
            height=state.height,
            epoch=state.epoch,
            engine=state.engine.name,
            domain=b"" if ordering is None else ordering.domain,
            keys=state.validators.keys,
        )

    def _task(self, item: _Message, shipped: Counter[bytes]) -> Received | None:
        """Return what a worker should get of an item, if anything."""
        event = item.event
        shipped[event.peer] += 1
        if shipped[event.peer] > _SHIPPED_PER_PEER:
            return None
        if has_type(event.data, Blocks):
            return event if self.machine.fetcher.is_asked(event.peer) else None
        is_signed = item.priority != BULK and has_type(event.data, Vote, Certified, Proposal, EngineMessage)
        return event if is_signed and len(event.data) <= _SHIPPED_BYTES else None

    def _on_worked(self, worked: Worked, ready: list[Input]) -> None:
        if worked.shard in self._running:
            self._finish(self._running.pop(worked.shard), worked, ready)
        elif self._checker is not None:
            self._checker.on_worked(worked)
            self._announce_checks(ready)

    def _finish(self, items: list[_Message], worked: Worked, ready: list[Input]) -> None:
        """Pass on the messages of a job, of which a worker has done the first ones."""
        self._pipeline.complete(worked.shard)
        self._meter.charge(None)
        for item, claims, seconds in zip_longest(items, worked.results, worked.seconds):
            peer = item.event.peer
            self._count(item, -1)
            ready.append(item.event)
            if claims:
                for claim in claims:
                    self._remember(*claim)
                self._meter.charge(peer)
            if seconds:
                self._meter.spend(peer, seconds)  # the votes of other peers have waited for the worker


def _has_halted(outputs: list[Output]) -> bool:
    return bool(outputs) and isinstance(outputs[-1], Halt)


def _weight(task: Received | bytes | None) -> int:
    """Return how many signed items a task is worth. A long message alone is worth the round trip."""
    if not task:
        return 0
    is_long = isinstance(task, Received) and len(task.data) > SMALL_BYTES
    return MIN_ITEMS if is_long else 1
