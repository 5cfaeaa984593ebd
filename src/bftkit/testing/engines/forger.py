"""Build false but well-formed messages for any engine from the messages that a run has produced."""

from collections import defaultdict
from random import Random
from typing import Any

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.ids import canonical
from bftkit.core.statement import SignedMessage
from bftkit.testing.byzantine.mutation import Path, with_value
from bftkit.testing.engines.group import EngineGroup, Instance

_ATTEMPTS = 12
"""Maximum number of candidates to try for one forgery."""
_HISTORY = 5
"""Number of recent distinct messages of each type from which forgeries take their parts."""


class Forger:
    """Alters the messages of Byzantine members so that they still pass `check` and signature verification.

    Changing one field usually makes a message inconsistent. For example, a block that extends an older parent needs
    that parent's certificate and another height. The forger therefore also combines the fields of two real messages.
    """

    def __init__(self, group: EngineGroup) -> None:
        self._group = group
        self._history: defaultdict[type, dict[bytes, Any]] = defaultdict(dict)

    def overhear(self, message: Any) -> None:
        """Store a message that any member has sent."""
        recent = self._history[type(message)]
        recent[canonical(message)] = message
        if len(recent) > _HISTORY:
            del recent[next(iter(recent))]

    def forge(self, sender: Instance, message: Any, random: Random) -> Any:
        """Return a signed variant of a message, or the message itself if receivers would reject every candidate."""
        strategy = random.choice((self._make_stale, self._make_stale, self._omit, self._change_one_field, None))
        forged = message if strategy is None else strategy(sender, message, random)
        if forged == message or random.random() < 2 / 3:
            forged = self._accepted(sender, with_other_batch(self._group, sender, forged)) or forged
        return forged

    def _make_stale(self, sender: Instance, message: Any, random: Random) -> Any:
        """Take as many fields as possible from an earlier message of the same type."""
        slot = _slot(message)
        donors = [other for other in self._history[type(message)].values() if slot is None or _slot(other) != slot]
        if not donors:
            return message
        old = [(path, value) for path, value in mutable_parts(random.choice(donors)) if int not in map(type, path)]
        forged = self._change_all(sender, message, old)
        # If `check` insists on the original certificates, the other stale fields would only contradict them.
        before, after = (list(self._group.spec.claims(sender.identity, one))[1:] for one in (message, forged))
        return message if before and before == after else forged

    def _omit(self, sender: Instance, message: Any, random: Random) -> Any:
        """Remove as many elements as possible from each sequence."""
        changes: list[tuple[Path, Any]] = []
        for path, value in mutable_parts(message):
            if value and isinstance(value, tuple):
                changes += [(path, value[1:]), (path, (random.choice(value),)), (path, ())]
        return self._change_all(sender, message, changes)

    def _change_all(self, sender: Instance, message: Any, changes: list[tuple[Path, Any]]) -> Any:
        """Apply each change that leaves the message acceptable for its original slot."""
        slot, parts = _slot(message), dict(mutable_parts(message))
        for path, value in changes:
            if parts.get(path, value) != value:
                forged = self._accepted(sender, with_value(message, path, value))
                if forged is not None and _slot(forged) == slot:
                    message, parts = forged, dict(mutable_parts(forged))
        return message

    def _change_one_field(self, sender: Instance, message: Any, random: Random) -> Any:
        for _ in range(_ATTEMPTS):
            forged = self._accepted(sender, self._mutate(sender, message, random))
            if forged is not None and forged != message:
                return forged
        return message

    def _accepted(self, sender: Instance, message: Any) -> Any:
        return self._group.accepted(sender.context, sender.identity, message)

    def _mutate(self, sender: Instance, message: Any, random: Random) -> Any:
        parts = mutable_parts(message)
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
                donor = random.choice(list(random.choice(list(self._history.values())).values()) or [message])
                other = random.choice([None, *(part for _, part in mutable_parts(donor) if type(part) is type(value))])
        return with_value(message, path, other)

    def _self_signed(self, sender: Instance, certificate: QuorumCertificate, random: Random) -> QuorumCertificate:
        """Return a certificate for the same or a later view that only the sender has signed."""
        view = certificate.statement.view + random.randrange(2)
        statement = msgspec.structs.replace(certificate.statement, view=view)
        signature = self._group.signing.signature(sender.identity, canonical(statement))
        return QuorumCertificate.of(statement, {sender.identity: signature}, self._group.members)


_ATOMS = (BatchRef, QuorumCertificate)
"""Types that are useful only as a whole."""


def mutable_parts(value: Any, path: Path = ()) -> list[tuple[Path, Any]]:
    """List the nested values of a message with their paths, except signatures and the fields of `_ATOMS`."""
    children: list[tuple[str | int, Any]] = []
    if isinstance(value, tuple):
        children = list(enumerate(value))
    elif isinstance(value, msgspec.Struct) and not isinstance(value, _ATOMS):
        children = [(name, getattr(value, name)) for name in value.__struct_fields__ if name != "signature"]
    return [part for step, child in children for part in (((*path, step), child), *mutable_parts(child, (*path, step)))]


def _slot(message: Any) -> tuple[str, int, int] | None:
    return message.statement().slot if isinstance(message, SignedMessage) else None


def with_other_batch(group: EngineGroup, sender: Instance, message: Any) -> Any:
    """Replace the first batch in a message with a new batch, which receivers can fetch from the sender."""
    for path, value in mutable_parts(message):
        if isinstance(value, BatchRef):
            ref = group.batch(group.names.get(value.digest, "") + "'", sender.identity)
            sender.bodies[ref.digest] = ref
            return with_value(message, path, ref)
    return message
