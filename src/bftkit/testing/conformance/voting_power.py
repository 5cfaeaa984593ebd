"""Check directly that an engine decides by voting power, with sets of members at the very edge of a quorum."""

from collections.abc import Iterator
from functools import partial

from bftkit.testing.conformance.case import Trial, promise
from bftkit.testing.engines.declared import accepted_powers
from bftkit.testing.engines.group import EngineGroup, GroupSettings
from bftkit.testing.engines.powers import SHAPES, bare_quorums, draw_powers, near_quorums
from bftkit.testing.violation import Violation

_CUT_OFF_MS = 10_000
"""How long members without a quorum get to decide wrongly."""


def _edges(trial: Trial) -> Iterator[Trial]:
    """Yield scenarios in which only a bare quorum is up, or members just short of a quorum are cut off with a block."""
    for shape in SHAPES:
        powers = accepted_powers(
            trial.spec, partial(draw_powers, trial.spec.quorum, trial.members, trial.random, shape)
        )
        quorum = trial.spec.quorum(powers)
        cluster = trial.cluster(powers=powers)
        required = []
        if not trial.settings.replaces_leader:
            group = EngineGroup(trial.spec, trial.members, settings=GroupSettings(powers=powers)).start()
            required = [group.instances[0].engine.leader or 0]
        for running in bare_quorums(quorum, required):
            crashes = [f"crash {member} permanently" for member in quorum.others(running)]
            submits = [f"submit {name}" for name in "ab"]
            yield trial.again([cluster, *crashes, submits[0], "run 100", submits[1], f"settle {trial.bound_ms}"])
        for members in filter(None, near_quorums(quorum)):
            listed = " ".join(map(str, members))
            # A leader that was elected before the cut must not decide either.
            for before in ([], ["submit first", f"await {trial.bound_ms}"]):
                lines = [f"cut {listed}", f"submit alone to {listed}", f"run {_CUT_OFF_MS}"]
                yield trial.again([cluster, *before, *lines, f"settle {trial.bound_ms}"])


@promise("voting-power", "order", search=_edges, seeds=1, deep_seeds=2, steps=1_000_000)
def voting_power(trial: Trial) -> None:
    """Few members decide if they hold enough voting power, and many members do not decide if they lack it.

    The group itself checks that the members that have validated a decided block form a quorum.
    """
    try:
        trial.play()
    except Violation as violation:
        assert trial.group is not None
        quorum, (rule, _, details) = trial.group.quorum, str(violation).partition("\n")
        powers = ", ".join(f"n{member} {power}" for member, power in enumerate(quorum.powers))
        hint = f"The powers are {powers}, and a quorum needs {quorum.quorum}. Does the engine count members instead?"
        raise Violation("\n".join(filter(None, (rule, hint, details)))) from violation
