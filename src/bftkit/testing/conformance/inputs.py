"""The host's inputs may come at any moment that the contract allows."""

from bftkit.core.inputs import (
    BlockOffered,
    BlockValidated,
    CaughtUp,
    CheckpointStable,
    EngineInput,
    OffersWithdrawn,
    SuspectLeader,
    TimerFired,
)
from bftkit.core.log import Commit
from bftkit.core.outputs import EngineOutput
from bftkit.testing.conformance.case import Trial, expect, promise
from bftkit.testing.conformance.plans import eventful
from bftkit.testing.conformance.recordings import EngineSandbox, Recording

_SANDBOXES = 16
_INPUTS = 60


def _random_input(trial: Trial, recording: Recording, box: EngineSandbox, number: int) -> EngineInput | None:
    """Return an input of a random kind, or None if there is none of that kind."""
    random, now, log = trial.random, box.now, recording.entries
    later = [each for each in recording.stables.values() if box.stable.position < each.position <= box.position]
    known = log[box.stable.position : box.position + 4]
    kinds: list[list[EngineInput]] = [
        [CaughtUp(now, entry.position, entry.proof) for entry in known],
        [CheckpointStable(now, checkpoint) for checkpoint in later],
        [BlockOffered(now, recording.group.block(f"offer {number}")), OffersWithdrawn(now)],
        [BlockValidated(now, block) for block in box.asked],
        [SuspectLeader(now), *(TimerFired(now, timer) for timer in box.timers)],
    ]
    events = random.choice(kinds)
    return random.choice(events) if events else None


def _expect_in_order(position: int, outputs: list[EngineOutput]) -> None:
    for output in outputs:
        if isinstance(output, Commit):
            expect(output.position == position + 1, f"the engine commits position {output.position} after {position}")
            position = output.position


@promise("any-input", "inputs", eventful)
def any_input(trial: Trial) -> None:
    """Checkpoints, catch-up, offers, validations, suspicions and timers are accepted in any order."""
    recording = Recording(trial)
    started = [number for number, inputs in recording.inputs.items() if inputs]
    for _ in range(_SANDBOXES):
        member = trial.random.choice(started)
        box = recording.sandbox(member, trial.random.randrange(len(recording.inputs[member])))
        for number in range(_INPUTS):
            box.now += trial.random.choice([0, 1, 50, 2_000])
            if (event := _random_input(trial, recording, box, number)) is not None:
                position = max(box.position, event.position if isinstance(event, CaughtUp) else 0)
                _expect_in_order(position, box.deliver(event) + box.receive_own())


PROPERTIES = (any_input,)
