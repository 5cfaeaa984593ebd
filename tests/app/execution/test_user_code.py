"""What a state machine raises becomes a result, equal on every replica, or stops its node."""

from __future__ import annotations

import errno
import resource
import sqlite3
import sys
import warnings
import zoneinfo
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from decimal import Decimal, getcontext, localcontext
from functools import partial
from typing import Any

import pytest
from hypothesis import given, strategies as st

from bftkit.app.execution import user_code
from bftkit.app.execution.context import caller, command_context
from bftkit.app.execution.machine_check import require_machine
from bftkit.app.execution.requests import CommandFailure, Result, decode_result, encode_result
from bftkit.app.execution.user_code import (
    HEADROOM,
    HIGHEST_LIMIT,
    MAX_REASON_CHARACTERS,
    SKIPPED,
    CommandRunner,
    FailedCall,
    run_near_fixed_depth,
)
from bftkit.batteries.counter import Counter
from bftkit.core.batch import CommittedBatch
from bftkit.errors import ApplicationError, ConfigurationError, Rejected

HEIGHT = 7


class Single:
    """Does what the commands name; its results count the commands that it has executed."""

    def __init__(self, **effects: Callable[[], Any]) -> None:
        self.effects = {name.encode(): effect for name, effect in effects.items()}
        self.seen: list[bytes] = []

    def apply(self, command: bytes) -> Any:
        self.seen.append(command)
        effect = self.effects.get(command)
        return b"%d" % len(self.seen) if effect is None else effect()


class Several(Single):
    """Yields the same results from a generator."""

    def apply_batch(self, commands: Sequence[bytes]) -> Iterator[Any]:
        for command in commands:
            yield self.apply(command)


class Whole(Single):
    """Has an `apply_batch` of its own."""

    def __init__(self, apply_batch: Callable[[Sequence[bytes]], Any]) -> None:
        super().__init__()
        self.apply_batch = apply_batch


BOTH = pytest.mark.parametrize("kind", [Single, Several])


def raising(error: BaseException) -> Callable[[], bytes]:
    def effect() -> bytes:
        raise error

    return effect


def run(machine: Any, *commands: bytes, skip: Sequence[int] = (), **fields: Any) -> list[Result]:
    runner = CommandRunner(machine, frozenset((HEIGHT, index) for index in skip))
    return runner.run(CommittedBatch(0, HEIGHT, list(commands), **fields))


# --- Exceptions that are results -------------------------------------------------------------------------------------


class Silent(Rejected):
    """A refusal that never got its reason."""

    def __init__(self) -> None:
        pass


@BOTH
@pytest.mark.parametrize(
    ("error", "failure"),
    [
        (Rejected("sold out"), CommandFailure("", "sold out")),
        (Rejected("é" * 5_000), CommandFailure("", "é" * MAX_REASON_CHARACTERS)),
        (Rejected("\ud800!"), CommandFailure("", "?!")),
        (Rejected(5), CommandFailure("")),  # type: ignore[arg-type]  # what a careless program does
        (Silent(), CommandFailure("", "", ("Silent",))),
        (KeyError(id(object())), CommandFailure("KeyError")),
        (type("x" * 5_000, (Exception,), {})(), CommandFailure("x" * MAX_REASON_CHARACTERS)),
        (OSError("no errno"), CommandFailure("OSError")),
        (TimeoutError(), CommandFailure("TimeoutError")),
        (ExceptionGroup("two", [KeyError(), OSError()]), CommandFailure("ExceptionGroup")),
        (RecursionError(), CommandFailure("RecursionError")),
        (StopIteration(), None),
    ],
)
def test_an_exception_is_the_result_of_its_command_alone(kind, error, failure):
    if failure is None:  # Python replaces it in a generator
        failure = CommandFailure("RuntimeError" if kind is Several else "StopIteration")
    machine = kind(bad=raising(error))
    assert run(machine, b"a", b"bad", b"b", b"bad") == [b"1", failure, b"3", failure]
    assert machine.seen == [b"a", b"bad", b"b", b"bad"]
    assert decode_result(encode_result(failure)) == failure
    assert len(encode_result(failure)) <= len(failure)


