"""What a voter goes through, before and after its vote, that might make it sign something else too.

A history is a few events. Most histories combine a *temptation*, which asks the member for another signature, with
events that might make it forget what it has signed.
"""

from collections.abc import Callable, Sequence

from bftkit.testing.adversary.moves import Tactic
from bftkit.testing.conformance.thresholds.commands import Commands, Lines, listed
from bftkit.testing.engines.declared import small_quorum
from bftkit.testing.engines.scripted_group import NIL, Subject

_LONG_WAIT = 10
"""Number of timeouts in a long wait."""

_Event = Callable[[Sequence[int]], Lines]


class Histories:
    """Draws histories around one vote.

    Args:
        commands: Writes the commands.
        target: The proposal that is to be decided.
        rival: A second proposal for the same view, if the leader is Byzantine.
        earlier: The last proposal before that view, if there is one.
    """

    def __init__(self, commands: Commands, target: Subject, rival: Subject | None, earlier: Subject | None) -> None:
        self._commands, self._random = commands, commands.random
        self._target, self._rival, self._earlier = target, rival, earlier
        self._tempting: list[_Event] = [self._timeout, self._timeout, self._second_proposal, self._contradiction]
        self._forgetting: list[_Event] = [
            self._restart,
            self._compacted_restart,
            self._compacted_restart,
            self._checkpoint,
            self._earlier_decision,
            self._many_votes,
            self._next_proposal,
        ]
        rare = [self._long_wait, self._lies, self._other_views, self._few_votes, self._pending_proposal, self._exchange]
        self._all: list[_Event] = [*self._tempting, *self._forgetting, *rare]

    def before_vote(self, members: Sequence[int]) -> Lines:
        """Let members sign something else, and then forget it."""
        random = self._random
        if random.random() < 1 / 5:
            history = random.choices(self._all, k=random.randint(1, 3))
        else:
            history = [random.choice(self._tempting), *random.sample(self._forgetting, random.choice((0, 1, 1, 1, 2)))]
            if random.random() < 1 / 4:
                history.insert(0, self._pending_proposal)
        for event in history:
            yield from event(members)

    def after_vote(self, members: Sequence[int]) -> Lines:
        """Let members forget their vote, and then ask them for another signature."""
        random = self._random
        if random.random() < 1 / 3:
            history = random.choices(self._all, k=random.randint(1, 5))
        else:
            history = random.sample(self._forgetting, random.choice((0, 1, 1, 2)))
            history += random.sample(self._tempting, random.randint(1, 3))
        for event in history:
            yield from event(members)

    def opposition(self, members: Sequence[int]) -> Lines:
        """Show what correct members have signed against the target, each time with the Byzantine signatures."""
        for subject in self._random.sample([Subject(NIL, self._target.view), self._rival], 2):
            yield from self._commands.votes(subject, members)

    # --- Temptations ---

    def _timeout(self, members: Sequence[int]) -> Lines:
        yield from self._commands.make(Tactic.TIMEOUT, members)

    def _long_wait(self, members: Sequence[int]) -> Lines:
        for _ in range(_LONG_WAIT):
            yield from self._timeout(members)

    def _second_proposal(self, members: Sequence[int]) -> Lines:
        if self._rival is not None:
            yield from self._commands.offer(self._rival, members)

    def _lies(self, members: Sequence[int]) -> Lines:
        yield from self._commands.show(f"lies v{self._target.view}", members)

    def _contradiction(self, members: Sequence[int]) -> Lines:
        """Show every signature against the target. Their signers are too few, unless one of them counts twice."""
        if self._random.random() < 2 / 3:
            yield from self._lies(members)
        yield from self.opposition(members)

    def _other_views(self, members: Sequence[int]) -> Lines:
        """Show the signatures against the blocks of the neighbouring views, which must not count in this one."""
        view = self._target.view
        for other in (each for each in (view - 2, view - 1, view + 1) if each > 0):
            yield from self._commands.show(f"lies v{other}", members)
            yield from self._commands.votes(Subject(NIL, other), members)

    # --- Losses of memory ---

    def _restart(self, members: Sequence[int]) -> Lines:
        yield from self._commands.make(Tactic.RESTART, members)

    def _checkpoint(self, members: Sequence[int]) -> Lines:
        yield from self._commands.make(Tactic.COMPACT, members)

    def _compacted_restart(self, members: Sequence[int]) -> Lines:
        yield from self._checkpoint(members)
        yield from self._restart(members)

    def _earlier_decision(self, members: Sequence[int]) -> Lines:
        """Tell members of an earlier decision, on which an engine discards state: by its votes, or by the host."""
        if self._random.random() < 1 / 2 and not self._commands.group.has_decided(self._target):
            yield f"catch-up {listed(members)}"
        else:
            yield from self._commands.votes(self._earlier, members)

    # --- The progress of the target ---

    def _pending_proposal(self, members: Sequence[int]) -> Lines:
        """Deliver the target's proposal, but do not validate its block yet."""
        yield from self._commands.show(f"proposal {self._target}", members)

    def _few_votes(self, members: Sequence[int]) -> Lines:
        group = self._commands.group
        yield from self._commands.votes(self._target, members, small_quorum(group.spec, group.quorum).quorum)

    def _many_votes(self, members: Sequence[int]) -> Lines:
        yield from self._commands.votes_short_of_quorum(self._target, members)
        yield from self._commands.validate(members)

    def _next_proposal(self, members: Sequence[int]) -> Lines:
        """End the view, and offer a child of the target. A vote for the child may bring a late one for its parent."""
        commands, view = self._commands, self._target.view + 1
        yield from self._pending_proposal(members)
        yield from commands.votes_short_of_quorum(self._target, members)
        child = commands.proposal_in(view)
        if child is None and (forged := commands.child(self._target, view)):
            yield forged.command
            child = forged.subject
        if child is not None:
            yield from commands.offer(child, members)

    def _exchange(self, members: Sequence[int]) -> Lines:
        """Let the members hear what one other has asked or told them, which may show that it has left the view."""
        group = self._commands.group
        if not group.has_decided(self._target):
            peer = self._random.randrange(group.members)
            yield from self._commands.exchange(sorted({*members, peer}))
