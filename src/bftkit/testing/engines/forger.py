"""Build false but well-formed messages for any engine from the messages and votes that a run has produced."""

from collections.abc import Iterator
from enum import Enum
from functools import cache
from random import Random
from types import NoneType
from typing import Annotated, Any, NamedTuple, get_args, get_origin

import msgspec

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.ids import DIGEST_BYTES, ZERO_DIGEST, MemberIndex, canonical
from bftkit.core.log import BlockRef
from bftkit.core.statement import SignedMessage, Statement
from bftkit.testing.adversary.mutation import Path, with_value
from bftkit.testing.engines.declared import small_quorum
from bftkit.testing.engines.group import EngineGroup, Instance
from bftkit.testing.engines.values import Log, conflict

_ATTEMPTS = 32
"""Maximum number of candidates to try for one forgery."""

_ATTEMPTS_PER_STYLE = 4

_ATOMS = (BlockRef, QuorumCertificate)
"""Types that are useful only as a whole."""


class Forgery(NamedTuple):
    """A signed message that receivers accept."""

    message: Any
    basis: Statement | None
    """The earlier vote on which the message builds."""


class Forger:
    """Holds all that the Byzantine members have overheard, and builds messages that pass `check` from it.

    A message with a random field rarely means anything. A forgery therefore has a *basis*, an earlier vote, and takes
    its new fields from that vote's certificate and from the proposal for which it was cast. The result repeats that
    proposal, extends it, or competes with it.
    """

    def __init__(self, group: EngineGroup) -> None:
        self._group = group
        self._least = small_quorum(group.spec, group.quorum)
        self.votes: dict[Statement, dict[MemberIndex, bytes]] = {}
        """The signatures of correct members, by statement."""
        self._messages: list[Any] = []
        self._parts: dict[type, dict[bytes, Any]] = {}
        """The distinct messages and nested structs, by type and encoding."""
        self._carriers: dict[tuple[type, str], tuple[Any, Statement]] = {}
        """The last message of each type that delivers a certificate of each kind, with the certified statement."""

    def overhear(self, sender: Instance, message: Any, statement: Statement | None) -> None:
        """Store a message that a member sends for the first time, and the statement that the member has signed."""
        self._messages.append(message)
        if statement is not None and sender.honest:
            self.votes.setdefault(statement, {})[sender.identity] = message.signature

    def _index(self) -> None:
        """Take apart the messages that were stored since the last call, which many runs never need."""
        for message in self._messages:
            structs = [message, *(part for _, part in mutable_parts(message) if isinstance(part, msgspec.Struct))]
            for struct in structs:
                self._parts.setdefault(type(struct), {})[canonical(struct)] = struct
            certificates = [part for part in structs if isinstance(part, QuorumCertificate)]
            if len(certificates) == 1 and not self._group.values.is_proposal(message):
                self._carriers[type(message), certificates[0].statement.kind] = message, certificates[0].statement
        self._messages.clear()

    def _byzantine(self) -> list[MemberIndex]:
        return [one.identity for one in self._group.instances if not one.honest]

    def is_certified(self, statement: Statement) -> bool:
        """Return whether the Byzantine members could complete a certificate for a statement."""
        return self._least.is_quorum([*self.votes.get(statement, ()), *self._byzantine()])

    def open_votes(self, *, and_last: bool = False) -> dict[Statement, Log]:
        """Return the votes for positions that a quorum does not have in its logs, each with the decisions it implies.

        Args:
            and_last: Whether to include the last position that a quorum has.
        """
        values, settled = self._group.values.by_digest, self._settled() - and_last
        logs = ((each, values[each.content].log(each.position)) for each in self.votes if each.content in values)
        return {each: {key: log[key] for key in log if key > settled} for each, log in logs if max(log) > settled}

    def leading(self, logs: dict[Statement, Log]) -> Log:
        """Return what the votes in `logs` compete with: a hidden decision, or else the newest certified value."""
        if len(self._group.decided) > self._settled():
            return self._group.decided
        return next((logs[each] for each in reversed(logs) if self.is_certified(each)), {})

    def _settled(self) -> int:
        return self._group.quorum.reached_by_quorum([same[0].position for same in self._group.of_identity])

    def certificate(self, statement: Statement) -> QuorumCertificate:
        """Return the best certificate that the Byzantine members can build, even if it lacks a quorum."""
        group = self._group
        own = {member: group.signing.signature(member, canonical(statement)) for member in self._byzantine()}
        signatures = list((own | self.votes.get(statement, {})).items())[: group.quorum.max_signers]
        return QuorumCertificate.of(statement, dict(signatures), group.members)

    def dissent(self, sender: Instance, vote: Any) -> Any:
        """Return a vote for nil or for an unknown value in the same slot, or None if the engine has no such vote."""
        statement = vote.statement()
        for path, value in mutable_parts(vote):
            if value == statement.content:
                for other in (None, ZERO_DIGEST, b"\xff" * DIGEST_BYTES):
                    forged = self._accepted(sender, with_value(vote, path, other))
                    if forged is not None and forged.statement() != statement:
                        return forged
        return None

    def carriers(self, sender: Instance, statement: Statement, given: QuorumCertificate | None = None) -> Iterator[Any]:
        """Yield messages that deliver a statement's certificate, modelled on those that delivered an earlier one.

        Without a `given` certificate, the best one is used, if it is complete.
        """
        self._index()
        value = self._group.values.by_digest.get(statement.content)
        for (_, kind), (message, old) in self._carriers.items():
            if kind != statement.kind or (given is None and not self.is_certified(statement)):
                continue
            forged = message
            for path, part in mutable_parts(message):
                if isinstance(part, QuorumCertificate):
                    forged = with_value(forged, path, given or self.certificate(statement))
                elif part == old.content:
                    forged = with_value(forged, path, statement.content)
                elif value is not None and isinstance(part, BlockRef):
                    forged = with_value(forged, path, value.block)
            # A field that equals the old view may as well be a position, so let `check` decide.
            views = [path for path, part in mutable_parts(message) if type(part) is int and part == old.view]
            candidates = [with_value(forged, path, statement.view) for path in views]
            accepted = (self._accepted(sender, each) for each in (*candidates, forged))
            if (first := next((each for each in accepted if each is not None), None)) is not None:
                yield first

    def forge(self, sender: Instance, message: Any, random: Random) -> Forgery | None:
        """Return a variant of a message for the same view, or None if receivers would reject every candidate."""
        self._index()
        logs = self.open_votes(and_last=True)
        certified = [statement for statement in logs if self.is_certified(statement)]
        leading = self.leading(logs)
        rivals = [statement for statement in certified if conflict(logs[statement], leading)]
        # A message that only forwards reports has no counterpart in a proposal. It may borrow those of an older view.
        has_reports = any(isinstance(part, SignedMessage) for _, part in mutable_parts(message))
        is_opening = has_reports and not self._group.values.is_proposal(message)
        oldest = next(iter(self.parts((type(message),), None)), None) if is_opening else None
        style, basis = _Style.FRESH, None
        for attempt in range(_ATTEMPTS):
            if attempt % _ATTEMPTS_PER_STYLE == 0:
                basis = random.choice(random.choice((rivals, rivals, certified, list(logs))) or certified or [None])
                styles = list(_Style) if basis else [_Style.FRESH, _Style.BARE, _Style.RANDOM]
                # A rival that has a certificate is the most direct challenge to a lock.
                style = _Style.REPEAT if basis in rivals and random.random() < 1 / 2 else random.choice(styles)
            model = None if basis is None else self._group.values.by_digest[basis.content].proposal
            forged = self._accepted(sender, _Rewrite(self, sender, style, basis, random).of(message, oldest or model))
            if forged is not None and forged != message:
                return Forgery(forged, None if style in (_Style.FRESH, _Style.BARE) else basis)
        return None

    def _accepted(self, sender: Instance, message: Any) -> Any:
        return self._group.accepted(sender.context, sender.identity, message)

    def new_block(self, sender: Instance, random: Random) -> BlockRef:
        """Create a block that receivers can fetch from a Byzantine member."""
        block = self._group.block(f"z{random.randrange(100)}")
        sender.blocks.add(block)
        return block

    def block_of(self, statement: Statement) -> BlockRef | None:
        """Return the block that a vote is for."""
        return self._group.values.by_digest[statement.content].block

    def parts(self, types: tuple[type, ...], basis: Statement | None) -> list[Any]:
        """List the overheard structs of some types: those that mention the basis, if any do."""
        found = [item for kind in types for item in self._parts.get(kind, {}).items()]
        related = [part for encoded, part in found if basis is not None and basis.content in encoded]
        return related or [part for _, part in found]


