"""An application's subclass of `Rejected` reaches the caller as itself."""

import pickle
import re
from dataclasses import dataclass

import msgspec
import pytest

from bftkit import ConfigurationError, Rejected, Replicated, command, query
from bftkit.apps.replicated import ErrorCode
from bftkit.apps.replicated.execution.results import CommandFailure, error_of
from bftkit.apps.replicated.execution.user_code import failure_of
from bftkit.apps.replicated.model.hooks import MigrationTooLarge
from bftkit.testing import Sandbox


class TillError(Rejected):
    code = "till"


class NoFunds(TillError):
    def __init__(self, missing: int, currency: str) -> None:
        super().__init__(f"{missing} {currency} are missing")


@dataclass(frozen=True)
class Frozen(TillError):
    days: int

    def __str__(self) -> str:
        return f"frozen for {self.days} days"


class NoTill(TillError, KeyError):
    pass


class Till(Replicated):
    @command
    def withdraw(self, amount: int) -> None:
        raise NoFunds(amount, "EUR")

    @withdraw.check
    def exists(self, amount: int) -> None:
        if not amount:
            raise NoTill

    @query
    def balance(self) -> int:
        raise NoTill


def received(error: Exception) -> Exception:
    failure = msgspec.msgpack.decode(msgspec.msgpack.encode(failure_of(error)), type=CommandFailure)
    return error_of(failure)


@pytest.mark.parametrize(
    ("error", "code", "reason"),
    [
        (Rejected("no"), "Rejected", "no"),
        (TillError("no"), "till", "no"),
        (NoFunds(5, "EUR"), "NoFunds", "5 EUR are missing"),
        (Frozen(3), "Frozen", "Frozen"),
        (NoTill(), "NoTill", "NoTill"),
    ],
)
def test_the_class_the_code_and_the_reason_arrive(error, code, reason):
    for copy in (received(error), pickle.loads(pickle.dumps(received(error)))):
        assert isinstance(copy, type(error))
        assert (copy.code, copy.reason) == (code, reason)
        assert reason in str(copy) and reason in repr(copy)


def test_a_caller_without_the_class_gets_its_base_class_and_its_code():
    error = error_of(CommandFailure("", "no", ("AddedLater", "till")))
    assert type(error) is TillError and error.code == "AddedLater"


def test_both_versions_of_a_class_catch_the_error_but_an_unrelated_namesake_does_not():
    old, new, unrelated = (type("Closed", (base,), {}) for base in (TillError, TillError, Rejected))
    assert [isinstance(received(new("no")), each) for each in (old, new, unrelated)] == [True, True, False]


@pytest.mark.parametrize("code", [402, "", "x" * 257, ErrorCode.BLOCK_FULL])
def test_an_invalid_code_is_refused(code):
    with pytest.raises(TypeError, match="invalid code"):
        type("Wrong", (Rejected,), {"code": code})


def test_results_name_no_class_that_a_release_may_rename():
    errors = MigrationTooLarge(), msgspec.ValidationError(), re.error(""), ConfigurationError("")
    assert [failure_of(each).code for each in errors] == [
        "RuntimeError",
        "ValueError",
        "PatternError",
        "ConfigurationError",
    ]


def test_a_sandbox_raises_the_class():
    with pytest.raises(NoFunds):
        Sandbox(Till()).call(Till.withdraw, 5)
