"""What a state machine raises becomes a result, equal on every replica, or stops its node."""

import errno
import sqlite3
import sys
import warnings
import zoneinfo
from collections.abc import Callable
from contextlib import closing
from decimal import Decimal, getcontext, localcontext
from functools import partial
from typing import Any

import msgspec
import pytest
from hypothesis import given, strategies as st

from bftkit import Caller, Replicated, command, query
from bftkit.apps.replicated import BlockHeader, Limits
from bftkit.apps.replicated.batteries.counter import Counter
from bftkit.apps.replicated.execution.context import caller, command_context
from bftkit.apps.replicated.execution.results import CommandFailure, Result
from bftkit.apps.replicated.execution.user_code import (
    HEADROOM,
    HIGHEST_LIMIT,
    MAX_REASON_CHARACTERS,
    CommandRunner,
    FailedCall,
)
from bftkit.apps.replicated.model.machine import state_machine_of
from bftkit.errors import ApplicationError, ConfigurationError, Rejected
from tests.apps.replicated.execution.raw_machines import RawSum, raw
from tests.apps.replicated.model.hosted import run_block

HEIGHT = 7


def scripted(**effects: Callable[[], Any]) -> Any:
    """Return a machine that calls the effect which a command names. Other commands count the calls in `seen`."""
    seen: list[bytes] = []

    class Scripted(Replicated):
        @command
        def apply(self, data: bytes) -> bytes:
            seen.append(data)
            effect = effects.get(data.decode())
            return b"%d" % len(seen) if effect is None else effect()

    machine = raw(Scripted())
    machine.seen = seen
    return machine


def raising(error: BaseException) -> Callable[[], bytes]:
    def effect() -> bytes:
        raise error

    return effect


def run(machine: Any, *commands: bytes) -> list[Result]:
    return run_block(CommandRunner(machine), *commands, header=BlockHeader(HEIGHT))


def run_as(machine: Any, *calls: tuple[Caller, bytes], version: int = 1) -> list[Result]:
    results: list[Result] = []
    CommandRunner(machine).run(BlockHeader(HEIGHT), version, Limits(), calls, results)
    return results


# --- Exceptions that are results -------------------------------------------------------------------------------------


class Silent(Rejected):
    """A refusal that never got its reason."""

    def __init__(self) -> None:
        pass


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
        (StopIteration(), CommandFailure("StopIteration")),
        (SystemExit(3), CommandFailure("SystemExit")),
    ],
)
def test_an_exception_is_the_result_of_its_command_alone(error, failure):
    machine = scripted(bad=raising(error))
    assert run(machine, b"a", b"bad", b"b", b"bad") == [b"1", failure, b"3", failure]
    assert machine.seen == [b"a", b"bad", b"b", b"bad"]
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(failure), type=CommandFailure) == failure


@pytest.mark.parametrize("wrong", [None, "text", 5, [b"x"]])
def test_a_result_of_another_type_is_a_type_error(wrong):
    assert run(scripted(bad=lambda: wrong), b"bad", b"a") == [CommandFailure("TypeError"), b"2"]


# --- Exceptions that stop one node -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "error",
    [
        MemoryError(),
        OSError(errno.ENOSPC, "no space"),
        FileNotFoundError(errno.ENOENT, "gone"),
        ModuleNotFoundError("numpy"),
        SystemError(),
        KeyboardInterrupt(),
        ExceptionGroup("deep", [KeyError(), ExceptionGroup("inner", [MemoryError()])]),
        BaseExceptionGroup("mixed", [KeyError(), KeyboardInterrupt()]),
    ],
)
def test_an_exception_that_may_concern_one_machine_alone_stops_the_node(error):
    with pytest.raises(ApplicationError, match=rf"at command {HEIGHT}/1$") as raised:
        run(scripted(bad=raising(error)), b"a", b"bad")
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
            run(scripted(bad=effect), b"bad")


def test_other_chains_of_exceptions_are_results():
    cyclic = KeyError()
    cyclic.__cause__ = cyclic
    try:
        raise OSError(errno.EIO, "the surrounding program handles this")
    except OSError:
        results = run(scripted(a=raising(cyclic), b=rejecting(sys.exit)), b"a", b"b")
    assert [each.exception for each in results] == ["KeyError", "Rejected"]


def test_a_warning_stops_the_node_only_if_a_filter_raises_it():
    with warnings.catch_warnings():
        warnings.resetwarnings()
        assert run(scripted(bad=raising(UserWarning())), b"bad")[0].exception == "UserWarning"
        warnings.simplefilter("error")
        with pytest.raises(ApplicationError):
            run(scripted(bad=partial(warnings.warn, "old")), b"bad")


def test_sqlite_stops_the_node_only_for_its_storage():
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("PRAGMA max_page_count = 1")
        assert run(scripted(bad=partial(database.execute, "nonsense")), b"bad")[0].exception == "OperationalError"
        with pytest.raises(ApplicationError, match="full"):
            run(scripted(bad=partial(database.execute, "CREATE TABLE t (a)")), b"bad")