@BOTH
@pytest.mark.parametrize("wrong", [None, "text", 5, bytearray(b"x"), [b"x"]])
def test_a_result_that_is_not_bytes_is_a_type_error(kind, wrong):
    assert run(kind(bad=lambda: wrong), b"bad", b"a") == [CommandFailure("TypeError"), b"2"]


# --- Exceptions that stop one node -----------------------------------------------------------------------------------


@BOTH
@pytest.mark.parametrize(
    "error",
    [
        MemoryError(),
        OSError(errno.ENOSPC, "no space"),
        FileNotFoundError(errno.ENOENT, "gone"),
        ModuleNotFoundError("numpy"),
        SystemError(),
        SystemExit(3),
        KeyboardInterrupt(),
        ExceptionGroup("deep", [KeyError(), ExceptionGroup("inner", [MemoryError()])]),
        BaseExceptionGroup("mixed", [KeyError(), SystemExit()]),
    ],
)
def test_an_exception_that_may_concern_one_machine_alone_stops_the_node(kind, error):
    with pytest.raises(ApplicationError, match=rf'at command {HEIGHT}/1\. .* add "{HEIGHT}/1" to skip') as raised:
        run(kind(bad=raising(error)), b"a", b"bad")
    assert raised.value.__cause__ is error


def rejecting(effect: Callable[[], Any]) -> Callable[[], Any]:
    def wrapped() -> Any:
        try:
            return effect()
        except BaseException:
            raise Rejected("invalid") from None

    return wrapped


def test_a_fault_of_the_machine_stops_the_node_even_if_it_is_wrapped():
    caused = ValueError()
    caused.__cause__ = OSError(errno.EIO, "disk")
    for effect in (rejecting(rejecting(raising(MemoryError()))), raising(caused)):
        with pytest.raises(ApplicationError):
            run(Single(bad=effect), b"bad")


def test_other_chains_of_exceptions_are_results():
    cyclic = KeyError()
    cyclic.__cause__ = cyclic
    try:
        raise OSError(errno.EIO, "the surrounding program handles this")
    except OSError:
        results = run(Single(a=raising(cyclic), b=rejecting(sys.exit)), b"a", b"b")
    assert [each.exception for each in results] == ["KeyError", "Rejected"]


def test_a_warning_stops_the_node_only_if_a_filter_raises_it():
    with warnings.catch_warnings():
        warnings.resetwarnings()
        assert run(Single(bad=raising(UserWarning())), b"bad")[0].exception == "UserWarning"
        warnings.simplefilter("error")
        with pytest.raises(ApplicationError):
            run(Single(bad=partial(warnings.warn, "old")), b"bad")


def test_sqlite_stops_the_node_only_for_its_storage():
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("PRAGMA max_page_count = 1")
        assert run(Single(bad=partial(database.execute, "nonsense")), b"bad")[0].exception == "OperationalError"
        with pytest.raises(ApplicationError, match="full"):
            run(Single(bad=partial(database.execute, "CREATE TABLE t (a)")), b"bad")


def test_every_invalid_zone_name_has_the_same_result():
    for name in ("Europe", "x" * 300, "No/Where", "", "a/" * 400 + "b", "../x", "zone.tab", "UTC/x", "__init__/x"):
        look_up = partial(zoneinfo.ZoneInfo, name)
        results = run(Single(bare=look_up, caught=rejecting(look_up)), b"bare", b"caught")
        assert [each.exception for each in results] == ["ZoneInfoNotFoundError", "Rejected"]


