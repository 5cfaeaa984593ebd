"""Record the inputs of each engine in a run, to replay them to a fresh engine in isolation.

The fresh engine sends messages only to itself. So a test may give it any input that is possible in a group with faulty
members, and check its outputs.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Any, NamedTuple

from bftkit.core.batch import BatchRef
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import ConsensusEngine, EngineContext
from bftkit.core.ids import ReplicaIndex, canonical
from bftkit.core.inputs import BatchesAvailable, CaughtUp, CheckpointStable, EngineInput, Received
from bftkit.core.log import CommitEntry
from bftkit.core.outputs import Broadcast, Commit, EngineOutput, Persist, Send, SetTimer
from bftkit.testing.conformance.case import Trial
from bftkit.testing.engines.adversarial_group import AdversarialGroup
from bftkit.testing.engines.group import START, EngineGroup, Instance
from bftkit.testing.engines.instance import caught_up

MAX_OWN_MESSAGES = 200
"""Maximum number of self-addressed messages to deliver after one input, to prevent infinite loops."""


class SentMessage(NamedTuple):
    """A message with its sender."""

    sender: ReplicaIndex
    message: Any


def restored_records(durable: list[Persist]) -> tuple[Any, ...]:
    """Return the records that `build` receives after a restart: those from the last compaction onwards."""
    first = max((place for place, output in enumerate(durable) if output.replaces_earlier), default=0)
    return tuple(output.record for output in durable[first:])


class Recording:
    """The inputs, messages and records of one run."""

    def __init__(self, trial: Trial, *, thorough: bool = True) -> None:
        self.inputs: dict[int, list[EngineInput]] = {}
        """For each instance, the inputs of its engine up to the first crash."""
        self._seen: set[bytes] = set()
        self.messages: list[SentMessage] = []
        """The distinct messages that instances received, in order of first arrival."""
        self.records: list[Any] = []
        self.refs: dict[bytes, BatchRef] = {}
        self.stables: dict[int, CheckpointCertificate] = {}
        self.timers: dict[str, None] = {}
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
            case BatchesAvailable(_, refs) | CaughtUp(_, _, refs, _):
                self.refs.update((ref.digest, ref) for ref in refs)
            case CheckpointStable(_, checkpoint):
                self.stables[checkpoint.position] = checkpoint
        for output in outputs:
            match output:
                case Persist(record):
                    self.records.append(record)
                case SetTimer(timer):
                    self.timers[timer] = None

    @property
    def entries(self) -> list[CommitEntry]:
        """Return the longest log among the honest members."""
        return max((one.log for one in self.group.instances if one.honest), key=len)

    def sandbox(self, number: int, inputs: int) -> EngineSandbox:
        """Return a fresh engine that has handled the first `inputs` inputs of an instance."""
        box = EngineSandbox(self.group, number, START, (), self.group.settings.begin_ms)
        for event in self.inputs[number][:inputs]:
            box.step(event)
        # The inputs include its messages to itself.
        box.own_messages.clear()
        return box

    def restarted(self, box: EngineSandbox, durable: list[Persist]) -> EngineSandbox:
        """Return a new engine for the same member, restored from the given records and the member's log."""
        records = restored_records(durable)
        new = EngineSandbox(self.group, box.context.own, self.stables.get(box.stable, START), records, box.now)
        if entries := self.entries[box.stable : box.position]:
            new.step(caught_up(box.now, box.position, entries))
        return new


class EngineSandbox:
    """An isolated engine that receives its self-addressed messages but cannot reach its peers."""

    def __init__(
        self, group: EngineGroup, number: int, stable: CheckpointCertificate, records: tuple[Any, ...], now: int
    ) -> None:
        instance = group.instances[number]
        self._group = group
        self.context: EngineContext = instance.context
        self.engine: ConsensusEngine[Any] = group.spec.build(instance.context, group.genesis, stable, records)
        self.now: int = now
        self.position: int = stable.position
        """The last position that the engine decided or caught up to."""
        self.stable: int = stable.position
        """Position of the highest stable checkpoint that the engine knows."""
        self.written: list[Persist] = []
        self.own_messages: deque[Any] = deque()
        self._note(self.engine.start(self.now))

    def step(self, event: EngineInput) -> list[EngineOutput]:
        """Give the engine one input, and return its outputs."""
        self.now = event.now
        outputs: list[EngineOutput] = self.engine.step(event)
        if isinstance(event, CaughtUp):
            self.position = max(self.position, event.position)
        elif isinstance(event, CheckpointStable):
            self.stable = max(self.stable, event.checkpoint.position)
        self._note(outputs)
        return outputs

    def receive(self, sender: ReplicaIndex, message: Any) -> list[EngineOutput]:
        """Deliver a message and any resulting self-addressed messages, and return all outputs."""
        return self.step(Received(self.now, sender, message)) + self.receive_own()

    def receive_own(self) -> list[EngineOutput]:
        """Deliver self-addressed messages until none remain, and return all outputs."""
        out: list[EngineOutput] = []
        for _ in range(MAX_OWN_MESSAGES):
            if not self.own_messages:
                break
            out += self.step(Received(self.now, self.context.own, self.own_messages.popleft()))
        return out

    def _note(self, outputs: Iterable[EngineOutput]) -> None:
        own = self.context.own
        for output in outputs:
            if isinstance(output, Broadcast) or (isinstance(output, Send) and output.to == own):
                self.own_messages.append(self._group.sign(own, output.message))
            elif isinstance(output, Persist):
                self.written.append(output)
            elif isinstance(output, Commit):
                self.position = max(self.position, output.position)
