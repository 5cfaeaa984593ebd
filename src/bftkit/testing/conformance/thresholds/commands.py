"""Write the commands of a script, leaving out those that would have no effect in the group's present state."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import count
from random import Random
from typing import Any, NamedTuple

from bftkit.testing.adversary.moves import Tactic
from bftkit.testing.engines.scripted_group import ScriptedGroup, Subject

Lines = Iterator[str]
"""Commands, each of which is executed before the next is written."""


class Forgery(NamedTuple):
    """A Byzantine proposal that has not been sent."""

    command: str
    """The command that builds it."""
    subject: Subject
    message: Any


def listed(members: Iterable[int]) -> str:
    """Return members as a command lists them."""
    return " ".join(map(str, sorted(members)))


class Commands:
    """The commands for one group, and the observations on which a script bases them.

    Args:
        group: The group, which only the execution of the commands changes.
        random: The source of all choices.
    """

    def __init__(self, group: ScriptedGroup, random: Random) -> None:
        self.group = group
        self.random = random
        self._new_blocks = (f"f{number}" for number in count(1))

    # --- Observations ---

    def view_of(self, members: Iterable[int]) -> int:
        """Return the highest view of some members."""
        return max(int(self.group.instances[each].engine.view) for each in members)

    def proposal_in(self, view: int) -> Subject | None:
        """Return the first proposal of a view."""
        return next((each for each in self.group.proposals if each.view == view), None)

    def is_certified(self, subject: Subject) -> bool:
        """Return whether the Byzantine members could complete a small certificate for a subject."""
        return any(map(self.group.forger.is_certified, self.group.statements(subject)))

    # --- Commands ---

    def show(self, what: str, members: Sequence[int]) -> Lines:
        """Show something to some members."""
        if members:
            yield f"show {what} to {listed(members)}"

    def make(self, tactic: Tactic, members: Sequence[int]) -> Lines:
        """Make something happen at some members."""
        if members:
            yield f"make {tactic} {listed(members)}"

    def validate(self, members: Sequence[int]) -> Lines:
        """Answer the members' requests for validation."""
        yield from self.show("blocks", [each for each in members if self.group.instances[each].requests])

    def offer(self, proposal: Subject, members: Sequence[int]) -> Lines:
        """Give members all that they need to vote for a proposal."""
        yield from self.show(f"proposal {proposal}", members)
        yield from self.validate(members)

    def exchange(self, members: Sequence[int]) -> Lines:
        """Let members ask each other for the blocks and the certificates that they lack."""
        yield from self.show("rest", members)
        yield from self.validate(members)

    def votes(self, subject: Subject | None, members: Sequence[int], below: int | None = None) -> Lines:
        """Show the votes for a subject, one by one or as a certificate, while they stay below some power."""
        if subject is None or not members or not self.group.statements(subject):
            return
        what = str(subject) if below is None else f"{subject} below {below}"
        before = self.view_of(members)
        if self.random.random() < 1 / 3:
            yield from self.show(f"certificates {what}", members)
        if self.view_of(members) == before:
            yield from self.show(f"votes {what}", members)

    def votes_short_of_quorum(self, subject: Subject | None, members: Sequence[int]) -> Lines:
        """Show as many votes as decide nothing. They may end the view."""
        yield from self.votes(subject, members, self.group.quorum.quorum)

    def sibling(self, model: Subject, view: int) -> Forgery | None:
        """Forge a proposal with a new block and the parent of another."""
        block = next(self._new_blocks)
        return _forgery(Subject(f"[{block}]", view), f"beside {model}", self.group.sibling(model, block, view))

    def child(self, parent: Subject, view: int) -> Forgery | None:
        """Forge a proposal with a new block that follows another."""
        block = next(self._new_blocks)
        return _forgery(Subject(f"[{block}]", view), f"after {parent}", self.group.child(parent, block, view))

    def variant(self, original: Subject) -> Forgery | None:
        """Forge a random variant of a Byzantine proposal."""
        seed = self.random.randrange(10_000)
        if (message := self.group.variant(original, seed)) is None:
            return None
        return Forgery(f"forge #{seed} from {original}", Subject(self.group.block_in(message), original.view), message)


def _forgery(subject: Subject, relation: str, message: Any) -> Forgery | None:
    return None if message is None else Forgery(f"forge {subject} {relation}", subject, message)
