"""Properties of replica inputs: checkpoints, catch-up, batches, suspicions and timers may arrive in any order."""

from __future__ import annotations

from bftkit.core.inputs import BatchesAvailable, CaughtUp, CheckpointStable, EngineInput, SuspectLeader, TimerFired
from bftkit.core.log import CommitEntry
from bftkit.core.outputs import Commit, EngineOutput, Persist
from bftkit.testing.conformance.case import Trial, expect, promise
from bftkit.testing.conformance.plans import eventful
from bftkit.testing.conformance.recordings import EngineSandbox, Recording

_SANDBOXES = 16
_INPUTS = 60


class _Replica:
    """A fake replica that feeds an engine random valid inputs and checks the engine's outputs."""

    def __init__(self, trial: Trial, recording: Recording, box: EngineSandbox) -> None:
        self._trial = trial
        self._recording = recording
        self._box = box
        self._log: list[CommitEntry] = recording.entries

    def next_input(self) -> None:
        """Deliver one random input and any resulting self-addressed messages, and check all outputs."""
        random, box = self._trial.random, self._box
        box.now += random.choice([0, 1, 50, 2_000])
        event = random.choice([self._synced, self._stable_at, self._available, self._other])()
        if event is not None:
            position, stable = box.position, box.stable
            outputs = box.step(event)
            self._judge(max(position, event.position) if isinstance(event, CaughtUp) else position, outputs)
            if isinstance(event, CheckpointStable) and event.checkpoint.position > stable:
                self._judge_stable(event, outputs)
        self._judge(box.position, box.receive_own())

    def _synced(self) -> EngineInput | None:
        position = self._trial.random.randint(0, min(len(self._log), self._box.position + 4))
        if position == 0:
            return None
        known = self._log[self._box.position : position]
        refs = tuple(ref for entry in known for ref in entry.refs)
        return CaughtUp(self._box.now, position, refs, self._log[position - 1].proof)

    def _stable_at(self) -> EngineInput | None:
        reached = [one for one in self._recording.stables.values() if one.position <= self._box.position]
        return CheckpointStable(self._box.now, self._trial.random.choice(reached)) if reached else None

    def _available(self) -> EngineInput:
        refs = list(self._recording.refs.values())
        count = self._trial.random.randint(0, min(3, len(refs)))
        decided = self._trial.random.random() < 1 / 2
        return BatchesAvailable(self._box.now, tuple(self._trial.random.sample(refs, count)), decided)

    def _other(self) -> EngineInput:
        random = self._trial.random
        if random.random() < 1 / 3:
            return SuspectLeader(self._box.now, random.randrange(self._trial.members))
        return TimerFired(self._box.now, random.choice([*self._recording.timers, "no such timer"]))

    def _judge(self, position: int, outputs: list[EngineOutput]) -> None:
        for output in outputs:
            if isinstance(output, Commit):
                decided = output.position
                expect(decided == position + 1, f"the engine commits position {decided} after {position}")
                position = decided
        status = self._box.engine.status()
        expect(status.position == position, f"the engine reports position {status.position}, but is at {position}")

    def _judge_stable(self, event: CheckpointStable, outputs: list[EngineOutput]) -> None:
        """Check that a stable checkpoint leads to one record that replaces all earlier ones.

        An engine that knows a later checkpoint already may skip it.
        """
        records = sum(isinstance(one, Persist) and one.replaces_earlier for one in outputs)
        newest = event.checkpoint.position == max(self._recording.stables)
        expect(
            records == 1 or not (records or newest),
            f"a stable checkpoint leads to {records} records that replace all earlier ones",
        )


@promise("any-input", "inputs", eventful)
def any_input(trial: Trial) -> None:
    """Checkpoints, catch-up, batches, suspicions and late timers are accepted in any order."""
    recording = Recording(trial)
    started = [number for number, inputs in recording.inputs.items() if inputs]
    for _ in range(_SANDBOXES):
        number = trial.random.choice(started)
        box = recording.sandbox(number, trial.random.randrange(len(recording.inputs[number])))
        replica = _Replica(trial, recording, box)
        for _ in range(_INPUTS):
            replica.next_input()


PROPERTIES = (any_input,)
