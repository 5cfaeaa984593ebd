"""The bank application used by `transfer.py`, which explains the three commands."""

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
    """Accounts sharded across groups. The first element of a row's key determines its group."""

    balances: Table[str, int]
    outbox: Table[tuple[str, int], Transfer]  # by sender and number
    received: Table[tuple[str, str, int], Transfer]  # never deleted, because old proofs stay valid
    last_number: int = 0

    @genesis
    def open_accounts(self, balances: dict[str, int]) -> None:  # every group receives all balances
        self.balances.update({name: amount for name, amount in balances.items() if shard().owns(name)})

    @command(shard_by="sender")
    def send(self, sender: str, receiver: str, amount: int) -> Transfer:
        """Debit an account. This is irreversible, because the receiver's group may already have the proof."""
        if not 0 < amount <= self.balance(sender):
            raise Rejected(f"{sender} cannot send {amount}")
        if len(receiver) > 100:  # an oversized key would make `receive` fail permanently
            raise Rejected("a name must have at most 100 characters")
        self.balances[sender] -= amount
        self.last_number = next_number(self.last_number)
        transfer = Transfer(sender, self.last_number, receiver, amount)
        if shard().owns(receiver):  # both accounts are in this group, so there is nothing to deliver
            self.balances[receiver] = self.balance(receiver) + amount
        else:
            self.outbox[sender, self.last_number] = transfer
        return transfer

    @command(shard_by="receiver")
    def receive(self, receiver: str, proof: bytes) -> bool:
        """Credit the transfer in a proof of an `outbox` row; return False if it was already credited."""
        transfer = proved(Bank.outbox, proof)
        if transfer.receiver != receiver:
            raise Rejected("the transfer is for another receiver")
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
        raise Rejected("the proof shows that the row does not exist")
    return row
