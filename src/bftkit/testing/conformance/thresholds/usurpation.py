"""Offer rivals of a hidden decision, and get one decided if it finds enough votes to end its view."""

from collections.abc import Sequence

from bftkit.core.statement import Statement
from bftkit.testing.adversary.moves import Tactic
from bftkit.testing.conformance.commitments.rivals import Rivals
from bftkit.testing.conformance.thresholds.commands import Commands, Forgery, Lines
from bftkit.testing.engines.scripted_group import NIL, Subject
from bftkit.testing.engines.values import conflict

_CANDIDATES = 4
"""Number of rivals that are offered to copies of the engines in each view."""

_ASKED = 2
"""Number of members whose engines are copied."""

_DESCENDANTS = 3
"""Number of attempts to extend a certified rival, so that a quorum decides it."""


class Usurpation:
    """The attempts to decide a rival.

    Args:
        commands: Writes the commands.
        leader: The Byzantine member that leads the later views.
        members: The correct members that take part.
        blocks: The proposals up to the decision, which is the last.
    """

    def __init__(self, commands: Commands, leader: int, members: Sequence[int], blocks: Sequence[Subject]) -> None:
        self._commands, self._random, self._group = commands, commands.random, commands.group
        self._leader, self._members, self._blocks = leader, members, blocks

    def offer(self) -> Lines:
        """Offer a rival for which a member would vote at once, or sometimes any, which may need further messages."""
        forgeries = [each for _ in range(_CANDIDATES) if (each := self._draw())]
        asked = self._random.sample(self._members, _ASKED)
        rank = Rivals(self._group, [self._group.decided], asked)
        tempting = next((each for each in forgeries if rank(self._leader, each.message) < len(asked)), None)
        if tempting is not None:
            yield tempting.command
            yield from self._commands.offer(tempting.subject, self._members)
        elif forgeries and self._random.random() < 1 / 4:
            yield forgeries[0].command
            yield from self._commands.offer(forgeries[0].subject, self._members)
            if self._random.random() < 1 / 2:
                yield from self._commands.exchange(self._members)

    def _draw(self) -> Forgery | None:
        """Forge a child of a rival, a sibling of a decided block, or any variant of the leader's own proposal."""
        commands, random = self._commands, self._random
        newest = commands.view_of(self._members)
        view = random.choice([newest] * 4 + [newest + 1, *(commands.view_of([each]) for each in self._members)])
        chance = random.random()
        if chance < 1 / 4 and (rivals := self._rivals()):
            return commands.child(random.choice(rivals), view)
        if chance > 3 / 4 and (original := commands.proposal_in(view)):
            return commands.variant(original)
        return commands.sibling(random.choice([*self._blocks, self._blocks[-1], self._blocks[-1]]), view)

    def _rivals(self) -> list[Subject]:
        """List the proposals that conflict with the decision, and for which a correct member has voted."""
        group = self._group

        def is_rival(vote: Statement) -> bool:
            value = group.values.by_digest.get(vote.content)
            return value is not None and conflict(value.log(vote.position), group.decided)

        return [each for each in group.proposals if any(map(is_rival, group.statements(each)))]

    def certified_rival(self) -> Subject | None:
        """Return the newest rival with a small certificate, from the view of the decision or a later one."""
        later = (each for each in self._rivals() if each.view >= self._blocks[-1].view)
        return max(filter(self._commands.is_certified, later), key=lambda each: each.view, default=None)

    def decide(self, rival: Subject) -> Lines:
        """Show a rival's votes to all, and extend it, because a member that has refused it may vote for its child."""
        commands, members = self._commands, self._members
        for _ in range(_DESCENDANTS):
            yield from commands.show(f"proposal {rival}", members)
            yield from commands.show(f"votes {rival}", members)
            for view in range(rival.view + 1, commands.view_of(members) + 1):
                yield from commands.votes(Subject(NIL, view), members)
            if (child := commands.child(rival, commands.view_of(members))) is None:
                return
            yield child.command
            yield from commands.offer(child.subject, members)
            if not commands.is_certified(child.subject):
                yield from commands.exchange(members)
            if commands.is_certified(child.subject):
                rival = child.subject
            else:
                yield from commands.make(Tactic.TIMEOUT, members)
        yield from commands.show(f"votes {rival}", members)
