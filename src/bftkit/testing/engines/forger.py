"""Build false but well-formed messages for any engine from the messages that a run has produced."""

from collections import defaultdict
from random import Random
from typing import Any

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.ids import canonical
from bftkit.testing.byzantine.mutation import leaves, with_value
from bftkit.testing.engines.group import EngineGroup, Instance

_ATTEMPTS = 12
"""Maximum number of candidates to try for one forgery."""
_HISTORY = 8
"""Number of recent distinct messages of each type from which forgeries take their parts."""


class Forger:
    """Alters the messages of Byzantine members so that they still pass `check` and signature verification.

    Changing one field usually makes a message inconsistent. For example, a block that extends an older parent needs
    that parent's certificate and another height. The forger therefore also combines the fields of two real messages.
    """

    def __init__(self, group: EngineGroup) -> None:
        self._group = group
        self._history: defaultdict[type, dict[Any, None]] = defaultdict(dict)

    def overhear(self, message: Any) -> None:
        """Store a message that any member has sent."""
        recent = self._history[type(message)]
        recent[message] = None
        if len(recent) > _HISTORY:
            del recent[next(iter(recent))]

    def forge(self, sender: Instance, message: Any, random: Random) -> Any:
        """Return a signed variant of a message, or the message itself if receivers would reject every candidate."""
        for _ in range(_ATTEMPTS):
            candidate = random.choice((self._crossover, self._mutate))(sender, message, random)
            if random.random() < 1 / 2:
                candidate = self.with_other_batches(sender, candidate)
            forged = self._group.accepted(sender.context, sender.identity, candidate)
            if forged is not None and forged != message:
                return forged
        return message

    def with_other_batches(self, sender: Instance, message: Any) -> Any:
        """Replace the first batch in a message with a new batch, which receivers can fetch from the sender."""
        for path, value in leaves(message):
            if isinstance(value, BatchRef):
                ref = self._group.batch(self._group.names.get(value.digest, "") + "'", sender.identity)
                sender.bodies[ref.digest] = ref
                return with_value(message, path, ref)
        return message

    def _crossover(self, sender: Instance, message: Any, random: Random) -> Any:
        donors = [other for other in self._history[type(message)] if other != message]
        return _mix(message, random.choice(donors), random) if donors else message

    def _mutate(self, sender: Instance, message: Any, random: Random) -> Any:
        parts = list(_parts(message))
        if not parts:
            return message
        path, value = random.choice(parts)
        match value:
            case bool():
                other: Any = not value
            case int():
                other = value + random.choice((-1, 1))
            case tuple():
                other = random.choice(((), value[1:], value[:-1], value[:1], value[:1] * len(value)))
            case QuorumCertificate() if random.random() < 1 / 2:
                other = self._self_signed(sender, value, random)
            case _:
                donor = random.choice(list(random.choice(list(self._history.values()))) or [message])
                other = random.choice([None, *(part for _, part in _parts(donor) if type(part) is type(value))])
        return with_value(message, path, other)

    def _self_signed(self, sender: Instance, certificate: QuorumCertificate, random: Random) -> QuorumCertificate:
        """Return a certificate for the same or a later view that only the sender has signed."""
        view = certificate.statement.view + random.randrange(2)
        statement = msgspec.structs.replace(certificate.statement, view=view)
        signature = self._group.signing.signature(sender.identity, canonical(statement))
        return QuorumCertificate.of(statement, {sender.identity: signature}, self._group.members)


_ATOMS = (BatchRef, QuorumCertificate)
"""Types that are useful only as a whole."""


def _parts(value: Any, path: tuple[str | int, ...] = ()) -> list[tuple[tuple[str | int, ...], Any]]:
    """List the nested values of a message with their paths, except signatures and the fields of `_ATOMS`."""
    children: list[tuple[str | int, Any]] = []
    if isinstance(value, tuple):
        children = list(enumerate(value))
    elif isinstance(value, msgspec.Struct) and not isinstance(value, _ATOMS):
        children = [(name, getattr(value, name)) for name in value.__struct_fields__ if name != "signature"]
    return [part for step, child in children for part in (((*path, step), child), *_parts(child, (*path, step)))]


def _mix(value: Any, donor: Any, random: Random) -> Any:
    """Take each field of a struct from either value, recursively."""
    if type(value) is not type(donor) or not isinstance(value, msgspec.Struct) or isinstance(value, _ATOMS):
        return random.choice((value, donor))
    for name in value.__struct_fields__:
        own, other = getattr(value, name), getattr(donor, name)
        if own != other:
            value = with_value(value, (name,), _mix(own, other, random))
    return value
