"""Classes of a user, for benchmarks."""

from decimal import Decimal

from bftkit import Rejected, Replicated, command, query
from bftkit.apps.replicated import encode_call, genesis, sample_command


class Shop(Replicated):
    """Rejects one call in three, and fails at another."""

    price: Decimal = Decimal(0)

    @genesis
    def open(self, price: Decimal) -> None:
        self.price = price

    @command
    def buy(self, pieces: int) -> Decimal:
        if pieces == 2:
            raise Rejected("sold\nout")
        return self.price / pieces

    @query
    def quote(self, pieces: int) -> Decimal:
        return self.price * pieces

    @sample_command
    @staticmethod
    def some(random):
        return encode_call(Shop.buy, random.randint(0, 2))


class Broken(Replicated):
    @command
    def go(self) -> None:
        raise KeyError


class RaisingSampler(Broken):
    @sample_command
    @staticmethod
    def some(random):
        raise KeyError("oops")


class WrongSampler(Broken):
    @sample_command
    @staticmethod
    def some(random):
        return "go"
