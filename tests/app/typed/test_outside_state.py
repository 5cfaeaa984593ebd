"""Nothing outside the fields passes from one call to another, or silently from the program to a call."""

from contextvars import ContextVar
from decimal import ROUND_DOWN, Context, Decimal, getcontext, localcontext

import pytest

from bftkit import CommandFailed, Replicated, command, encode_call, end_of_block, genesis, now, query, schedule
from bftkit.app.execution.user_code import CommandRunner
from bftkit.app.typed.machine import TypedMachine
from bftkit.batteries.counter import Counter
from bftkit.core.batch import CommittedBatch
from bftkit.errors import ConfigurationError
from bftkit.testing import Sandbox

BONUS = ContextVar("bonus", default=0)


def measure_and_disturb():
    digits = len((Decimal(1) / 3).as_tuple().digits) + BONUS.get()
    getcontext().prec = 4
    BONUS.set(1_000)
    return digits


class Token(Replicated, decimal_context=Context(prec=60)):
    digits: list[int] = []

    @genesis
    def start(self) -> None:
        self.measure()

    @end_of_block
    def finish(self) -> None:
        self.measure()

    @command
    def measure(self) -> None:
        self.digits.append(measure_and_disturb())

    @measure.check
    def is_precise(self) -> None:
        assert getcontext().prec == 60

    @command
    def later(self) -> None:
        schedule(now(), Token.measure)

    @query
    def look(self) -> int:
        return measure_and_disturb()


def test_every_kind_of_call_starts_in_the_declared_context():
    with localcontext(prec=5):
        sandbox = Sandbox(token := Token())
        sandbox.call(Token.later)
        assert [*token.digits, sandbox.call(Token.look), sandbox.call(Token.look), Token().look()] == [60] * 7
        assert (getcontext().prec, BONUS.get()) == (5, 0)


def test_the_calls_of_one_request_do_not_share_their_context():
    CommandRunner(TypedMachine(token := Token())).run(CommittedBatch(0, 1, [encode_call(Token.measure)] * 2))
    assert token.digits == [60] * 3


class Savings(Replicated):
    balance: Decimal = Decimal(1)

    @command
    def grow(self, factor: Decimal) -> int:
        self.balance *= factor
        return int(self.balance)


def test_a_context_that_the_class_does_not_declare_is_refused():
    with localcontext(rounding=ROUND_DOWN):
        imported = type("Imported", (Savings,), {"__module__": __name__})
        Sandbox(Counter())
        with pytest.raises(ConfigurationError, match=r"decimal_context=.*ROUND_DOWN"):
            Sandbox(Savings())
    with pytest.raises(ConfigurationError, match=r"decimal_context=.*ROUND_DOWN"):
        Sandbox(imported())


def test_a_part_cannot_have_another_context():
    class Exchange(Replicated):
        token: Token

    with pytest.raises(ConfigurationError, match="same decimal_context as its part Token"):
        Sandbox(Exchange())


def test_repeated_multiplication_overflows_before_conversions_become_slow():
    with pytest.raises(CommandFailed, match="Overflow"):
        Sandbox(Savings(balance=Decimal("1e9990"))).call(Savings.grow, Decimal("1e99"))
