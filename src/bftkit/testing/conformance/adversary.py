"""Properties that the adversarial scheduler tests: agreement under attack, and recovery once the attack ends."""

from collections.abc import Iterator
from random import Random

from bftkit.core.quorum import FaultModel
from bftkit.testing.conformance.case import Trial, promise
from bftkit.testing.engines.traits import observe_traits
from bftkit.testing.faults.adversary import Action, EngineTraits, Strategy

SCHEDULES = 40
"""Number of schedules in one test case."""

_FAULTS = tuple(action for action in Action if action not in (Action.FORGE, Action.FORGET, Action.READ))


def attacks(trial: Trial, actions: tuple[Action, ...] = _FAULTS, count: int = SCHEDULES) -> Iterator[list[str]]:
    """Yield scenarios in which the adversary attacks the first few views, and then the network heals."""
    traits = observe_traits(trial.spec, trial.members)
    for number in range(count):
        random = Random(f"{trial.property.name}/{trial.members}/{trial.seed}/{number}")
        yield _attack(trial, traits, actions, random)


def _attack(trial: Trial, traits: EngineTraits, actions: tuple[Action, ...], random: Random) -> list[str]:
    members = trial.members
    faults = trial.quorum.faults if trial.spec.fault_model is FaultModel.BYZANTINE else 0
    behaviour = random.choice(("none", "twins", "echo", "echo")) if faults else "none"
    twins = faults if behaviour == "twins" else 0
    byzantine = {"none": [], "twins": list(range(faults)), "echo": random.sample(range(members), faults)}[behaviour]
    views = range(traits.first_view + random.randint(3, 8))
    # Byzantine members lead more than their share of the views, as they can in a larger group.
    leaders = ",".join(str(random.choice([*range(members), *byzantine, *byzantine])) for _ in views)
    cluster = f"cluster {members} interval={random.choice((2, 4, 16))} seed={random.randrange(1_000)}"
    lines = [cluster + (f" twins={twins}" if twins else "") + (f" first_leaders={leaders}" if faults else "")]
    lines += [f"echo {member}" for member in byzantine if behaviour == "echo"]
    # The replicas' own repairs would hide most bugs: a member that copies a decision cannot contradict it.
    noise = {"lose CommitEntry": 0.9, "lose ForwardBatches": 0.7, "delay 1 5": 0.5, "repeat 30": 0.1, "loss 20": 0.1}
    noise[f"timers at least {traits.timeout_ms}"] = 0.7
    lines += [line for line, rate in noise.items() if random.random() < rate]
    actions += (Action.FORGET,) if faults else ()
    strategy = Strategy(random, traits, members + twins, (*actions, Action.FORGE) if byzantine else actions)
    lines += [str(rule) for view in views for rule in strategy.rules(view)]
    lines += [f"submit b{number} of {number % members} to {number}" for number in range(members + twins)]
    return [*lines, f"attack {len(views)} views of {12 * traits.timeout_ms}", "heal", f"run {traits.timeout_ms // 10}"]


@promise("adversary", "order", search=attacks, seeds=2)
def adversary(trial: Trial) -> None:
    """All correct members decide the same batches at the same positions, whatever the scheduler and f members do."""
    trial.play(thorough=False)


PROPERTIES = (adversary,)
