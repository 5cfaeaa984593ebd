"""Check whether a history of client operations is linearizable.

`check_history` searches for an order of the operations that a sequential object allows and real time does not forbid
(Wing and Gong, JPDC 1993; Lowe, "Testing for linearizability", 2017). It searches for each key separately, as
linearizability is local (Herlihy and Wing, TOPLAS 1990, §3.2).

An operation whose outcome is unknown may take effect at any time after its call, or never.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any

import msgspec

MAX_STATES = 2_000_000
"""Maximum number of search states to visit per key before the check is declared inconclusive."""

NEVER = 1 << 100
"""A timestamp that is later than every real timestamp."""


class Operation(msgspec.Struct, frozen=True, gc=False):
    """A client call and its outcome.

    All timestamps must come from the same clock, in any unit.

    Attributes:
        client: The number of the client that made the call.
        called: Start time of the call.
        returned: Completion time of the call, or None if its outcome is unknown.
        input: The request, as `Model.step` receives it.
        output: The reply, or None if the outcome is unknown.
        key: The object that the operation accesses.
    """

    client: int
    called: int
    returned: int | None
    input: Any
    output: Any = None
    key: Hashable = None


def _no_reads(given: Any, output: Any) -> bool:
    return False


class Model(msgspec.Struct, frozen=True):
    """The sequential specification of an object: its initial state and transition function.

    Attributes:
        initial: The state before the first operation.
        step: A function that maps a state and an input to the new state and the expected output.
        reads: A predicate that tells whether an operation is read-only, given its input and its output (None if
            unknown).

            This is only an optimisation: the search orders a matching read immediately, without trying alternatives.
    """

    initial: Hashable
    step: Callable[[Any, Any], tuple[Any, Any]]
    reads: Callable[[Any, Any], bool] = _no_reads


class HistoryVerdict(msgspec.Struct, frozen=True):
    """The result of a linearizability check."""

    linearizable: bool | None
    """Whether the history is linearizable, or None if the search gave up.

    None must not be treated as success.
    """
    key: Hashable = None
    """The key whose history failed the check."""
    reason: str = ""
    prefix: tuple[Operation, ...] = ()
    """The longest valid sequence of operations that the search found for `key`."""
    stuck: tuple[Operation, ...] = ()
    """The operations that the search tried, without success, to order after `prefix`."""

    @property
    def ok(self) -> bool:
        """Return whether a valid order was found."""
        return self.linearizable is True


GOOD = HistoryVerdict(True)


def partition(operations: Iterable[Operation]) -> dict[Hashable, list[Operation]]:
    """Group operations by key."""
    parts: dict[Hashable, list[Operation]] = {}
    for operation in operations:
        parts.setdefault(operation.key, []).append(operation)
    return parts


def check_history(operations: Iterable[Operation], model: Model, *, max_states: int = MAX_STATES) -> HistoryVerdict:
    """Check whether a history is linearizable, one key at a time.

    A history is invalid if an operation returned before it was called. The search suits some thousands of operations
    for each key, because its time and memory grow at least quadratically.

    Args:
        operations: The history, in any order.
        model: The sequential specification that every object must follow.
        max_states: Maximum number of configurations to visit per key.

    Returns:
        The verdict for the first key that fails or is inconclusive, or a passing verdict if there is no such key.
    """
    for key, part in partition(operations).items():
        verdict = _Search(key, part, model, max_states).run()
        if not verdict.ok:
            return verdict
    return GOOD


class _Configuration(msgspec.Struct, gc=False):
    """A node in the search tree: the operations ordered so far and the resulting state."""

    done: int
    """The operations ordered so far, as a bit mask."""
    state: Any
    last: int = -1
    before: _Configuration | None = None

    def order(self) -> list[int]:
        """Return the indices of the operations that led to this configuration, in order."""
        found, place = [], self
        while place.before is not None:
            found.append(place.last)
            place = place.before
        return found[::-1]


class _Seen:
    """The search states visited so far."""

    def __init__(self, needed: int) -> None:
        self._needed = needed
        self._spent: dict[tuple[int, Any], list[int]] = {}
        self.count = 0

    def is_new(self, place: _Configuration) -> bool:
        """Record a configuration, or return False if a visited configuration subsumes it.

        A subsumes B if both have the same state and completed operations, and A used only a subset of the operations
        with unknown outcome that B used. Every continuation of B is then also a continuation of A.
        """
        spent = place.done & ~self._needed
        before = self._spent.setdefault((place.done & self._needed, place.state), [])
        # `less` is a subset of `spent`: the visited configuration still has every choice that this one has.
        if any(less & ~spent == 0 for less in before):
            return False
        before.append(spent)
        self.count += 1
        return True


class _Search:
    """Depth-first search over (completed operations, state), visiting each configuration once.

    Operations are sorted by call time, and a set of them is a bit mask. An operation may come next if it was called
    before the first return of the remaining ones.

    Each operation of unknown outcome would double the search. Two rules prevent that: skip a configuration that differs
    from a visited one only in having used more of them, and never order one of them before an equal one that was called
    earlier.
    """

    def __init__(self, key: Hashable, operations: Sequence[Operation], model: Model, max_states: int) -> None:
        self._key = key
        self._model = model
        self._max_states = max_states
        # An unanswered read has no effect and no output to explain.
        told = [one for one in operations if one.returned is not None or not model.reads(one.input, None)]
        self._operations = sorted(told, key=lambda one: one.called)
        self._needed = sum(1 << index for index, one in enumerate(self._operations) if one.returned is not None)
        self._calls = [one.called for one in self._operations]
        self._returns = [NEVER if one.returned is None else one.returned for one in self._operations]
        self._reads = [model.reads(one.input, one.output) for one in self._operations]
        self._earlier_twins = self._find_twins()
        self._best: list[int] = []
        self._stuck: list[int] = []

    def run(self) -> HistoryVerdict:
        """Run the search, and return the verdict for this key."""
        for one in self._operations:
            if one.returned is not None and one.returned < one.called:
                return HistoryVerdict(False, self._key, "an operation returned before it was called", (), (one,))
        seen = _Seen(self._needed)
        start = _Configuration(0, self._model.initial)
        seen.is_new(start)
        # One stack for each number of used operations with unknown outcome; configurations with the fewest come first.
        stacks = [[start]]
        for spent, stack in enumerate(stacks):
            while stack:
                place = stack.pop()
                if place.done & self._needed == self._needed:
                    return GOOD
                later = [after for after in self._after(place) if seen.is_new(after)]
                for after in later:
                    more = self._operations[after.last].returned is None
                    if more and spent + 1 == len(stacks):
                        stacks.append([])
                    stacks[spent + more].append(after)
                if not later:
                    self._remember(place)
                if seen.count > self._max_states:
                    return HistoryVerdict(
                        None, self._key, f"the search gave up after {self._max_states} configurations"
                    )
        order = tuple(self._operations[index] for index in self._best)
        stuck = tuple(self._operations[index] for index in self._stuck)
        return HistoryVerdict(False, self._key, "no order of the operations is possible", order, stuck)

    def _after(self, place: _Configuration) -> Iterator[_Configuration]:
        """Yield the successors of a search state, ending with the most promising successor."""
        for index in self._candidates(place.done, place.state):
            operation = self._operations[index]
            state, output = self._model.step(place.state, operation.input)
            if operation.returned is None or output == operation.output:
                yield _Configuration(place.done | 1 << index, state, index, place)

    def _find_twins(self) -> list[int]:
        """Map each operation of unknown outcome to the previous such operation with the same input, as a bit mask."""
        unknown: list[int] = []
        twins = []
        for index, one in enumerate(self._operations):
            twin = 0
            if one.returned is None:
                same = (other for other in reversed(unknown) if self._operations[other].input == one.input)
                twin = sum(1 << other for other in islice(same, 1))
                unknown.append(index)
            twins.append(twin)
        return twins

    def _candidates(self, done: int, state: Any) -> list[int]:
        """Return the operations that may be ordered next, from least to most promising."""
        writes, reads = self._next(done)
        for index in reads:
            one = self._operations[index]
            if self._model.step(state, one.input)[1] == one.output:
                return [index]  # a read changes nothing, so ordering it first rules out no continuation
        if len(writes) > 1:
            # Try the operation that returned first; those that never returned come last.
            writes.sort(key=self._returns.__getitem__, reverse=True)
        return writes

    def _next(self, done: int) -> tuple[list[int], list[int]]:
        """Return the remaining writes and reads that were called before any remaining operation returned."""
        calls, returns, is_read = self._calls, self._returns, self._reads
        first_return = NEVER
        found: list[int] = []
        # The lowest operation that is not ordered yet: everything below it is done.
        index = (~done & (done + 1)).bit_length() - 1
        rest = done >> index
        for called in calls[index:]:
            if called > first_return:
                break
            if not rest & 1 and self._earlier_twins[index] & ~done == 0:
                found.append(index)
                first_return = min(first_return, returns[index])
            index += 1
            rest >>= 1
        writes: list[int] = []
        reads: list[int] = []
        for index in found:
            if calls[index] <= first_return:
                (reads if is_read[index] else writes).append(index)
        return writes, reads

    def _remember(self, place: _Configuration) -> None:
        order = place.order()
        if len(order) > len(self._best) or not self._stuck:
            self._best = order
            writes, reads = self._next(place.done)
            self._stuck = sorted(writes + reads)


def _register(state: Any, command: tuple[Any, ...]) -> tuple[Any, Any]:
    match command:
        case ("get",):
            return state, state
        case ("put", value):
            return value, None
        case ("delete",):
            return None, state is not None
        case ("cas", expected, value):
            return (value, True) if state == expected else (state, False)
    raise ValueError(f"unknown register command {command!r}: use get, put, delete or cas")


def _reads(command: tuple[Any, ...], output: Any) -> bool:
    return command[0] == "get" or (output is False and command[0] in ("cas", "delete"))


REGISTER = Model(None, _register, _reads)
"""A compare-and-swap register that is initially empty.

`("get",)` returns the value, `("put", value)` returns None, `("delete",)` returns whether a value existed, and `("cas",
expected, value)` returns whether the swap succeeded.
"""
