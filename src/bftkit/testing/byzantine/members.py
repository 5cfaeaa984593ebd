"""Choose the Byzantine members of a simulated group, and give each a behaviour."""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from bftkit.core.engine import EngineSpec
from bftkit.core.ids import ReplicaIndex
from bftkit.core.outputs import Broadcast, Send
from bftkit.core.quorum import FaultModel
from bftkit.errors import ConfigurationError
from bftkit.replication.replica.settings import ReplicaSettings
from bftkit.testing.byzantine.attacks import ATTACKS, Attacker, draw_attacks
from bftkit.testing.byzantine.behaviours import BEHAVIOURS, draw_behaviour, make_behaviour
from bftkit.testing.byzantine.false_times import FALSE_TIMES, FalseTimes
from bftkit.testing.byzantine.tampering import Behaviour, Outgoing
from bftkit.testing.faults.profile import Profile
from bftkit.testing.faults.random_choices import Choices
from bftkit.testing.sim.members import SimulatedMembers
from bftkit.testing.sim.node import SimulatedNode
from bftkit.testing.sim.run_context import RunContext

ByzantineMembers = Mapping[ReplicaIndex, str | tuple[str, ...] | Behaviour]
"""Maps each Byzantine member to its behaviour.

A behaviour is a name from `BEHAVIOURS`, a tuple of names from `ATTACKS`, a custom function, or `TWINS`.
"""

BYZANTINE_HIT = "byzantine: "
"""Prefix for the counters that record which Byzantine behaviours were used."""

TWINS = "twins"
"""Name of the behaviour in which a member is two correct instances with one key (Twins, Bano et al., OPODIS 2021)."""

CUSTOM = "a behaviour of its own"
"""Name under which custom behaviour functions are counted."""


def tolerated_byzantine(settings: ReplicaSettings) -> int:
    """Return how many Byzantine members a group tolerates, which is 0 for a crash-tolerant engine."""
    return settings.membership.quorum.faults if settings.spec.fault_model is FaultModel.BYZANTINE else 0


def choose_byzantine_members(
    given: ByzantineMembers,
    settings: ReplicaSettings,
    profile: Profile,
    choices: Choices,
    among: slice,
) -> ByzantineMembers:
    """Return the Byzantine members: those in `given`, plus random ones within the profile's and the engine's limits.

    Raises:
        ConfigurationError: `given` exceeds the fault tolerance, or contains an index outside the group or an unknown
            behaviour.
    """
    given = {index: how if isinstance(how, str) or callable(how) else tuple(how) for index, how in given.items()}
    tolerated, members = tolerated_byzantine(settings), len(settings.membership)
    _expect_possible(given, settings.spec, members, tolerated)
    chosen = {index: given[index] for index in sorted(given)}
    # The generator's name is part of its seed. Renaming it would change the runs of known seeds.
    random = choices.random("liars")
    honest = [index for index in range(members)[among] if index not in given]
    most = max(0, min(profile.byzantine, tolerated) - len(given))
    for number, index in enumerate(random.sample(honest, min(most, len(honest)))):
        how = draw_attacks(random) if profile.attacks else draw_behaviour(random)
        how = FALSE_TIMES if profile.false_times else how
        if choices.byzantine.chance("liar", index, 1.0):
            chosen[index] = TWINS if profile.twins and number == 0 else how
    return chosen


def _expect_possible(given: ByzantineMembers, spec: EngineSpec, members: int, tolerated: int) -> None:
    if len(given) > tolerated:
        raise ConfigurationError(
            f"too many Byzantine members: {spec.name} tolerates {tolerated} of {members}, got {len(given)}; "
            "use fewer or enlarge the group"
        )
    for index, how in given.items():
        if not 0 <= index < members:
            raise ConfigurationError(f"Byzantine member index must be between 0 and {members - 1}, got {index}")
        if isinstance(how, str) and how not in BEHAVIOURS and how not in (TWINS, FALSE_TIMES):
            raise ConfigurationError(
                f"unknown behaviour {how!r}: use one of {', '.join(sorted(BEHAVIOURS))}, or a tuple of attack names"
            )
        if isinstance(how, tuple) and (unknown := [name for name in how if name not in ATTACKS]):
            raise ConfigurationError(f"unknown attack {unknown[0]!r}: choose from {', '.join(sorted(ATTACKS))}")


def make_byzantine(
    context: RunContext,
    members: SimulatedMembers[SimulatedNode],
    index: ReplicaIndex,
    how: str | tuple[str, ...] | Behaviour,
) -> None:
    """Mark a member as Byzantine and install its behaviour.

    Twins need no behaviour function, because each instance follows the protocol.
    """
    name = how if isinstance(how, str) else CUSTOM
    if how == TWINS:
        members.distrust(index, TWINS)
        members.nodes[members.instances[index][1]].turn_faulty(rewrite=_counting_first_message(context.hits))
        return
    node, random = members.nodes[index], context.choices.random("behaviour", index)
    if isinstance(how, tuple):
        attacker = Attacker(node, how, random, context.drawn.flood)
        context.hits.update(BYZANTINE_HIT + attack for attack in how)
        members.distrust(index, ", ".join(how), attacker.behave)
        attacker.start()
        return
    if how == FALSE_TIMES:
        how = FalseTimes(index, random, node.batch_signer)
    if isinstance(how, str):
        group = len(members.instances)
        how = make_behaviour(
            how, spec=node.first.spec, own=index, members=group, random=random, signer=node.batch_signer
        )
    members.distrust(index, name, _counting_first_change(how, name, context.hits))


def _counting_first_message(hits: Counter[str]) -> Callable[[list[Any]], list[Any]]:
    """Return an output hook that records the twins behaviour in `hits` when the first message is sent."""
    is_counted = False

    def count(outputs: list[Any]) -> list[Any]:
        nonlocal is_counted
        if not is_counted and any(isinstance(output, Send | Broadcast) for output in outputs):
            is_counted = True
            hits[BYZANTINE_HIT + TWINS] += 1
        return outputs

    return count


def _counting_first_change(behave: Behaviour, name: str, hits: Counter[str]) -> Behaviour:
    """Wrap a behaviour so that it is recorded in `hits` the first time it changes a message."""
    is_counted = False

    def behave_and_count(to: ReplicaIndex, message: Any) -> Outgoing:
        nonlocal is_counted
        outgoing = behave(to, message)
        if not is_counted and outgoing != [(to, message)]:
            is_counted = True
            hits[BYZANTINE_HIT + name] += 1
        return outgoing

    return behave_and_count
