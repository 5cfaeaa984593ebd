"""Divide a group so that a decision has as few correct voters as possible."""

from random import Random
from typing import NamedTuple

from bftkit.core.engine import EngineSpec
from bftkit.core.quorum import Quorum
from bftkit.testing.engines.declared import accepted_powers
from bftkit.testing.engines.powers import draw_faulty, draw_shared_powers, tolerated

_DRAWS = 20
"""Number of unsuitable draws of unequal powers after which a run uses equal ones."""


class Roles(NamedTuple):
    """The members of one run. All but the outsiders vote for the block that is decided."""

    byzantine: tuple[int, ...]
    """They lead, and sign everything."""
    outsiders: tuple[int, ...]
    """As many correct members as the quorum can spare. They sign something else in the view of the decision."""
    witness: int
    """The correct member that decides. The others are a quorum without it."""
    voters: tuple[int, ...]
    """The other correct members."""


def draw_cast(spec: EngineSpec, given: Quorum, random: Random) -> tuple[Quorum, Roles]:
    """Return a group of the given size with its roles. Its powers are unequal if the given ones are."""
    for _ in range(_DRAWS if max(given.powers) > 1 else 0):
        quorum = spec.quorum(accepted_powers(spec, lambda: draw_shared_powers(spec.quorum, given.members, random)))
        if roles := _draw_roles(quorum, random):
            return quorum, roles
    quorum = spec.quorum(given.members)
    roles = _draw_roles(quorum, random)
    assert roles is not None, "the property applies only to groups that tolerate a fault"
    return quorum, roles


def _draw_roles(quorum: Quorum, random: Random) -> Roles | None:
    """Return None if too few members are light enough to fill the roles."""
    witness = min(random.sample(range(quorum.members), quorum.members), key=quorum.powers.__getitem__)
    byzantine = [each for each in draw_faulty(quorum, random) if each != witness]
    others = quorum.others([witness, *byzantine])
    random.shuffle(others)
    byzantine = byzantine or tolerated(quorum, others)
    others = [each for each in others if each not in byzantine]
    outsiders = tolerated(quorum, others)
    voters = sorted(set(others).difference(outsiders))
    if not (byzantine and outsiders and voters):
        return None
    return Roles(tuple(byzantine), tuple(outsiders), witness, tuple(voters))
