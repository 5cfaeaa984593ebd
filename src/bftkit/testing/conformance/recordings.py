"""Record the inputs of each engine in a run, to replay them to a fresh engine in isolation.

The fresh engine sends messages only to itself. So a test may give it any input that is possible in a group with faulty
members, and check its outputs.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from bftkit.core.checkpoint import INITIAL_CHECKPOINT, Checkpoint
from bftkit.core.engine import ConsensusEngine, EngineContext
from bftkit.core.ids import MemberIndex, canonical
from bftkit.core.inputs import (
    BlockOffered,
    CaughtUp,
    CheckpointStable,
    EngineInput,
    OffersWithdrawn,
    Received,
    SuspectLeader,
    TimerFired,
)
from bftkit.core.log import BlockRef, Commit
from bftkit.core.outputs import Broadcast, CancelTimer, EngineOutput, Persist, Send, SetTimer, ValidateBlock
from bftkit.testing.conformance.case import Trial
from bftkit.testing.engines.adversarial_group import AdversarialGroup
from bftkit.testing.engines.group import EngineGroup, Instance

MAX_OWN_MESSAGES = 200
"""Maximum number of self-addressed messages to deliver after one input, to prevent infinite loops."""


class SentMessage(NamedTuple):
    """A message with its sender."""

    sender: MemberIndex
    message: Any


class Recording:
    """The inputs, messages and records of one run."""

    def __init__(self, trial: Trial, *, thorough: bool = True) -> None:
        self.inputs: dict[int, list[EngineInput]] = {}
        """For each instance, the inputs of its engine up to the first crash."""
        self._seen: set[bytes] = set()
        self.messages: list[SentMessage] = []
        """The distinct messages that instances received, in order of first arrival."""
        self.records: list[Any] = []
        self.stables: dict[int, Checkpoint] = {}
        self.group: AdversarialGroup = trial.play(self._note, thorough=thorough)
        self.inputs = {one.number: self.inputs.get(one.number, []) for one in self.group.instances}

    def _note(self, instance: Instance, event: EngineInput, outputs: list[EngineOutput]) -> None:
        # A sandbox starts without records, so the inputs after a crash would not fit its engine.
        if instance.life == 0:
            self.inputs.setdefault(instance.number, []).append(event)
        match event:
            case Received(_, sender, message) if (key := canonical((sender, message))) not in self._seen:
                self._seen.add(key)
                self.messages.append(SentMessage(sender, message))
            case CheckpointStable(_, checkpoint):
                self.stables[checkpoint.position] = checkpoint
        self.records += [output.record for output in outputs if isinstance(output, Persist)]

    @property
    def entries(self) -> list[Commit]:
        """Return the longest log among the honest members."""
        return max((one.log for one in self.group.instances if one.honest), key=len)

    def sandbox(self, number: int, inputs: int) -> EngineSandbox:
        """Return a fresh engine that has handled the first `inputs` inputs of an instance."""
        box = EngineSandbox(self.group, number, INITIAL_CHECKPOINT, (), self.group.settings.begin_ms)
        for event in self.inputs[number][:inputs]:
            box.step(event)
        # The inputs include its messages to itself.
        box.own_messages.clear()
        return box

    def restarted(self, box: EngineSandbox, records: Sequence[Any]) -> EngineSandbox:
        """Return a new engine for the same member, restored from the given records and the member's log."""
        new, log = EngineSandbox(self.group, box.context.own, box.stable, records, box.now), self.entries
        for position in sorted({box.stable.position, min(box.position, len(log))} - {0}):
            new.step(CaughtUp(box.now, position, log[position - 1].proof))
        return new


class EngineSandbox:
    """An isolated engine that receives its self-addressed messages but cannot reach its peers."""

    def __init__(self, group: EngineGroup, number: int, stable: Checkpoint, records: Sequence[Any], now: int) -> None:
        self._group = group
        self._offered_in: int | None = None
        """The view of the offers that have not been withdrawn."""
        self.context: EngineContext = group.instances[number].context
        self.engine: ConsensusEngine = group.spec.build(self.context, stable, tuple(records))
        self.now: int = now
        self.position: int = stable.position
        """The last position that the engine decided or caught up to."""
        self.stable: Checkpoint = stable
        self.records: list[Any] = list(records)
        """What `build` would receive after a restart."""
        self.timers: dict[str, None] = {}
        """The timers that are running."""
        self.asked: dict[BlockRef, None] = {}
        """The blocks for which the engine has requested validation."""
        self.own_messages: deque[Any] = deque()
        self._note(self.engine.start(self.now))

    def step(self, event: EngineInput) -> list[EngineOutput]:
        """Give the engine exactly one input, and return its outputs."""
        self.now = event.now
        match event:
            case CaughtUp():
                self.position = max(self.position, event.position)
            case CheckpointStable():
                self.stable = event.checkpoint
            case TimerFired():
                self.timers.pop(event.timer, None)
            case BlockOffered():
                self._offered_in = self.engine.view
            case OffersWithdrawn():
                self._offered_in = None
        outputs = self.engine.step(event)
        self._note(outputs)
        if isinstance(event, CheckpointStable):
            self.records = [self.engine.compact()]
        return outputs

    def deliver(self, event: EngineInput) -> list[EngineOutput]:
        """Act as a host: drop an input that the contract excludes now, and withdraw offers when their view ends."""
        outputs = self._withdraw()
        if self._allows(event):
            outputs += self.step(event)
        return outputs + self._withdraw()

    def _allows(self, event: EngineInput) -> bool:
        match event:
            case BlockOffered():
                return self.engine.leader == self.context.own
            case SuspectLeader():
                return self.engine.leader is not None
            case TimerFired():
                return event.timer in self.timers
            case CheckpointStable():
                return self.stable.position < event.checkpoint.position <= self.position
        return True

    def _withdraw(self) -> list[EngineOutput]:
        if self._offered_in is None or (self.engine.view, self.engine.leader) == (self._offered_in, self.context.own):
            return []
        return list(self.step(OffersWithdrawn(self.now)))

    def receive(self, sender: MemberIndex, message: Any) -> list[EngineOutput]:
        """Deliver a message and any resulting self-addressed messages, and return all outputs."""
        return self.deliver(Received(self.now, sender, message)) + self.receive_own()

    def receive_own(self) -> list[EngineOutput]:
        """Deliver self-addressed messages until none remain, and return all outputs."""
        out: list[EngineOutput] = []
        for _ in range(MAX_OWN_MESSAGES):
            if not self.own_messages:
                break
            out += self.deliver(Received(self.now, self.context.own, self.own_messages.popleft()))
        return out

    def _note(self, outputs: Iterable[EngineOutput]) -> None:
        own = self.context.own
        for output in outputs:
            if isinstance(output, Broadcast) or (isinstance(output, Send) and output.to == own):
                self.own_messages.append(self._group.sign(own, output.message))
            elif isinstance(output, Persist):
                self.records.append(output.record)
            elif isinstance(output, Commit):
                self.position = max(self.position, output.position)
            elif isinstance(output, SetTimer):
                self.timers[output.timer] = None
            elif isinstance(output, CancelTimer):
                self.timers.pop(output.timer, None)
            elif isinstance(output, ValidateBlock):
                self.asked[output.block] = None
