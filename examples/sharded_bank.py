"""The application of `transfer.py`, which explains its three commands."""

from dataclasses import dataclass
from typing import Any

from bftkit import NotProved, Rejected, Replicated, RowProof, Table, command, genesis, next_number, query, shard


@dataclass(frozen=True)
class Transfer:
    sender: str
    number: int
    receiver: str
    amount: int


class Bank(Replicated, name="transfers"):
    """Accounts in several groups. A row belongs to the group of the first item of its key."""

    balances: Table[str, int]
    outbox: Table[tuple[str, int], Transfer]  # by sender and number
    received: Table[tuple[str, str, int], Transfer]  # they stay, because an old proof stays valid
    last_number: int = 0

    @genesis
    def open_accounts(self, balances: dict[str, int]) -> None:  # every group gets all of them
        self.balances.update({name: amount for name, amount in balances.items() if shard().owns(name)})

    @command(shard_by="sender")
    def send(self, sender: str, receiver: str, amount: int) -> Transfer:
        """Take money from an account. It cannot be taken back: the receiver's group may have the proof."""
        if not 0 < amount <= self.balance(sender):
            raise Rejected(f"{sender} cannot send {amount}")
        if len(receiver) > 100:  # a key that is too long would make `receive` fail for good
            raise Rejected("a name has at most 100 characters")
        self.balances[sender] -= amount
        self.last_number = next_number(self.last_number)
        transfer = Transfer(sender, self.last_number, receiver, amount)
        if shard().owns(receiver):  # as always in a cluster of one group: there is nothing to deliver
            self.balances[receiver] = self.balance(receiver) + amount
        else:
            self.outbox[sender, self.last_number] = transfer
        return transfer

    @command(shard_by="receiver")
    def receive(self, receiver: str, proof: bytes) -> bool:
        """Pay the transfer in the proof of a row of `outbox`; return False if it was paid before."""
        transfer = proved(Bank.outbox, proof)
        if transfer.receiver != receiver:
            raise Rejected("the transfer has another receiver")
        if (key := (receiver, transfer.sender, transfer.number)) in self.received:
            return False
        self.received[key] = transfer
        self.balances[receiver] = self.balance(receiver) + transfer.amount
        return True

    @command(shard_by="sender")
    def settle(self, sender: str, proof: bytes) -> None:
        transfer = proved(Bank.received, proof)
        if self.outbox.get((sender, transfer.number)) == transfer:
            del self.outbox[sender, transfer.number]

    @query(shard_by="name")
    def balance(self, name: str) -> int:
        return self.balances.get(name, 0)

    @query
    def unsettled(self) -> list[Transfer]:
        return list(self.outbox.values(limit=100))


def proved(table: Table[Any, Transfer], proof: bytes) -> Transfer:
    """Return the row that a quorum of its group has certified, or raise Rejected."""
    try:
        row = RowProof.decode(proof, table).verify(shard())
    except NotProved:
        raise Rejected("the proof is not valid") from None
    if row is None:
        raise Rejected("the proof shows no row")
    return row