def test_every_invalid_zone_name_has_the_same_result():
    for name in ("Europe", "x" * 300, "No/Where", "", "a/" * 400 + "b", "../x", "zone.tab", "UTC/x", "__init__/x"):
        look_up = partial(zoneinfo.ZoneInfo, name)
        results = run(scripted(bare=look_up, caught=rejecting(look_up)), b"bare", b"caught")
        assert [each.exception for each in results] == ["ZoneInfoNotFoundError", "Rejected"]


def test_a_machine_without_time_zones_stops(monkeypatch):
    monkeypatch.setitem(sys.modules, "tzdata.zoneinfo", None)
    zoneinfo.reset_tzpath([])
    try:
        with pytest.raises(ApplicationError):
            run(scripted(bad=partial(zoneinfo.ZoneInfo.no_cache, "Japan")), b"bad")
    finally:
        zoneinfo.reset_tzpath()


def test_a_changed_limit_on_the_digits_of_integers_is_refused():
    sys.set_int_max_str_digits(0)
    try:
        with pytest.raises(ConfigurationError, match="int_max_str_digits"):
            state_machine_of(Counter())
    finally:
        sys.set_int_max_str_digits(sys.int_info.default_max_str_digits)


# --- What surrounds a command -----------------------------------------------------------------------------------------


def endless() -> bytes:
    return endless()


EFFECTS = {
    "reject": raising(Rejected("no")),
    "fail": raising(KeyError()),
    "text": lambda: "text",
    "recurse": endless,
}


@pytest.mark.full
@given(st.lists(st.sampled_from([b"x", b"y", *(name.encode() for name in EFFECTS)])))
def test_every_command_runs_once(commands):
    machine = scripted(**EFFECTS)
    assert len(run(machine, *commands)) == len(commands)
    assert machine.seen == commands


def test_a_result_is_appended_before_the_next_call_is_taken():
    results: list[Result] = []

    def calls():
        for count in range(1, 4):
            yield Caller("alice"), b"a"
            assert results[-1] == b"%d" % count

    CommandRunner(scripted()).run(BlockHeader(HEIGHT), 1, Limits(), calls(), results)
    assert len(results) == 3


def test_a_command_knows_its_caller_and_the_version_of_the_application():
    machine = scripted(
        who=lambda: str(caller()).encode(), version=lambda: b"%d" % command_context().application_version
    )
    calls = (Caller("alice"), b"who"), (Caller("alice"), b"version"), (Caller("bob"), b"who")
    assert run_as(machine, *calls, version=3) == [b"alice", b"3", b"bob"]
    with pytest.raises(RuntimeError, match="no command is being executed"):
        caller()


def test_a_recursion_ends_at_the_same_depth_wherever_the_node_calls():
    def nest(calls: int, function: Callable[[], Any]) -> Any:
        return nest(calls - 1, function) if calls else function()

    def count() -> int:
        entered = 0

        def enter() -> None:
            nonlocal entered
            entered += 1
            enter()

        assert run(scripted(deep=enter), b"deep") == [CommandFailure("RecursionError")]
        return entered

    counts = {nest(calls, count) for calls in (0, 1, 7, 30)}
    assert len(counts) == 1
    assert HEADROOM - 20 < counts.pop() <= HEADROOM


def test_exceptions_other_than_rejected_are_reported():
    error, failed = KeyError("why"), list[FailedCall]()
    runner = CommandRunner(scripted(bad=raising(error), no=raising(Rejected("no"))), report=failed.append)
    run_block(runner, b"a", b"no", b"bad", header=BlockHeader(HEIGHT))
    assert failed == [FailedCall(HEIGHT, 2, error)]


def test_a_failed_query_is_reported_and_answered():
    error, failed = ZeroDivisionError(), list[FailedCall]()

    class Asked(RawSum):
        @query
        def answer(self, request: bytes) -> bytes:
            raise error if request else Rejected("empty")

    runner = CommandRunner(Asked.machine(), report=failed.append)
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


def test_exceptions_that_raise_when_they_are_looked_at_do_no_harm():
    assert run(scripted(evil=raising(Evil())), b"evil") == [CommandFailure("", "", ("Evil",))]
    with pytest.raises(ApplicationError, match="EvilMemory"):
        run(scripted(evil=raising(EvilMemory())), b"evil")


def test_decimal_numbers_follow_one_rule():
    machine = scripted(third=lambda: str(Decimal(1) / 3).encode())
    with localcontext() as context:
        context.prec = 3
        assert run(machine, b"third") == [b"0.3333333333333333333333333333"]


def test_a_recursion_limit_that_is_too_high_is_refused():
    limit = sys.getrecursionlimit()
    sys.setrecursionlimit(HIGHEST_LIMIT * 2)
    try:
        with pytest.raises(ConfigurationError, match="the same stack space"):
            state_machine_of(Counter())
    finally:
        sys.setrecursionlimit(limit)


def test_a_changed_decimal_context_reaches_neither_the_next_caller_nor_the_node():
    def coarsen() -> bytes:
        getcontext().prec -= 1
        return b"%d" % getcontext().prec

    machine = scripted(less=coarsen)
    with localcontext(prec=5):
        assert run_as(machine, (Caller("alice"), b"less"), (Caller("bob"), b"less")) == [b"27", b"27"]
        assert getcontext().prec == 5