def test_a_machine_without_time_zones_stops(monkeypatch):
    monkeypatch.setitem(sys.modules, "tzdata.zoneinfo", None)
    zoneinfo.reset_tzpath([])
    try:
        with pytest.raises(ApplicationError):
            run(Single(bad=partial(zoneinfo.ZoneInfo.no_cache, "Japan")), b"bad")
    finally:
        zoneinfo.reset_tzpath()


def test_a_changed_limit_on_the_digits_of_integers_is_refused():
    sys.set_int_max_str_digits(0)
    try:
        with pytest.raises(ConfigurationError, match="int_max_str_digits"):
            require_machine(Counter())
    finally:
        sys.set_int_max_str_digits(sys.int_info.default_max_str_digits)


# --- apply_batch -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("place", range(4))
def test_where_apply_batch_raises_that_command_has_failed_and_the_rest_is_executed(place):
    commands = [b"a", b"b", b"c", b"d"]
    commands[place] = b"bad"
    expected: list[Result] = [b"1", b"2", b"3", b"4"]
    expected[place] = CommandFailure("KeyError")
    machine = Several(bad=raising(KeyError()))
    assert run(machine, *commands) == expected
    assert machine.seen == commands


def test_wrong_numbers_of_results_are_errors_of_single_commands():
    calls: list[list[bytes]] = []

    def yielding(*results: bytes, error: Exception | None = None) -> Whole:
        def apply_batch(commands):
            calls.append(list(commands))
            yield from results
            if error is not None:
                raise error

        calls.clear()
        return Whole(apply_batch)

    wrong = CommandFailure("ValueError")
    assert run(yielding(b"x"), b"a", b"b", b"c") == [b"x", wrong, b"x"], "too few: the next command has no result"
    assert calls == [[b"a", b"b", b"c"], [b"c"]]
    assert run(yielding(b"x", b"y", b"z"), b"a", b"b") == [b"x", wrong], "too many: the last command is in doubt"
    assert run(yielding(b"x", b"y", error=KeyError()), b"a", b"b") == [b"x", CommandFailure("KeyError")]
    assert calls == [[b"a", b"b"]]
    assert run(Whole(lambda commands: None), b"a", b"b") == [CommandFailure("TypeError")] * 2


def endless() -> bytes:
    return endless()


EFFECTS = {
    "reject": raising(Rejected("no")),
    "fail": raising(KeyError()),
    "text": lambda: "text",
    "recurse": endless,
}


@pytest.mark.full
@given(st.lists(st.sampled_from([b"x", b"y", *(name.encode() for name in EFFECTS)])), st.sets(st.integers(0, 9)))
def test_apply_and_apply_batch_give_equal_results(commands, skip):
    single, several = Single(**EFFECTS), Several(**EFFECTS)
    results = run(single, *commands, skip=tuple(skip))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(user_code, "MAX_APPLY_BATCH", 4)
        assert run(several, *commands, skip=tuple(skip)) == results
    assert len(results) == len(commands)
    assert several.seen == single.seen == [command for place, command in enumerate(commands) if place not in skip]
    assert {place for place, result in enumerate(results) if result == SKIPPED} == {
        place for place in skip if place < len(commands)
    }


# --- What surrounds a command ----------------------------------------------------------------------------------------


@BOTH
def test_skipped_commands_are_those_of_one_height(kind):
    machine = kind()
    assert run(machine, b"a", b"b", b"c", skip=[1]) == [b"1", SKIPPED, b"2"]
    runner = CommandRunner(machine, frozenset({(HEIGHT, 0)}))
    assert runner.run(CommittedBatch(0, HEIGHT + 1, [b"d"])) == [b"3"]


@BOTH
def test_a_command_knows_its_client_and_the_version_of_the_application(kind):
    machine = kind(who=lambda: caller(), version=lambda: b"%d" % command_context().application_version)
    clients = ((b"alice", 2), (b"bob", 1))
    assert run(machine, b"who", b"version", b"who", clients=clients, application_version=3) == [b"alice", b"3", b"bob"]
    with pytest.raises(RuntimeError, match="no command is being executed"):
        caller()