class _Style(Enum):
    """How a forgery relates to its basis."""

    FRESH = "has a new block, and is otherwise unchanged"
    BARE = "has a new block, and omits its justification"
    REPEAT = "has the block of the basis, and cites its certificate"
    EXTEND = "has a new block, and follows the basis with its certificate"
    RIVAL = "has the justification of the basis's proposal, and the same or a new block"
    RANDOM = "has some fields of each other style"


class _Rewrite:
    """One attempt at a forgery."""

    def __init__(
        self, forger: Forger, sender: Instance, style: _Style, basis: Statement | None, random: Random
    ) -> None:
        self._forger = forger
        self._sender = sender
        self._style = style
        self._basis = basis
        self._random = random

    def of(self, struct: Any, model: Any) -> Any:
        """Return a changed copy of a struct. `model` is the corresponding part of an earlier message, if any."""
        kind: type = type(struct)
        for name, types in _field_types(kind).items():
            old, style = getattr(struct, name), self._style
            if style is _Style.RANDOM:
                style = self._random.choice(list(_Style)[: -1 if self._basis else 2])
                if self._random.random() < 1 / 2:
                    continue
            other = getattr(model, name) if type(model) is type(struct) else old
            changed = with_value(struct, (name,), self._field(style, old, other, types))
            if type(old) is not int or self._may_change(name, struct, changed):
                struct = changed
        return struct

    def _may_change(self, name: str, old: Any, new: Any) -> bool:
        """Return whether a changed number leaves a message with its sender, in its view and at its position."""
        if name in SENDER_FIELDS or not isinstance(old, SignedMessage):
            return name not in (*SENDER_FIELDS, *VIEW_FIELDS)
        before, after = old.statement(), new.statement()
        return before.view == after.view and (before.position == after.position or self._style is _Style.RIVAL)

    def _field(self, style: _Style, old: Any, model: Any, types: tuple[type, ...]) -> Any:
        forger, random = self._forger, self._random
        if BlockRef in types and not isinstance(old, tuple):
            repeats = style is _Style.REPEAT or (style is _Style.RIVAL and random.random() < 1 / 2)
            return forger.block_of(self._basis) if repeats and self._basis else forger.new_block(self._sender, random)
        is_nested = isinstance(old, msgspec.Struct) and not isinstance(old, _ATOMS)
        if is_nested and NoneType not in types:
            return self.of(old, model)
        if style is _Style.FRESH:
            return old
        # `check` may insist on any part of the original, such as the proof that the previous view has ended.
        if is_nested or isinstance(old, tuple):
            return random.choice([old, random.choice(self._replacements(style, old, model, types))])
        return random.choice(self._replacements(style, old, model, types))

    def _replacements(self, style: _Style, old: Any, model: Any, types: tuple[type, ...]) -> list[Any]:
        forger, basis, random = self._forger, self._basis, self._random
        if isinstance(old, tuple):
            place = random.randrange(len(old) or 1)
            changed = tuple(self.of(one, None) for one in old[place : place + 1] if isinstance(one, msgspec.Struct))
            repeated = (old[place - 1],) if old else ()
            return [model, (), *(old[:place] + each + old[place + 1 :] for each in ((), changed, repeated))]
        if isinstance(old, bool):
            return [old, not old]
        if style is _Style.RIVAL:
            return [model]
        if style is _Style.BARE or basis is None:
            return (
                [None]
                if NoneType in types
                else [-1, 0, old]
                if type(old) is int
                else forger.parts(types, None) or [old]
            )
        if QuorumCertificate in types:
            return [forger.certificate(basis)]
        if int in types:
            return [basis.view if style is _Style.REPEAT else (model or 0) + 1] * 3 + [old]
        if bytes in types and (old is None or len(old) == DIGEST_BYTES):
            return [basis.content]
        nested = [self.of(old, model)] if isinstance(old, msgspec.Struct) and not isinstance(old, _ATOMS) else []
        return [*nested, *forger.parts(types, basis)[-1:], None if NoneType in types else old]


