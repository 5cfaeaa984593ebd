"""The script of one run: some earlier views, a decision by a bare quorum, and then rivals in each later view.

The script knows an engine only by the messages that it observes. A wrong guess can waste a run, but it cannot cause a
failure, because every command is something that the network or the Byzantine members could do.
"""

from collections.abc import Sequence
from random import Random

from bftkit.testing.adversary.moves import Tactic
from bftkit.testing.conformance.thresholds.commands import Commands, Lines, listed
from bftkit.testing.conformance.thresholds.histories import Histories
from bftkit.testing.conformance.thresholds.roles import Roles
from bftkit.testing.conformance.thresholds.usurpation import Usurpation
from bftkit.testing.engines.scripted_group import NIL, ScriptedGroup, Subject

_EARLIER_VIEWS = (0, 1, 1, 2, 2, 3)
_LATER_VIEWS = (2, 3, 3, 4)
_RESTARTS = ((), (Tactic.RESTART,), (Tactic.COMPACT, Tactic.RESTART))

_MANY_VIEWS = 20
"""The length of a long series of failed views."""

_RELEASED_PHASES = 10
"""Number of phases in which the messages that were held back arrive, at the end of some runs."""


class Siege:
    """Writes the commands of one run.

    Args:
        roles: The roles of the members.
        random: The source of all choices.
    """

    _commands: Commands

    def __init__(self, roles: Roles, random: Random) -> None:
        self._roles, self._random = roles, random
        self._liar = roles.byzantine[0]
        """The Byzantine leader. Its engine sees each view end, so that it proposes in the next."""
        self._correct = [*roles.outsiders, *roles.voters, roles.witness]
        self._link = random.choice(roles.voters)
        """The voter that has a history before its vote. If that keeps it from voting, there is no decision."""
        self._earlier_views = random.choice(_EARLIER_VIEWS)
        self._leader = self._link if random.random() < 1 / 6 else self._liar
        """The leader of the decision's view. A correct leader's proposal may count as its vote."""
        self._blocks: list[Subject] = []
        """The first proposal of each view up to the decision."""

    def setup(self, cluster: str) -> list[str]:
        """Return the first commands of the scenario, given its `cluster` command without the leaders."""
        leaders = f"{self._liar}*{self._earlier_views},{self._leader},{self._liar}*{2 * _MANY_VIEWS}"
        return [f"{cluster} first_leaders={leaders}", f"byzantine {listed(self._roles.byzantine)}", "hold"]

    def __call__(self, group: ScriptedGroup) -> Lines:
        """Yield the commands that follow the setup."""
        self._commands = commands = Commands(group, self._random)
        for _ in range(self._earlier_views):
            yield from self._earlier_view()
        view = commands.view_of(self._correct)
        yield from self._await_proposal(view)
        if (target := commands.proposal_in(view)) is not None:
            yield from self._besiege(target)
        if self._random.random() < 1 / 4:
            yield f"attack {_RELEASED_PHASES}"

    def _half_of(self, members: Sequence[int]) -> list[int]:
        return self._random.sample(members, len(members))[1::2]

    # --- The views around the decision ---

    def _pass_view(self, members: Sequence[int], audience: Sequence[int], *, failure_rate: float) -> Lines:
        """End the members' view with a small certificate for its block, one that skips it, or both, for an audience."""
        commands, random = self._commands, self._random
        view = commands.view_of(members)
        block = commands.proposal_in(view)
        if block is None or random.random() < failure_rate:
            against = list(members)
        else:
            against = random.choice(([], [], [random.choice(members)], self._half_of(members)))
            yield from commands.offer(block, [each for each in members if each not in against])
        yield from commands.make(Tactic.TIMEOUT, against)
        yield from commands.make(Tactic.SUBMIT, [self._liar])
        audience = [*audience, self._liar]
        for subject in random.sample([Subject(NIL, view), block], 2):
            yield from commands.votes_short_of_quorum(subject, audience)
        if block is not None and commands.is_certified(block):
            yield from commands.show(f"proposal {block}", [each for each in audience if each in against])
        yield from commands.validate(audience)

    def _earlier_view(self) -> Lines:
        """Let a view pass before the decision. Its block may be decided by all, by the witness alone, or by none."""
        commands = self._commands
        if not commands.group.instances[self._liar].work:
            yield from commands.make(Tactic.SUBMIT, [self._liar])
        block = commands.proposal_in(commands.view_of(self._correct))
        yield from self._pass_view(self._correct, self._correct, failure_rate=1 / 4)
        if block is not None:
            self._blocks.append(block)
            deciders = self._random.choice(([*self._correct, self._liar], [self._roles.witness], []))
            yield from commands.votes(block, deciders)

    # --- The decision ---

    def _await_proposal(self, view: int) -> Lines:
        """Let the leader propose. A correct one may first give up its view, and forget that."""
        commands = self._commands
        if self._leader != self._liar and self._random.random() < 1 / 3:
            for tactic in (Tactic.TIMEOUT, *self._random.choice(_RESTARTS)):
                yield from commands.make(tactic, [self._leader])
        if commands.proposal_in(view) is None:
            yield from commands.make(Tactic.SUBMIT, [self._leader])
            yield from commands.validate([self._leader])

    def _besiege(self, target: Subject) -> Lines:
        """Let all but the outsiders vote for a block, whatever else they sign, and the witness decide it."""
        commands, roles = self._commands, self._roles
        rival = None
        if self._leader == self._liar and (forged := commands.sibling(target, target.view)):
            yield forged.command
            rival = forged.subject
        histories = Histories(commands, target, rival, self._blocks[-1] if self._blocks else None)
        self._blocks.append(target)
        has_history = self._random.random() < 1 / 2
        # A history before the vote mostly leads to a vote to skip the view, which needs the outsiders' too.
        yield from self._dissent(rival if self._random.random() < (1 / 5 if has_history else 1 / 2) else None)
        others = {*roles.voters, roles.witness, self._liar} - {self._link, self._leader}
        yield from commands.offer(target, sorted(others))
        if has_history:
            yield from histories.before_vote([self._link])
        yield from commands.offer(target, [self._link])
        for voter in roles.voters:
            yield from histories.after_vote([voter])
        yield from commands.votes(target, [roles.witness])
        if commands.group.has_decided(target):
            yield from self._later_views(target, histories)

    def _dissent(self, rival: Subject | None) -> Lines:
        """Let the outsiders vote for the rival, if there is one, and time out."""
        commands, outsiders = self._commands, self._roles.outsiders
        if rival is not None:
            yield from commands.offer(rival, outsiders)
        yield from commands.make(Tactic.TIMEOUT, outsiders)

    # --- After the decision ---

    def _later_views(self, target: Subject, histories: Histories) -> Lines:
        """Keep the decision from all others, or only from the outsiders, and offer rivals in one view after another."""
        commands, roles, random = self._commands, self._roles, self._random
        members = [*roles.outsiders, *roles.voters]
        if random.random() < 1 / 6:
            yield from commands.votes(target, [*roles.voters, self._liar])
            members.append(roles.witness)
        usurpation = Usurpation(commands, self._liar, members, self._blocks)
        yield from commands.make(Tactic.SUBMIT, [self._liar])
        # If the leader's engine sees the view skipped, it proposes a rival in whatever form the protocol needs.
        yield from histories.opposition(random.choice((members, [*members, self._liar])))
        # The members outside the front miss the end of this view, and jump ahead later.
        front = members if random.random() < 2 / 3 else self._half_of(members)
        yield from commands.votes_short_of_quorum(target, [*front, self._liar])
        for _ in range(_MANY_VIEWS if random.random() < 1 / 25 else 0):
            yield from self._pass_view(front, front, failure_rate=1)
        for _ in range(random.choice(_LATER_VIEWS)):
            if random.random() < 1 / 2:
                yield from histories.after_vote(members)
            yield from histories.opposition(members)
            yield from usurpation.offer()
            if rival := usurpation.certified_rival():
                yield from usurpation.decide(rival)
                return
            newest = commands.view_of(members)
            ahead = [each for each in members if commands.view_of([each]) == newest]
            yield from self._pass_view(ahead, random.choice((front, members)), failure_rate=1 / 2)
