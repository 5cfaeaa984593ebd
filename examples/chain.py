"""A permissioned chain: payments with fees, a vote on the validators, slashing, an explorer and a light client.

bftkit testnet new net --replicas 5 --application chain:Chain --application-governs --genesis-argument 'founders=[...]'
python chain.py explore net [HEIGHT]
python chain.py verify proof.json net/genesis.toml
"""

import sys
from dataclasses import dataclass

import bftkit
from bftkit import ChangeOutcome, Evidence, Member, Rejected, Replicated, RowProof, Table, blocking, caller, emit

FEE, COINS, STAKE = 10, 1000, 100


@dataclass
class Paid:
    sender: str
    receiver: str
    amount: int


@dataclass
class Notice:
    text: str


class Chain(Replicated, events=[Paid, Notice]):
    balances: Table[bytes, int]  # by the public key of a client
    stakes: Table[str, int]  # by the name of a validator
    votes: Table[tuple[str, bytes], list[bytes]]  # the founders who support each open motion
    founders: tuple[bytes, ...] = ()
    fees: int = 0

    @bftkit.genesis
    def start(self, founders: tuple[bytes, ...]) -> None:
        self.founders = founders
        self.balances.update(dict.fromkeys(founders, COINS))
        self.stakes.update({member.name: STAKE for member in bftkit.members()})

    @bftkit.command
    def pay(self, to: bytes, amount: int) -> None:
        self.affordable(to, amount)  # a Byzantine validator may have skipped the check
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
    def vote(self, name: str, key: bytes = b"") -> str:
        """Vote to admit a validator with this public key, or omit the key to vote for its removal."""
        if caller() not in self.founders:
            raise Rejected("only founders vote")
        voters = sorted({caller(), *self.votes.pop((name, key), [])})
        if 2 * len(voters) <= len(self.founders):
            self.votes[name, key] = voters
        elif key:
            bftkit.change_members(add=[Member(name, key)])
        else:
            bftkit.change_members(remove=[name])
        return f"{len(voters)} of {len(self.founders)} votes"

    @bftkit.on_evidence
    def slash(self, evidence: Evidence) -> None:
        emit(Notice(f"{evidence.member} has equivocated, and loses {self.stakes.pop(evidence.member, 0)}"))
        try:
            bftkit.change_members(remove=[evidence.member])
        except Rejected as refusal:  # the stake is lost even if the group cannot spare the validator
            emit(Notice(refusal.reason))

    @bftkit.on_change
    def announce(self, outcome: ChangeOutcome) -> None:
        emit(Notice(outcome.problem or f"validators: {' '.join(self.validators())}"))

    @bftkit.query
    def validators(self) -> dict[str, int]:
        return {member.name: self.stakes.get(member.name, 0) for member in bftkit.members()}


def explore(directory: str, after: str = "0") -> None:
    """Block explorer: print the events in all blocks after a height, then follow new blocks."""
    with blocking.Client.open(directory) as client:
        for block in client.blocks(after=int(after)):
            for event in [*block.emitted(Paid), *block.emitted(Notice)]:
                print(block.height, block.hash.hex()[:8], event, flush=True)


def verify(file: str, genesis: str) -> None:
    """Light client: verify a proof against the genesis file, without contacting a validator."""
    proof = RowProof.load(file, Chain.balances)
    print(f"{proof.key.hex()} has {proof.verify(genesis) or 0} at height {proof.height}")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["explore", directory, *after]:
            explore(directory, *after)
        case ["verify", file, genesis]:
            verify(file, genesis)
        case _:
            sys.exit(__doc__)