VIEW_FIELDS = ("view", "round", "term", "epoch", "ballot")
"""Names of the field that holds the view. A forgery for another view would be ignored."""

SENDER_FIELDS = ("author", "proposer", "leader", "sender", "signer")
"""Names of the field that holds the sender."""


@cache
def _field_types(kind: type) -> dict[str, tuple[type, ...]]:
    """Return the classes that each field of a struct, except its signature, may hold directly or in a collection."""

    def classes(annotation: Any) -> Iterator[type]:
        arguments = get_args(annotation)
        if isinstance(annotation, type) and not arguments:
            yield annotation
        for argument in arguments[:1] if get_origin(annotation) is Annotated else arguments:
            yield from classes(argument)

    return {each.name: tuple(classes(each.type)) for each in msgspec.structs.fields(kind) if each.name != "signature"}


def mutable_parts(value: Any, path: Path = ()) -> list[tuple[Path, Any]]:
    """List the nested values of a message with their paths, except signatures and the fields of `_ATOMS`."""
    children: list[tuple[str | int, Any]] = []
    if isinstance(value, tuple):
        children = list(enumerate(value))
    elif isinstance(value, msgspec.Struct) and not isinstance(value, _ATOMS):
        children = [(name, getattr(value, name)) for name in value.__struct_fields__ if name != "signature"]
    return [part for step, child in children for part in (((*path, step), child), *mutable_parts(child, (*path, step)))]
