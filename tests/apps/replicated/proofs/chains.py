"""A chain without nodes: real rows, under headers and certificates that a test signs as it likes."""

from dataclasses import dataclass
from typing import Any

from bftkit import Genesis, Rejected, Replicated, SigningKey, Table, command
from bftkit.apps.replicated import Caller, Limits, Proof, ProofRequest
from bftkit.apps.replicated.execution.lanes import Call, Lanes
from bftkit.apps.replicated.execution.results import Result
from bftkit.apps.replicated.proofs.prover import read_paths
from bftkit.chain import BlockResult, Certificate, Header, ValidatorSet
from tests.apps.replicated.model.hosted import Hosted

KEYS = [SigningKey(bytes([index]) * 32) for index in range(1, 13)]
ALICE = Caller("acme", "alice")
START_MS = 1_000_000_000_000
"""The time of the first block, in 2001."""


@dataclass
class Account:
    balance: int = 0
    note: str = ""


class Bank(Replicated):
    accounts: Table[str, Account]
    debts: Table[str, Account]
    deposits: int = 0
    currency: str = "EUR"

    @command
    def deposit(self, name: str, amount: int, note: str = "") -> int:
        if amount <= 0:
            raise Rejected("the amount must be positive")
        self.deposits += 1
        self.accounts[name] = Account(self.accounts.get(name, Account()).balance + amount, note)
        return self.accounts[name].balance

    @command
    def count(self) -> int:
        return self.deposits


def code_of(function: Any, *arguments: Any, **options: Any) -> str:
    """Return the code of the rejection that a function must raise."""
    try:
        value = function(*arguments, **options)
    except Rejected as error:
        return error.code
    raise AssertionError(f"no rejection, but {value!r}")


class Chain:
    def __init__(self, owner: type[Replicated] = Bank, name: str = "bank", **options: Any) -> None:
        self.hosted, self.keys = Hosted(owner), KEYS[:4]
        self.hosted.machine.begin(owner.__bftkit_version__)
        self.genesis = Genesis(name, {key.public_key: 1 for key in self.keys}, time_ms=START_MS, **options)
        self.validators, self.time_ms = self.genesis.validator_set, START_MS
        self.blocks: list[tuple[Header, Certificate]] = []

    def deposit(self, name: str, amount: int, note: str = "") -> None:
        self.hosted.call(Bank.deposit, name, amount, note)

    def record(self, call: Call, result: Result, caller: Caller = ALICE) -> None:
        Lanes(self.hosted.machine.rows, self.time_ms, Limits()).record(caller.account, caller, call, result)

    def certify(self, next_keys: list[SigningKey] | None = None, signers: int | None = None) -> None:
        """Add a block with the present rows."""
        genesis, height = self.genesis, len(self.blocks) + 1
        self.time_ms += 1
        parent, zero = self.blocks[-1][0].hash if self.blocks else genesis.hash, bytes(32)
        engine = genesis.engine_choice
        header = Header(
            genesis.chain_id, height, self.time_ms, zero, parent, zero, zero, 0, self.validators.hash, engine, "", False
        )
        following = ValidatorSet.of({key.public_key: 1 for key in next_keys}) if next_keys else None
        app_hash = self.hosted.machine.rows.flush().app_hash
        result = BlockResult(genesis.hash, height, header.hash, self.validators.hash, zero, app_hash, following)
        votes = sorted((key.public_key, key.sign(result.signed_bytes())) for key in self.keys[:signers])
        self.blocks.append((header, Certificate(result, tuple(votes))))
        self.keys, self.validators = next_keys or self.keys, following or self.validators

    def prove(self, *, signers: int | None = None, **request: Any) -> Proof:
        """Add a block, and prove a row or a lane after it."""
        self.certify(signers=signers)
        rows = self.hosted.machine.rows
        paths = read_paths(rows.nodes, rows.trees, len(self.blocks), self.time_ms, ProofRequest(**request), ALICE)
        changes = tuple(each for each in self.blocks if each[1].result.next_validators)
        roots = rows.trees.library[:2], rows.trees.application[:2]
        return Proof(changes, *self.blocks[-1], roots, paths.path, paths.schema_path, paths.period)

    def prove_row(self, key: Any, table: Any = Bank.accounts, **options: Any) -> Proof:
        return self.prove(row=table.row_of(key), **options)

    def prove_field(self, field: Any) -> Proof:
        return self.prove(row=field.row)
