"""Test directly that a vote binds the member that has cast it.

Two quorums share a correct member. A protocol is safe because that member, having helped to decide a value, never helps
to decide a rival. The property `commitments` builds the worst case of this argument: one correct member, the *link*, is
all that connects a hidden decision with the later views. It then offers the link a rival in each view.

A failure is a real fork with a scenario that repeats it, so a correct engine cannot fail.

* `plans.py`: the roles of the members, and the list of histories that the link goes through.
* `challenge.py`: the adversary's strategy, which turns a plan into moves for any engine.
* `rivals.py`: choosing a forged proposal by offering candidates to copies of an engine.
"""

from collections.abc import Iterator
from contextlib import suppress
from random import Random

from bftkit.testing.conformance.case import Trial, promise
from bftkit.testing.conformance.commitments.challenge import Challenge, Finished
from bftkit.testing.conformance.commitments.plans import PAST_POSITIONS, Plan, bare_plan, cast_roles, plain_plan, plans
from bftkit.testing.conformance.commitments.rivals import Variants


def _challenges(trial: Trial) -> Iterator[Trial]:
    """Yield a trial for each plan. The first two show which phases a decision takes, which the others refer to."""
    roles = cast_roles(trial.spec.fault_model, trial.quorum, trial.random)
    variants = Variants(trial.random)

    def challenge(plan: Plan) -> Challenge:
        cluster = trial.cluster(interval=PAST_POSITIONS, seed=trial.random.randrange(1_000))
        return Challenge(cluster, roles, plan, variants)

    # Other group sizes get too few steps for the whole list.
    in_order = trial.seed == 1 and trial.members == trial.spec.members_needed(1)
    first = challenge(plain_plan(roles))
    yield trial.with_attack(first)
    bare = Challenge(trial.cluster(interval=PAST_POSITIONS), roles, bare_plan(roles), Variants(Random(trial.seed)))
    yield trial.with_attack(bare)
    for plan in plans(roles, first.shape, bare.shape, trial.random, in_order=in_order):
        yield trial.with_attack(challenge(plan))


@promise(
    "commitments", "order", search=_challenges, needs_faults=True, seeds=2, deep_seeds=1, steps=8_000, deep_steps=80_000
)
def commitments(trial: Trial) -> None:
    """A member that has helped to decide a value never helps to decide a rival, whatever it has missed or forgotten."""
    with suppress(Finished):
        trial.play(thorough=False)
