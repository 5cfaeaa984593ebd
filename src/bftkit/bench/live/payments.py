"""The application behind `bftkit demo --web`, and a steady load that checks the result of every payment."""

from random import Random

import anyio
import msgspec

from bftkit.app.execution.context import caller
from bftkit.app.typed.calls import value_in
from bftkit.app.typed.events import emit
from bftkit.app.typed.procedures import command, encode_call, procedure_of, query
from bftkit.app.typed.replicated import Replicated
from bftkit.app.typed.table import Table
from bftkit.client.client import Client
from bftkit.errors import OutcomeUnknown, Overloaded

APPLICATION = "bftkit.bench.live.payments:Payments"
PAYERS = ("ada", "bo", "cy", "dee")
OPENING_BALANCE = 50_000
"""The initial balance of each payer. Other accounts start at 0."""
PAYMENTS_PER_CALL = 25
"""Number of payments that a payer submits in one request."""
EVERY_S = 0.2
"""Interval between consecutive requests from the same payer."""
RATE = round(len(PAYERS) * PAYMENTS_PER_CALL / EVERY_S)
"""The demo's load in commands per second.

The rate is low so that a laptop can sustain it for hours and faults stand out in the chart.
"""
TIMEOUT_S = 86_400.0
"""The timeout for a payment, which is long because the viewer may leave the cluster without a quorum."""


class Credited(msgspec.Struct, frozen=True):
    """The event emitted when an account receives a payment."""

    account: str
    balance: int


class Declined(msgspec.Struct, frozen=True):
    """The event emitted when a payment is not positive or exceeds the payer's balance."""

    account: str
    amount: int


class Slip(msgspec.Struct, frozen=True):
    """The result of a payment."""

    number: int
    """The number of payments that this client has submitted for the payer, including declined payments."""
    left: int
    """The payer's remaining balance."""


class Payments(Replicated, events=[Credited, Declined]):
    """A demo ledger that declines overdrafts."""

    balances: Table[str, int]
    made: Table[tuple[bytes, str], int]

    @command
    def pay(self, payer: str, to: str, amount: int) -> Slip:
        """Transfer an amount if the payer's balance covers it."""
        if 0 < amount <= (funds := self.balance(payer)):
            self.balances[payer] = funds - amount
            self.balances[to] = balance = self.balance(to) + amount
            emit(Credited(to, balance))
        else:
            emit(Declined(payer, amount))
        self.made[caller(), payer] = made = self.made.get((caller(), payer), 0) + 1
        return Slip(made, self.balance(payer))

    @query
    def balance(self, account: str) -> int:
        """Return the balance of an account."""
        return self.balances.get(account, OPENING_BALANCE if account in PAYERS else 0)


class PaymentLoad:
    """Submits payments continuously and checks that each is executed exactly once and overdraws no account."""

    def __init__(self) -> None:
        self.committed: int = 0
        self.lost: int = 0
        self.duplicated: int = 0
        self.overdrawn: int = 0
        """The number of payments that left a negative balance. Only the payer's balance can decrease."""
        self._made: dict[str, int] = dict.fromkeys(PAYERS, 0)
        """The payment counter most recently returned for each payer.

        A payer's entry is removed when a payment has an unknown outcome.
        """

    def __str__(self) -> str:
        violations = f"{self.lost:,} lost, {self.duplicated:,} duplicated, {self.overdrawn:,} overdrawn"
        return f"{self.committed:,} commands committed, {violations}"

    def note(self, payer: str, slip: Slip) -> None:
        """Record the result of a payment, and count any lost or duplicated payments and negative balances."""
        surplus = slip.number - self._made.get(payer, slip.number - 1) - 1
        self._made[payer] = slip.number
        self.overdrawn += slip.left < 0
        self.committed += 1
        self.lost += max(0, -surplus)
        self.duplicated += max(0, surplus)

    async def run(self, client: Client) -> None:
        """Submit payments for all payers until cancelled."""
        async with anyio.create_task_group() as tasks:
            for payer in PAYERS:
                tasks.start_soon(self._pay, client, payer)

    async def _pay(self, client: Client, payer: str) -> None:
        random, others = Random(payer), [name for name in PAYERS if name != payer]
        phase = EVERY_S * PAYERS.index(payer) / len(PAYERS)
        while True:
            # Payers are staggered, and skip any intervals that they missed.
            await anyio.sleep((phase - anyio.current_time()) % EVERY_S)
            calls = [
                encode_call(Payments.pay, payer, random.choice(others), random.randint(1, 99))
                for _ in range(PAYMENTS_PER_CALL)
            ]
            try:
                receipts = await client.submit_many(calls, timeout=TIMEOUT_S)
            except (Overloaded, OutcomeUnknown):  # some of them may have been executed
                self._made.pop(payer, None)
                continue
            for receipt in receipts:
                self.note(payer, value_in(procedure_of(Payments.pay), receipt.result))
