"""Check whether a history of client operations is linearizable.

`check_history` searches for an order of the operations that a sequential object allows and real time does not forbid
(Wing and Gong, JPDC 1993; Lowe, "Testing for linearizability", 2017). It searches for each key separately, as
linearizability is local (Herlihy and Wing, TOPLAS 1990, §3.2). `check_by_index` needs no search: if each reply contains
its position in the log, there is only one order to check.

An operation whose outcome is unknown may take effect at any time after its call, or never.
"""

from bisect import bisect_left
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from itertools import accumulate, groupby, islice
from typing import Any

import msgspec

MAX_STATES = 2_000_000
"""Maximum number of search states to visit per key before the check is declared inconclusive."""

NEVER = 1 << 100
"""A timestamp that is later than every real timestamp."""

MAX_UNKNOWN_SHARE = 0.2
"""Maximum fraction of operations with an unknown outcome in a conclusive run."""


class Operation(msgspec.Struct, frozen=True, gc=False):
    """A client call and its outcome.

    All timestamps must come from the same clock, in any unit.
    """

    client: int
    called: int
    returned: int | None
    """Completion time of the call, or None if its outcome is unknown."""
    input: Any
    output: Any = None
    """The reply, or None if the outcome is unknown."""
    key: Hashable = None
    """The object that the operation accesses."""
    index: tuple[int, ...] | None = None
    """The operation's position in the log, such as its block height, if the reply includes one."""


def _no_reads(given: Any, output: Any) -> bool:
    return False


class Model(msgspec.Struct, frozen=True):
    """The sequential specification of an object: its initial state and transition function."""

    initial: Hashable
    step: Callable[[Any, Any], tuple[Any, Any]]
    """A function that maps a state and an input to the new state and the expected output."""
    reads: Callable[[Any, Any], bool] = _no_reads
    """A predicate that tells whether an operation is read-only, given its input and its output (None if unknown).

    This is only an optimisation: the search orders a matching read immediately, without trying alternatives.
    """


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

    A history is invalid if an operation returned before it was called.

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
    before: "_Configuration | None" = None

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


def check_by_index(operations: Iterable[Operation], model: Model) -> HistoryVerdict:
    """Check linearizability by replaying each object's operations in log order.

    The check is exact, and only needs to search among operations whose order the log does not determine.

    Operations with equal indices were executed together, in an unknown order. An operation without an index, usually
    one of unknown outcome, may take any position among the others that real time allows.
    """
    history = list(operations)
    known = [one for one in history if one.index is not None]
    problem = _order_problem(known)
    if problem is not None:
        return problem
    moments = _LogicalTime(known)
    for key, part in partition(history).items():
        verdict = check_history([moments.timed(one) for one in part], model)
        if not verdict.ok:
            return msgspec.structs.replace(verdict, key=key, reason=f"in the order of the log, {verdict.reason}")
    return GOOD


class _LogicalTime:
    """Maps log positions to logical time, in which operations are instantaneous and a batch is simultaneous."""

    def __init__(self, known: Sequence[Operation]) -> None:
        self._places = {index: 2 * place for place, index in enumerate(sorted({_index_of(one) for one in known}))}
        returned = sorted((one.returned, self._place(one)) for one in known if one.returned is not None)
        called = sorted(((one.called, self._place(one)) for one in known), reverse=True)
        self._returns = [time for time, _ in returned]
        self._latest = list(accumulate((place for _, place in returned), max))
        self._calls = [-time for time, _ in called]
        self._earliest = list(accumulate((place for _, place in called), min))

    def _place(self, one: Operation) -> int:
        return self._places[_index_of(one)]

    def timed(self, one: Operation) -> Operation:
        """Return a copy of an operation with its timestamps converted to logical time."""
        if one.index is not None:
            moment = self._place(one)
            return msgspec.structs.replace(one, called=moment, returned=moment)
        before = bisect_left(self._returns, one.called)
        called = self._latest[before - 1] + 1 if before else -1
        if one.returned is None:
            return msgspec.structs.replace(one, called=called)
        after = bisect_left(self._calls, -one.returned)
        returned = self._earliest[after - 1] - 1 if after else NEVER - 1
        return msgspec.structs.replace(one, called=called, returned=returned)


def _index_of(operation: Operation) -> tuple[int, ...]:
    return operation.index or ()


def _order_problem(operations: Sequence[Operation]) -> HistoryVerdict | None:
    """Check that the log order is consistent with real time across all objects.

    An operation that returned before another was called must come before it in the log, and not in the same batch.
    """
    latest: Operation | None = None
    for _, together in groupby(sorted(operations, key=_index_of), key=_index_of):
        batch = list(together)
        latest = max(batch if latest is None else [latest, *batch], key=lambda one: one.called)
        for one in batch:
            if one.returned is not None and one.returned < latest.called:
                reason = f"{one.index} returned before {latest.index} was called, but does not precede it in the log"
                return HistoryVerdict(False, one.key, reason, (latest,), (one,))
    return None


def history_problem(operations: Sequence[Operation], *, seconds: float, least_per_second: float) -> str | None:
    """Return why a run is inconclusive even if its history is linearizable, or None.

    A run is inconclusive if it has too few operations, or too many with an unknown outcome.
    """
    known = sum(one.returned is not None for one in operations)
    if known < least_per_second * seconds:
        return f"{known} operations in {seconds:.0f} s are fewer than {least_per_second:g} a second"
    unknown = len(operations) - known
    if unknown > MAX_UNKNOWN_SHARE * len(operations):
        return f"{unknown} of {len(operations)} operations have no known outcome"
    return None


# --- Built-in models ------------------------------------------------------------------------------------------------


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


def _counter(state: Any, command: tuple[Any, ...]) -> tuple[Any, Any]:
    match command:
        case ("get",):
            return state, state
        case ("add", number):
            return state + number, state + number
    raise ValueError(f"unknown counter command {command!r}: use get or add")


COUNTER = Model(0, _counter, _reads)
"""A counter that starts at 0.

`("get",)` returns the value, and `("add", number)` returns the new value.
"""
