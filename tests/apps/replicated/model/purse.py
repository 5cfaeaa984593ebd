"""A typed class with a check."""

from random import Random

from bftkit import Rejected, Replicated, command, query
from bftkit.apps.replicated import encode_call, sample_command


class Purse(Replicated):
    money: int = 0

    @command
    def earn(self, amount: int) -> int:
        self.money += amount
        return self.money

    @command
    def pay(self, amount: int) -> int:
        self.money -= amount
        return self.money

    @pay.check
    def affordable(self, amount: int) -> None:
        if amount > self.money:
            raise Rejected(f"there are only {self.money}")

    @query
    def left(self) -> int:
        return self.money

    @sample_command
    @staticmethod
    def sample(random: Random) -> bytes:
        return encode_call(random.choice((Purse.earn, Purse.pay, Purse.pay)), random.randrange(1, 9))