@BOTH
def test_a_recursion_ends_at_the_same_depth_wherever_the_node_calls(kind):
    def nest(calls: int, function: Callable[[], Any]) -> Any:
        return nest(calls - 1, function) if calls else function()

    def count() -> int:
        entered = 0

        def enter() -> None:
            nonlocal entered
            entered += 1
            enter()

        assert run(kind(deep=enter), b"deep") == [CommandFailure("RecursionError")]
        return entered

    counts = {nest(calls, count) for calls in (0, 1, 7, 30)}
    counts.add(run_near_fixed_depth(count))
    assert len(counts) == 1
    assert HEADROOM - 20 < counts.pop() <= HEADROOM


@BOTH
def test_exceptions_other_than_rejected_are_reported(kind):
    error, failed = KeyError("why"), list[FailedCall]()
    runner = CommandRunner(kind(bad=raising(error), no=raising(Rejected("no"))), report=failed.append)
    runner.run(CommittedBatch(0, HEIGHT, [b"a", b"no", b"bad"]))
    assert failed == [FailedCall(HEIGHT, 2, error)]


def test_a_failed_query_is_reported_and_answered():
    error, failed = ZeroDivisionError(), list[FailedCall]()

    class Asked:
        apply = None

        def query(self, request: bytes) -> bytes:
            raise error if request else Rejected("empty")

    runner = CommandRunner(Asked(), report=failed.append)
    assert runner.query(b"?", 7) == CommandFailure("ZeroDivisionError")
    assert runner.query(b"", 7) == CommandFailure("", "empty")
    assert failed == [FailedCall(7, None, error)]


class Evil(Rejected):
    """Fails at whatever is asked of it."""

    def __init__(self) -> None:
        pass

    @property
    def reason(self) -> str:  # type: ignore[override]  # users may do that
        raise ZeroDivisionError

    def __repr__(self) -> str:
        raise ZeroDivisionError


class EvilMemory(MemoryError):
    def __repr__(self) -> str:
        raise ZeroDivisionError


@BOTH
def test_exceptions_that_raise_when_they_are_looked_at_do_no_harm(kind):
    assert run(kind(evil=raising(Evil())), b"evil") == [CommandFailure("", "", ("Evil",))]
    with pytest.raises(ApplicationError, match="EvilMemory"):
        run(kind(evil=raising(EvilMemory())), b"evil")


@BOTH
def test_decimal_numbers_follow_one_rule(kind):
    machine = kind(third=lambda: str(Decimal(1) / 3).encode())
    with localcontext() as context:
        context.prec = 3
        assert run(machine, b"third") == [b"0.3333333333333333333333333333"]


def test_a_recursion_limit_that_is_too_high_is_refused():
    limit = sys.getrecursionlimit()
    sys.setrecursionlimit(HIGHEST_LIMIT * 2)
    try:
        with pytest.raises(ConfigurationError, match="the same stack space"):
            require_machine(Counter())
    finally:
        sys.setrecursionlimit(limit)


def test_calls_on_the_event_loop_map_no_memory_at_any_depth():
    def descend(depth):
        for _ in range(1_000 if depth else 0):
            descend(0)
        if depth:
            descend(depth - 1)

    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    run_near_fixed_depth(lambda: descend(600))
    assert resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before < 1_000


@BOTH
def test_a_changed_decimal_context_reaches_neither_the_next_client_nor_the_node(kind):
    def coarsen() -> bytes:
        getcontext().prec -= 1
        return b"%d" % getcontext().prec

    with localcontext(prec=5):
        assert run(kind(less=coarsen), b"less", b"less", clients=((b"alice", 1), (b"bob", 1))) == [b"27", b"27"]
        assert getcontext().prec == 5
