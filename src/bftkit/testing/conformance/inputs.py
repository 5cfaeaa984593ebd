"""Properties of replica inputs: checkpoints, catch-up, reads and the end of an epoch may arrive in any order."""

from __future__ import annotations

from bftkit.core.inputs import (
    BatchesAvailable,
    CaughtUp,
    CheckpointStable,
    EngineInput,
    EpochEnded,
    MembersAway,
    ReadIndexRequest,
    TimerFired,
    TransferLeadership,
)
from bftkit.core.log import CommitEntry
from bftkit.core.outputs import Broadcast, Commit, EngineOutput, Persist, ReadIndexReady, Send
from bftkit.testing.conformance.adversary import attacks_with_reads
from bftkit.testing.conformance.case import Trial, expect, promise
from bftkit.testing.conformance.plans import calm, eventful
from bftkit.testing.conformance.recordings import EngineSandbox, Recording
from bftkit.testing.engines.group import Instance

_SANDBOXES = 16
_INPUTS = 60
_AFTER_THE_END_MS = 20_000


class _Replica:
    """A fake replica that feeds an engine random valid inputs and checks the engine's outputs."""

    def __init__(self, trial: Trial, recording: Recording, box: EngineSandbox) -> None:
        self._trial = trial
        self._recording = recording
        self._box = box
        self._log: list[CommitEntry] = recording.entries
        self._reads: list[int] = []

    def next_input(self) -> None:
        """Deliver one random input and any resulting self-addressed messages, and check all outputs."""
        random, box = self._trial.random, self._box
        box.now += random.choice([0, 1, 50, 2_000])
        event = random.choice([self._synced, self._stable_at, self._available, self._read, self._other])()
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
        return BatchesAvailable(self._box.now, tuple(self._trial.random.sample(refs, count)))

    def _read(self) -> EngineInput:
        self._reads.append(len(self._reads) + 1)
        return ReadIndexRequest(self._box.now, self._reads[-1])

    def _other(self) -> EngineInput:
        random = self._trial.random
        if self._trial.spec.skips_away_members and random.random() < 1 / 3:
            away, unreachable = (
                random.sample(range(self._trial.members), random.randrange(min(3, self._trial.members + 1)))
                for _ in range(2)
            )
            return MembersAway(self._box.now, tuple(away), tuple(unreachable))
        if random.random() < 1 / 2:
            return TransferLeadership(self._box.now, random.randrange(self._trial.members))
        return TimerFired(self._box.now, random.choice([*self._recording.timers, "no such timer"]))

    def _judge(self, position: int, outputs: list[EngineOutput]) -> None:
        for output in outputs:
            match output:
                case Commit(decided):
                    expect(decided == position + 1, f"the engine commits position {decided} after {position}")
                    position = decided
                case ReadIndexReady(token):
                    expect(token in self._reads, f"the engine answers read {token}, which was not requested")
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
    """Checkpoints, catch-up, batch bodies, reads, leadership transfers and late timers are accepted in any order."""
    recording = Recording(trial)
    started = [number for number, inputs in recording.inputs.items() if inputs]
    for _ in range(_SANDBOXES):
        number = trial.random.choice(started)
        box = recording.sandbox(number, trial.random.randrange(len(recording.inputs[number])))
        replica = _Replica(trial, recording, box)
        for _ in range(_INPUTS):
            replica.next_input()
        box.step(EpochEnded(box.now, box.position))
        for _ in range(_INPUTS // 2):
            replica.next_input()


@promise("sealed", "inputs", calm)
def sealed(trial: Trial) -> None:
    """After the end of an epoch, nothing is proposed or decided.

    End the epoch on all members, submit batches, and check that nothing is proposed or decided.
    """
    group = trial.play()
    end = {one.number: len(one.log) for one in group.instances}
    for instance in group.instances:
        group.step(instance, EpochEnded(group.now, len(instance.log)))
    group.on_step = _nothing_new
    for number in range(4):
        group.submit(f"too late {number}", number % trial.members)
    group.run(_AFTER_THE_END_MS)
    for instance in group.instances:
        expect(len(instance.log) == end[instance.number], f"{instance.name} decides after the end of the epoch")


def _nothing_new(instance: Instance, event: EngineInput, outputs: list[EngineOutput]) -> None:
    for output in outputs:
        if isinstance(output, Send | Broadcast):
            named = tuple(instance.spec.references(output.message))
            expect(not named, f"{instance.name} proposes after the end of the epoch: {output.message}")


@promise("reads", "inputs", search=attacks_with_reads, seeds=2, steps=10_000, deep_steps=80_000)
def reads(trial: Trial) -> None:
    """A read is answered at most once, with a position that covers everything decided before the request."""
    asked: dict[int, tuple[int, int]] = {}

    def note(instance: Instance, event: EngineInput, outputs: list[EngineOutput]) -> None:
        if isinstance(event, ReadIndexRequest):
            assert trial.group is not None
            asked[event.token] = (instance.number, max(map(len, (one.log for one in trial.group.instances))))

    group = trial.play(note)
    answered: dict[int, None] = {}
    for instance, answer in group.reads:
        expect(answer.token not in answered, f"{instance.name} answers read {answer.token} twice")
        answered[answer.token] = None
        # A read may be answered in the step that requests it, before `note` is called: so compare all at the end.
        expect(answer.token in asked, f"{instance.name} answers read {answer.token}, which was not requested")
        reader, decided = asked[answer.token]
        expect(reader == instance.number, f"{instance.name} answers read {answer.token}, which n{reader} requested")
        expect(
            answer.position >= decided,
            f"{instance.name} answers a read with position {answer.position}, but {decided} was decided before",
        )


PROPERTIES = (any_input, sealed, reads)
