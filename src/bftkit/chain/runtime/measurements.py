"""Time the blocks and the application's calls from outside the state machine, which has no clock of its own.

The stages are read off the outputs of each turn. There is one timeline for each open height, not for each proposal,
so a faulty leader cannot add any.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from time import monotonic
from typing import Any

import anyio
from msgspec import Struct

from bftkit.chain.durations import Durations
from bftkit.chain.formats.block import Block
from bftkit.chain.formats.messages import Proposal
from bftkit.chain.protocol import events
from bftkit.chain.protocol.machine import Machine

STAGES = ("accept", "order", "execute", "certify", "commit")
"""The stages of a block. Each begins when the one before it has ended, and the first when a proposal arrives."""

CALLS = ("propose", "validate", "execute", "commit", "extend", "validate_extension", "admit", "export", "restore")

DIRECTIONS = ("sent", "received", "unsent")

MAX_CALLS = 16
"""Number of calls that are kept for one height. A faulty leader can cause any number."""

LAG_INTERVAL_S = 0.5
"""Interval at which the delay of the event loop is sampled."""


class Interval(Struct, frozen=True):
    """A stage or a call, with its monotonic times in seconds."""

    name: str
    began: float
    ended: float


class _Call(Struct, frozen=True):
    """A call of the application that has not ended."""

    method: str
    subject: Any
    """The call's first argument."""
    began: float


_NO_CALL = _Call("", None, 0.0)


class Timeline:
    """What has happened at one height, from its first proposal on. So it includes the time that a failed leader costs.

    A block that this node has fetched with its certificate has only the stages `execute` and `commit`.
    """

    def __init__(self, began: float) -> None:
        self.began: float = began
        self.ended: float = began
        self.stages: dict[str, Interval] = {}
        self.calls: deque[Interval] = deque(maxlen=MAX_CALLS)


class Measurements:
    """The durations and counts since a validator's start."""

    def __init__(self, faults: Mapping[str, int]) -> None:
        self.stages: dict[str, Durations] = {name: Durations() for name in STAGES}
        self.calls: dict[str, Durations] = {name: Durations() for name in CALLS}
        self.blocks: Durations = Durations()
        self.flushes: Durations = Durations()
        self.syncs: dict[str, Durations] = {}
        """The store's histograms, once it is open."""
        self.lag: Durations = Durations()
        self.messages: dict[str, int] = dict.fromkeys(DIRECTIONS, 0)
        self.message_bytes: dict[str, int] = dict.fromkeys(DIRECTIONS, 0)
        self.faults: Mapping[str, int] = faults
        self.payload_bytes: int = 0
        self.leader_changes: int = 0
        self.on_block: Callable[[Block, Timeline], None] | None = None
        """Is called when the application has committed a block."""
        self._timelines: dict[int, Timeline] = {}
        """The heights above the last committed one, of which a validator opens at most `depth`."""
        self._leader: bytes | None = None
        self._call = _NO_CALL
        self._proposed: dict[int, Interval] = {}
        """The last call of `propose`, by its height. It belongs to a block only if this node proposes one."""

    def count(self, direction: str, size: int) -> None:
        """Count a message."""
        self.messages[direction] += 1
        self.message_bytes[direction] += size

    def on_turn(self, machine: Machine, outputs: Sequence[events.Output], began: float) -> None:
        """Note the stages that a turn has ended."""
        now = monotonic()
        final = range(0)
        for output in outputs:
            if type(output) is events.Validate:
                self._open(machine, output.block, began)
            elif type(output) is events.Write and type(output.record) is Proposal:
                self._end("accept", self._open(machine, output.record.block, began), now)
            elif type(output) is events.Store:
                final = range(final.start or output.blocks[0].block.height, output.state.height + 1)
        ordering = machine.ordering
        for height, timeline in self._timelines.items():
            awaits_order = len(timeline.stages) == 1 and "accept" in timeline.stages
            if awaits_order and ordering and height <= ordering.ordered[0]:
                self._end("order", timeline, now)
            if height in final:
                self._end("certify", timeline, now)
        leader = ordering.leader if ordering else None
        if leader and leader != self._leader:
            if self._leader is not None:
                self.leader_changes += 1
            self._leader = leader

    def _open(self, machine: Machine, block: Block, turn_began: float) -> Timeline:
        if (timeline := self._timelines.get(block.height)) is None:
            candidate = machine.proposals.candidates.get(block.hash) if machine.proposals else None
            has_waited = candidate is not None and candidate.arrived_at < machine.context.clock.now
            began = candidate.arrived_at / 1_000 if candidate and has_waited else turn_began
            timeline = self._timelines[block.height] = Timeline(began)
        if block.proposer == machine.context.settings.key and (call := self._proposed.pop(block.height, None)):
            timeline.calls.append(call)
        return timeline

    def _end(self, stage: str, timeline: Timeline, now: float) -> None:
        if stage not in timeline.stages:
            timeline.stages[stage] = Interval(stage, timeline.ended, now)
            self.stages[stage].add(now - timeline.ended)
            timeline.ended = now

    def on_call(self, name: str, arguments: tuple[Any, ...]) -> None:
        """Note that a call of the application begins."""
        self._call = _Call(name, arguments[0], monotonic())

    def on_answer(self, *, has_failed: bool) -> None:
        """Note that the call has ended."""
        name = self._call.method
        subject = self._call.subject
        began = self._call.began
        now = monotonic()
        self._call = _NO_CALL  # the argument may be a large block
        self.calls[name].add(now - began)
        if name == "propose":
            self._proposed = {subject.height: Interval(name, began, now)}
        elif name == "restore":
            self._timelines.clear()
        elif isinstance(subject, Block) and not has_failed:
            timeline = self._timelines.get(subject.height)
            if timeline is None:
                timeline = self._timelines[subject.height] = Timeline(began)
            timeline.calls.append(Interval(name, began, now))
            if name in ("execute", "commit"):
                self._end(name, timeline, now)
            if name == "commit":
                self._timelines = {height: each for height, each in self._timelines.items() if height > subject.height}
                self.blocks.add(now - timeline.began)
                self.payload_bytes += len(subject.payload)
                if self.on_block is not None:
                    self.on_block(subject, timeline)

    async def sample_lag(self) -> None:
        """Measure how late the event loop wakes a task, until cancelled."""
        while True:
            due = anyio.current_time() + LAG_INTERVAL_S
            await anyio.sleep_until(due)
            self.lag.add(max(0.0, anyio.current_time() - due))
