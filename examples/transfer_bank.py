"""The bank that each cluster runs in `transfer.py`, which explains the three commands."""

from dataclasses import dataclass

from transfer_peers import Peers

from bftkit import Rejected, Replicated, ShardRouter, Table, command, genesis, next_number, query


@dataclass(frozen=True)
class Transfer:
    source: int  # the index of the sender's cluster
    target: int
    number: int
    sender: str
    receiver: str
    amount: int


class Bank(Replicated, name="transfers"):
    index: int = 0
    clusters: int = 1
    peers: Peers
    balances: Table[str, int]
    outbox: Table[tuple[int, int], Transfer]  # by target and number
    received: Table[tuple[int, int], Transfer]  # by source and number; never deleted, because proofs can be replayed
    last_number: int = 0

    @genesis
    def open_accounts(self, index: int, clusters: int, balances: dict[str, int]) -> None:
        self.index, self.clusters = index, clusters
        self.balances.update({name: amount for name, amount in balances.items() if self.home(name) == index})

    @command
    def send(self, sender: str, receiver: str, amount: int) -> Transfer:
        """Debit an account. This is irreversible, because the receiver's cluster may already have the proof."""
        if not 0 < amount <= self.balance(sender):
            raise Rejected(f"{sender} cannot send {amount}")
        if len(receiver) > 100:  # an oversized key would make `receive` fail permanently
            raise Rejected("a name must have at most 100 characters")
        self.balances[sender] -= amount
        self.last_number = next_number(self.last_number)  # a restored cluster does not reuse numbers
        transfer = Transfer(self.index, self.home(receiver), self.last_number, sender, receiver, amount)
        if transfer.target == self.index:
            self.balances[receiver] = self.balance(receiver) + amount
        else:
            self.outbox[transfer.target, transfer.number] = transfer
        return transfer

    @command
    def receive(self, transfer: Transfer, proof: bytes) -> bool:
        """Credit a transfer that is in its source's `outbox`; return False if it was already credited."""
        self.peers.require_row(transfer.source, Bank.outbox, (transfer.target, transfer.number), transfer, proof)
        if (transfer.source, transfer.number) in self.received:
            return False
        self.balances[transfer.receiver] = self.balance(transfer.receiver) + transfer.amount
        self.received[transfer.source, transfer.number] = transfer
        return True

    @command
    def settle(self, transfer: Transfer, proof: bytes) -> None:
        self.peers.require_row(transfer.target, Bank.received, (transfer.source, transfer.number), transfer, proof)
        if self.outbox.get((transfer.target, transfer.number)) == transfer:
            del self.outbox[transfer.target, transfer.number]

    @query
    def balance(self, name: str) -> int:
        if self.home(name) != self.index:  # this also protects `send` and `receive` from a client that routes wrongly
            raise Rejected(f"the account is in cluster {self.home(name)}, but this is cluster {self.index}")
        return self.balances.get(name, 0)

    @query
    def unsettled(self, target: int) -> list[Transfer]:
        return list(self.outbox.values(prefix=(target,), limit=100))

    def home(self, name: str) -> int:
        return ShardRouter(self.clusters).index_of(name)
