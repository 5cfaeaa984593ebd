"""Typed classes that the tests share."""

from typing import Any

import msgspec

from bftkit import Caller, Rejected, Replicated, caller, command, query


class Bank(Replicated):
    """Accounts with balances."""

    accounts: dict[str, int] = {}

    @command
    def deposit(self, name: str, amount: int) -> int:
        if amount <= 0:
            raise Rejected("the amount must be positive")
        self.accounts[name] = self.accounts.get(name, 0) + amount
        return self.accounts[name]

    @query
    def balance(self, name: str) -> int:
        return self.accounts.get(name, 0)


class Point(msgspec.Struct):
    x: float
    y: float = 0.0


class Odd(Replicated):
    """Commands that store values which their annotations do not allow, or which raise."""

    numbers: dict[str, int] = {}
    anything: Any = None
    points: list[Point] = []
    log: list[str] = []

    @command
    def grow(self, name: str) -> int:
        self.numbers[name] = self.numbers.get(name, 3) ** 3
        return len(str(self.numbers[name] % 10**100))

    @command
    def halve(self, name: str) -> float:
        self.numbers[name] = self.numbers[name] / 2  # type: ignore[assignment]  # the mistake that is tested
        return self.numbers[name]

    @command
    def put(self, value: Any) -> None:
        self.anything = value

    @command
    def wrap(self, times: int) -> None:
        for _ in range(times % 200):
            self.anything = [self.anything]

    @command
    def loop(self) -> None:
        self.anything = [1]
        self.anything.append(self.anything)

    @command
    def recurse(self, name: str) -> int:
        self.numbers[name] = self.numbers.get(name, 0) + 1
        return self.recurse(name)

    @command
    def add(self, points: list[Point], *, at: int = 0) -> int:
        self.points[at:at] = points
        del self.points[20:]
        return len(self.points)

    @command
    def collect(self, name: str) -> None:
        self.anything = {name, "b", "c"}
        self.log.append(object())  # type: ignore[arg-type]  # the mistake that is tested

    @command
    def key(self) -> Caller:
        return caller()

    @command
    def everything(self) -> Any:
        return self.anything

    @command
    def fail(self, kind: str) -> None:
        raise {"eve": KeyError(kind), "bob": OSError("no errno"), "ann": AssertionError()}.get(kind, ValueError(kind))
