"""An application that passes the arguments of its clients to every part of the library, and checks none of them."""

from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Any

from bftkit import Rejected, Table, command, emit, now, query, schedule
from bftkit.apps.replicated import Change, govern, on_evidence
from bftkit.apps.replicated.batteries import Store


@dataclass
class Offer:
    until_s: float
    price: Decimal = Decimal(1)
    details: Any = None
    amount: int = 0
    opens: datetime | None = None

    def __post_init__(self):
        if self.until_s < now().timestamp():
            raise ValueError(f"{self.details} must end in the future")


class Target(Store, events=[Offer]):
    notes: Table[str, Any]
    offers: Table[tuple[int, bytes], Offer]

    @command(open_to_all=True)
    def note(self, key: str, value: Any) -> Any:
        self.notes.get(key)
        self.notes[key] = value
        return value

    @note.check
    def check_note(self, key: str, value: Any) -> None:
        if value is None:
            raise Rejected(key)

    @command(open_to_all=True)
    def offer(self, key: tuple[int, bytes], until: datetime, price: Decimal, details: Any) -> None:
        self.offers[key] = offer = Offer(until.timestamp(), price, details, key[0] * 10**18, until.replace(tzinfo=None))
        emit(offer)
        schedule(until, Target.withdraw, key)

    @offer.check
    def check_offer(self, key: tuple[int, bytes], until: datetime, price: Decimal, details: Any) -> None:
        pass

    @command
    def withdraw(self, key: tuple[int, bytes]) -> Offer:
        return self.offers.pop(key)

    @command
    def change(self, change: Change) -> None:
        govern(change)

    @on_evidence
    def expel(self, validator: bytes) -> None:
        govern(Change(validators={validator: 0}))

    @query
    def everything(self) -> int:
        return len([*self.notes.values(), *self.offers.values()])
