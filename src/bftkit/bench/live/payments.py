"""The application behind `bftkit demo --web`, and a steady load that detects lost or duplicated commands."""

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


class Payments(Replicated, events=[Credited]):
    """A demo ledger whose accounts may be overdrawn."""

    balances: Table[str, int]
    made: Table[tuple[bytes, str], int]

    @command
    def pay(self, payer: str, to: str, amount: int) -> int:
        """Transfer an amount, and return the number of payments that this client has made for the payer."""
        self.balances[payer] = self.balances.get(payer, 0) - amount
        self.balances[to] = balance = self.balances.get(to, 0) + amount
        emit(Credited(to, balance))
        self.made[caller(), payer] = made = self.made.get((caller(), payer), 0) + 1
        return made

    @query
    def balance(self, account: str) -> int:
        """Return the balance of an account."""
        return self.balances.get(account, 0)


class PaymentLoad:
    """Submits payments continuously and checks that each payer's counter increases by exactly one each time."""

    def __init__(self) -> None:
        self.committed: int = 0
        self.lost: int = 0
        self.duplicated: int = 0
        self._made: dict[str, int] = dict.fromkeys(PAYERS, 0)
        """The payment counter most recently returned for each payer.

        A payer's entry is removed when a payment has an unknown outcome.
        """

    def __str__(self) -> str:
        return f"{self.committed:,} commands committed, {self.lost:,} lost, {self.duplicated:,} duplicated"

    def note(self, payer: str, made: int) -> None:
        """Record the counter that a payment returned, and count any lost or duplicated payments."""
        surplus = made - self._made.get(payer, made - 1) - 1
        self._made[payer] = made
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
