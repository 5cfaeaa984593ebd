"""A ledger: accounts that several keys own together, and transfers that enough of them have signed."""

import msgspec

from bftkit import Rejected, Replicated, Table, caller, command, genesis, query
from bftkit.core.public_key import public_key_problem
from bftkit.protocol.wire.auth import verify

MOST_OWNERS = 16
"""Most keys of an account: each signature takes time on every replica."""
MOST_MONEY = 1 << 53
"""Largest total, so that every balance fits into a JSON number."""


class Account(msgspec.Struct):
    """Money that `threshold` of the owners may spend together."""

    owners: list[bytes]
    """Public keys: 32 bytes each, raw Ed25519."""
    threshold: int
    balance: int = 0
    nonce: int = 0
    """Number of transfers from this account. Each order names it, so that it is executed only once."""


class Transfer(msgspec.Struct, frozen=True):
    """An order to move money, as the owners of its source sign it."""

    issuer: bytes
    """The issuer of the ledger: the order is of no use in the ledger of another one."""
    source: str
    target: str
    amount: int
    nonce: int

    def statement(self) -> bytes:
        """Return the bytes to sign."""
        return b"bftkit/transfer\x00" + msgspec.msgpack.encode(self)


class Ledger(Replicated):
    """Accounts by name.

    ::

        order = await node.call(Ledger.draft, "eve", "bob", 5)
        await node.call(Ledger.transfer, order, {key.public_key: key.sign(order.statement()) for key in owners})
    """

    accounts: Table[str, Account]
    issuer: bytes = b""
    """The client that may create money."""
    total: int = 0
    """The sum of all balances. Only `issue` changes it."""

    @genesis
    def name_issuer(self, issuer: bytes = b"") -> None:
        """Take the issuer's public key from the genesis file. Without one, it is the first client that issues."""
        if issuer and (problem := public_key_problem(issuer)):
            raise Rejected(problem)
        self.issuer = issuer

    @command
    def open(self, name: str, owners: list[bytes], threshold: int = 1) -> None:
        """Open an account that belongs to some public keys."""
        if name in self.accounts:
            raise Rejected(f"there is an account {name}")
        if len(set(owners)) < len(owners) or not 1 <= threshold <= len(owners) <= MOST_OWNERS:
            raise Rejected(f"an account has up to {MOST_OWNERS} different owners, and a threshold of 1 to all of them")
        for owner in owners:
            if problem := public_key_problem(owner):
                raise Rejected(problem)
        self.accounts[name] = Account(owners, threshold)

    @command
    def issue(self, name: str, amount: int) -> int:
        """Create money on an account; return its balance."""
        account = self._account(name)
        if self.issuer not in (b"", caller()):
            raise Rejected("only the issuer may create money")
        if not 0 < amount <= MOST_MONEY - self.total:
            raise Rejected(f"an amount is positive, and the total at most {MOST_MONEY}")
        self.issuer = caller()
        self.total += amount
        account.balance += amount
        return account.balance

    @command
    def transfer(self, order: Transfer, signatures: dict[bytes, bytes]) -> int:
        """Execute an order with the owners' signatures by public key; return the balance that is left."""
        source, target = self._account(order.source), self._account(order.target)
        if order.issuer != self.issuer:
            raise Rejected("the order is for another ledger")
        if order.nonce != source.nonce:
            raise Rejected(f"the next order of {order.source} has the nonce {source.nonce}")
        if not 0 < order.amount <= source.balance:
            raise Rejected(f"{order.source} can spend 1 to {source.balance}")
        statement = order.statement()
        signed = sum(verify(owner, statement, signatures.get(owner, b"")) for owner in source.owners)
        if signed < source.threshold:
            raise Rejected(f"{source.threshold} owners must sign, not {signed}")
        source.nonce += 1
        source.balance -= order.amount
        target.balance += order.amount
        return source.balance

    @query
    def draft(self, source: str, target: str, amount: int) -> Transfer:
        """Return the next order of an account, for its owners to sign."""
        return Transfer(self.issuer, source, target, amount, self._account(source).nonce)

    @query
    def account(self, name: str) -> Account | None:
        """Return an account, or None."""
        return self.accounts.get(name)

    def _account(self, name: str) -> Account:
        if name not in self.accounts:
            raise Rejected(f"there is no account {name}")
        return self.accounts[name]
