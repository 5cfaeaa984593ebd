"""Draw, record and replay the random decisions in a simulated run.

Each decision is an integer, and 0 is the default outcome: no loss, the shortest delay, the first of several options.
The few nonzero decisions therefore describe the whole run. Replaying them repeats it, and leaving some out gives a
simpler run, which is how `shrink_case` works.

A decision is identified by its stream, subject and location, plus a counter for that combination. Omitting a decision
therefore does not renumber the decisions about other subjects.
"""

from collections.abc import Mapping, Sequence
from random import Random

Name = tuple[str, str, int, int]
"""Identifier of a decision: stream, subject, location (a link or an instance), and sequence number."""

Decisions = dict[Name, int]
"""The nonzero decisions of a run, in order."""


class Stream:
    """A seeded stream of random decisions for one part of the simulation.

    Subclasses record or replay the decisions.
    """

    __slots__ = ("name", "random")

    def __init__(self, name: str, random: Random) -> None:
        self.name: str = name
        self.random: Random = random
        """The random generator from which decisions are drawn."""

    def chance(self, what: str, where: int, rate: float) -> bool:
        """Return True with probability `rate`."""
        return rate > 0.0 and self.random.random() < rate

    def below(self, what: str, where: int, bound: int) -> int:
        """Return a random integer in `range(bound)`."""
        return int(self.random.random() * bound)

    def among[T](self, what: str, where: int, options: Sequence[T]) -> T:
        """Return a random element of `options`.

        If shrinking removes this decision, a replay returns the first element.
        """
        return options[self.below(what, where, len(options))]


class _NamingStream(Stream):
    """A random stream that assigns a unique identifier to each decision."""

    __slots__ = ("_asked", "_decisions")

    def __init__(self, name: str, random: Random, decisions: Decisions) -> None:
        super().__init__(name, random)
        self._decisions = decisions
        self._asked: dict[tuple[str, int], int] = {}

    def _next_name(self, what: str, where: int) -> Name:
        count = self._asked.get((what, where), 0)
        self._asked[what, where] = count + 1
        return self.name, what, where, count


class RecordingStream(_NamingStream):
    """A stream that draws the same decisions as a plain `Stream` and records them."""

    def _note(self, what: str, where: int, answer: int) -> None:
        name = self._next_name(what, where)
        # Replaying treats a missing decision as 0, so zeros need not be stored.
        if answer:
            self._decisions[name] = int(answer)

    def chance(self, what: str, where: int, rate: float) -> bool:
        """Return True with probability `rate`, and record the decision."""
        answer = super().chance(what, where, rate)
        self._note(what, where, answer)
        return answer

    def below(self, what: str, where: int, bound: int) -> int:
        """Return a random integer in `range(bound)`, and record it."""
        answer = super().below(what, where, bound)
        self._note(what, where, answer)
        return answer


class ScriptedStream(_NamingStream):
    """A stream that replays recorded decisions, and returns the default for all others."""

    def _answer(self, what: str, where: int) -> int:
        return self._decisions.get(self._next_name(what, where), 0)

    def chance(self, what: str, where: int, rate: float) -> bool:
        """Return the recorded decision.

        An event of probability 0 never happens, because the faults may end earlier than in the recorded run.
        """
        return bool(self._answer(what, where)) and rate > 0

    def below(self, what: str, where: int, bound: int) -> int:
        """Return the recorded decision, clamped to the valid range."""
        return min(self._answer(what, where), bound - 1)


class Choices:
    """The independent random streams for one simulated run.

    Each part of the simulation has its own stream, so that its draws do not affect the other parts.

    `crash` covers the planned faults, and `moves` the moves of the adversary.
    """

    def __init__(self, seed: int, *, record: bool = False, decisions: Mapping[Name, int] | None = None) -> None:
        self.seed: int = seed
        self.recorded: Decisions | None = {} if record else None
        """The random decisions made so far, if recording is enabled."""
        self.replayed: Mapping[Name, int] | None = decisions
        """The decisions that the run follows, if it is a replay."""
        self.network: Stream = self._stream("network", decisions)
        self.disk: Stream = self._stream("disk", decisions)
        self.crash: Stream = self._stream("crash", decisions)
        self.clock: Stream = self._stream("clock", decisions)
        self.moves: Stream = self._stream("moves", decisions)

    def _stream(self, name: str, decisions: Mapping[Name, int] | None) -> Stream:
        random = self.random(name)
        if decisions is not None:
            return ScriptedStream(name, random, dict(decisions))
        if self.recorded is not None:
            return RecordingStream(name, random, self.recorded)
        return Stream(name, random)

    def random(self, *concern: object) -> Random:
        """Return a separate random generator for details that are not recorded, such as which bytes a crash tears."""
        return Random("/".join(map(str, (self.seed, *concern))))
