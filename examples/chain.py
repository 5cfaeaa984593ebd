"""A permissioned chain: signed payments with fees, stakes, slashing, an explorer and a light client.

bftkit testnet new net --application chain:Chain --application-governs --genesis-argument 'accounts=[...]'
python chain.py explore net
python chain.py verify proof.json net/genesis.toml
"""

import sys
from dataclasses import dataclass
from itertools import islice

import bftkit
from bftkit import ChangeOutcome, Evidence, Rejected, Replicated, RowProof, Table, blocking, caller, emit

FEE, COINS, STAKE, HIGH_STAKE = 10, 1000, 100, 500


@dataclass
class Paid:
    sender: str
    receiver: str
    amount: int


@dataclass
class Notice:
    text: str


class Chain(Replicated, events=[Paid, Notice]):
    balances: Table[bytes, int]  # by public key
    stakes: Table[str, int]  # by the name of a validator
    fees: int = 0

    @bftkit.genesis
    def start(self, accounts: tuple[bytes, ...]) -> None:
        self.balances.update(dict.fromkeys(accounts, COINS))
        self.stakes.update({member.name: STAKE for member in bftkit.members()})

    @bftkit.command(open_to_all=True)  # any key may sign a payment
    def pay(self, to: bytes, amount: int) -> None:
        self.balances[caller()] -= amount + FEE
        self.balances[to] = self.balances.get(to, 0) + amount
        self.fees += FEE
        emit(Paid(caller().hex(), to.hex(), amount))

    @pay.check
    def affordable(self, to: bytes, amount: int) -> None:
        if len(to) != len(caller()):
            raise Rejected("the receiver is not a public key")
        if not 0 < amount <= self.balances.get(caller(), 0) - FEE:
            raise Rejected(f"you cannot pay {amount} and a fee of {FEE}")

    @bftkit.end_of_block
    def share_fees(self) -> None:
        validators = bftkit.members()
        if self.fees >= len(validators):
            share, self.fees = divmod(self.fees, len(validators))
            for member in validators:
                self.stakes[member.name] = self.stakes.get(member.name, 0) + share

    @bftkit.command
    def back(self, validator: str, amount: int) -> None:
        """Add the caller's coins to a validator's stake. With a high stake, it leads twice as often."""
        shares = {member.name: member.leader_share for member in bftkit.members()}
        if validator not in shares or not 0 < amount <= self.balances.get(caller(), 0):
            raise Rejected(f"you cannot back {validator} with {amount}")
        self.balances[caller()] -= amount
        self.stakes[validator] = self.stakes.get(validator, 0) + amount
        if self.stakes[validator] >= HIGH_STAKE and shares[validator] == 1:
            bftkit.change_members(leader_shares={validator: 2})

    @bftkit.on_evidence
    def slash(self, evidence: Evidence) -> None:
        emit(Notice(f"{evidence.member} has equivocated, and loses {self.stakes.pop(evidence.member, 0)}"))
        try:
            bftkit.change_members(remove=[evidence.member])
        except Rejected as refusal:  # the stake is lost even if the group cannot spare the validator
            emit(Notice(refusal.reason))

    @bftkit.on_change
    def announce(self, outcome: ChangeOutcome) -> None:
        shares = ", ".join(f"{member.name} {member.leader_share}" for member in bftkit.members())
        emit(Notice(outcome.problem or f"leader shares: {shares}"))

    @bftkit.query
    def validators(self) -> dict[str, int]:
        return {member.name: self.stakes.get(member.name, 0) for member in bftkit.members()}


def explore(directory: str) -> None:
    """Block explorer: print the events in all blocks so far."""
    with blocking.Client.open(directory) as client:
        for block in islice(client.blocks(after=0), client.newest_height()):
            for event in [*block.emitted(Paid), *block.emitted(Notice)]:
                print(block.height, block.hash.hex()[:8], event)


def verify(file: str, genesis: str) -> None:
    """Light client: verify a proof against the genesis file, without contacting a validator."""
    proof = RowProof.load(file, Chain.balances)
    print(f"{proof.key.hex()} has {proof.verify(genesis) or 0} at height {proof.height}")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["explore", directory]:
            explore(directory)
        case ["verify", file, genesis]:
            verify(file, genesis)
        case _:
            sys.exit(__doc__)
