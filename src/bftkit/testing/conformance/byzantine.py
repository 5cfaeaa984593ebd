"""Engine-independent Byzantine behaviours: members alter, drop or replay messages, with valid signatures."""

from random import Random
from typing import Any

from bftkit.testing.adversary.mutation import alterations
from bftkit.testing.engines.group import EngineGroup, Rewrite
from bftkit.testing.engines.scenario import Lie

_REMEMBERED = 64
"""Number of recently sent messages that a Byzantine member keeps for replay."""


def altered(group: EngineGroup, member: int, message: Any, random: Random) -> Any:
    """Return a mutated copy of a message that still passes `check`, or the original if no such copy is found."""
    variants = list(alterations(message))
    context = group.instances[member].context
    for _ in range(8):
        variant = random.choice(variants) if variants else message
        if group.decodes(variant) and group.spec.check(context, context.own, variant) is None:
            signed = group.sign(context.own, variant)
            if signed != message:  # signing undoes a change to the signature itself
                return signed
    return message


def silent(member: int, group: EngineGroup) -> Rewrite:
    """Return a behaviour that drops every message."""
    return lambda receiver, message: None


def partial(member: int, group: EngineGroup) -> Rewrite:
    """Return a behaviour that sends to too few members to form a quorum."""
    first, *others = group.instances[member].context.others or (member,)
    receivers = [first]
    for other in others:
        if not group.quorum.is_quorum([member, *receivers, other]):
            receivers.append(other)
    return lambda receiver, message: message if group.instances[receiver].identity in receivers else None


def two_faced(member: int, group: EngineGroup) -> Rewrite:
    """Return a behaviour that sends altered messages to odd-numbered members and the originals to the rest."""
    random = Random(f"two-faced/{member}")

    def rewrite(receiver: int, message: Any) -> Any:
        return altered(group, member, message, random) if receiver % 2 else message

    return rewrite


def altering(member: int, group: EngineGroup) -> Rewrite:
    """Return a behaviour that mutates about a third of the messages, independently for each receiver."""
    random = Random(f"altering/{member}")

    def rewrite(receiver: int, message: Any) -> Any:
        return altered(group, member, message, random) if random.random() < 1 / 3 else message

    return rewrite


def stale(member: int, group: EngineGroup) -> Rewrite:
    """Return a behaviour that replaces about half of the messages with earlier messages."""
    random = Random(f"stale/{member}")
    earlier: list[Any] = []

    def rewrite(receiver: int, message: Any) -> Any:
        earlier.append(message)
        del earlier[:-_REMEMBERED]
        return random.choice(earlier) if random.random() < 1 / 2 else message

    return rewrite


LIES: dict[str, Lie] = {
    "silent": silent,
    "partial": partial,
    "two-faced": two_faced,
    "altering": altering,
    "stale": stale,
}
"""Byzantine behaviours, by the name that scenarios use."""
