"""Test that the thresholds of an engine with a lower fault bound leave no room for a rival.

With six members and a bound of a fifth, five votes decide, and three end a view. A decision that includes the Byzantine
vote leaves two members that may sign something else: the Byzantine one, and one correct *outsider*. One further
signature, one that is counted twice, or one that is not asked for, therefore forks the log. The property `thresholds`
builds that decision, and then tries to get the missing signature from each voter, or to do without it.

A failure is a real fork with a scenario that repeats it, so a correct engine cannot fail.

* `roles.py`: who is Byzantine, who votes, and who decides.
* `siege.py`: the script of one run, up to the decision and through the later views.
* `histories.py`: what a voter goes through, before and after its vote.
* `usurpation.py`: choosing a rival, and getting it decided.
* `commands.py`: writing the commands that all of these use.
"""

from collections.abc import Iterator

from bftkit.core.quorum import FaultModel
from bftkit.testing.conformance.case import Trial, promise
from bftkit.testing.conformance.thresholds.roles import draw_cast
from bftkit.testing.conformance.thresholds.siege import Siege


def _sieges(trial: Trial) -> Iterator[Trial]:
    """Yield a trial for each run. With unequal powers, each run draws its own, which move the edges of the roles."""
    while True:
        quorum, roles = draw_cast(trial.spec, trial.quorum, trial.random)
        cluster = trial.cluster(interval=1, seed=trial.random.randrange(1_000), powers=quorum.powers)
        siege = Siege(roles, trial.random)
        yield trial.with_script(siege.setup(cluster), siege)


@promise(
    "thresholds",
    "order",
    search=_sieges,
    models=(FaultModel.BYZANTINE,),
    needs_faults=True,
    needs_lower_bound=True,
    seeds=2,
    deep_seeds=1,
    steps=15_000,
    deep_steps=300_000,
)
def thresholds(trial: Trial) -> None:
    """Once a bare quorum has voted for a block, no smaller certificate lets the members skip it or decide a rival."""
    trial.play(thorough=False)
