"""Work out what each vote is for, in any engine.

A vote signs a digest that only its engine can compute. A new digest belongs to the proposal that has the same signed
content, or else to the proposal that has caused the vote. Traces use the result to name votes, and the adversary to
tell which votes conflict. No verdict depends on it.
"""

from collections import deque
from typing import Any, NamedTuple

from bftkit.core.batch import BatchRef
from bftkit.core.engine import EngineContext, EngineSpec
from bftkit.core.ids import ZERO_DIGEST, ReplicaIndex, canonical
from bftkit.core.inputs import BatchesAvailable, EngineInput, Received, SuspectLeader, TimerFired
from bftkit.core.statement import SignedMessage, Statement
from bftkit.testing.engines.message_kinds import describe_batches

_PROPOSALS_KEPT = 4

Log = dict[int, tuple[BatchRef, ...]]
"""Batches by position."""


def conflict(one: Log, other: Log) -> bool:
    """Return whether two logs have different batches at any position."""
    return any(other.get(position, refs) != refs for position, refs in one.items())


class Value(NamedTuple):
    """A proposal that has received a vote."""

    proposal: Any
    refs: tuple[BatchRef, ...]
    ancestors: Log
    """For a block of a chain, the batches that deciding the block would also decide."""

    def log(self, position: int) -> Log:
        """Return what deciding this value at a position implies. Position 0 means the one after its ancestors."""
        return {**self.ancestors, position or max(self.ancestors, default=0) + 1: self.refs}


class Values:
    """The values that the members of one group have voted for."""

    def __init__(self, spec: EngineSpec, names: dict[bytes, str]) -> None:
        self._spec = spec
        self._names = names
        self._signed_proposals: dict[bytes, Any] = {}
        self._unanswered: dict[int, deque[Any]] = {}
        """The latest proposals that each instance has received since its last vote for a new value."""
        self._answered: set[bytes] = set()
        self._event: EngineInput | None = None
        self._positions: dict[bytes, int] = {}
        self._others = {ZERO_DIGEST}
        """Signed digests that are not values, such as that of a nil vote or a timeout."""
        self.by_digest: dict[bytes, Value] = {}

    def note_input(self, instance: int, event: EngineInput) -> None:
        """Record an input that an instance is about to handle."""
        self._event = event
        if type(event) is Received and self.is_proposal(event.message):
            self._note_proposal(instance, event.message)

    def note_sent(self, instance: int, message: Any) -> None:
        """Record a message that an instance sends in response to the last input."""
        is_proposal = self.is_proposal(message)
        if is_proposal:
            self._note_proposal(instance, message)
            self._event = None
        if not isinstance(message, SignedMessage):
            return
        statement = message.statement()
        if is_proposal:
            self._signed_proposals[statement.content] = message
        elif statement.content not in self.by_digest:
            proposal = self._signed_proposals.get(statement.content)
            if proposal is None and statement.content not in self._others and statement.content in canonical(message):
                proposal = self._cause(instance, statement)
            if proposal is None:
                self._others.add(statement.content)
            else:
                self._add(statement, proposal)

    def _note_proposal(self, instance: int, proposal: Any) -> None:
        if canonical(proposal) not in self._answered:
            self._unanswered.setdefault(instance, deque(maxlen=_PROPOSALS_KEPT)).append(proposal)

    def _cause(self, instance: int, vote: Statement) -> Any:
        """Return the proposal that the last input has let an instance vote for, or None."""
        proposals = [
            each
            for each in self._unanswered.pop(instance, ())
            if not isinstance(each, SignedMessage) or each.statement().view == vote.view
        ]
        if type(self._event) is BatchesAvailable:
            arrived = set(self._event.refs)
            proposals = [each for each in proposals if arrived.issubset(self._spec.references(each))][:1]
        return proposals[-1] if proposals and not isinstance(self._event, TimerFired | SuspectLeader) else None

    def is_proposal(self, message: Any) -> bool:
        """Return whether a message may introduce new batches."""
        if self._spec.proposals:
            return type(message) in self._spec.proposals
        return any(True for _ in self._spec.references(message))

    def is_vote(self, context: EngineContext, sender: ReplicaIndex, message: Any) -> bool:
        """Return whether a message is signed, is not a proposal, and could as well come from another member."""
        if not isinstance(message, SignedMessage) or self.is_proposal(message):
            return False
        return self._spec.check(context, (sender + 1) % context.membership.quorum.members, message) is None

    def _add(self, statement: Statement, proposal: Any) -> None:
        refs, encoded = tuple(dict.fromkeys(self._spec.references(proposal))), canonical(proposal)
        ancestors: Log = {}
        # A block names its parent by digest, directly or in a certificate.
        if parent := min((digest for digest in self.by_digest if digest in encoded), key=encoded.find, default=None):
            ancestors = self.by_digest[parent].log(self._positions[parent])
        if statement.position:
            ancestors = {position: each for position, each in ancestors.items() if position < statement.position}
        self._answered.add(encoded)
        self.by_digest[statement.content] = Value(proposal, refs, ancestors)
        self._positions[statement.content] = statement.position
        self._names[statement.content] = describe_batches(refs, self._names)
