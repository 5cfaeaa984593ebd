"""The five methods with which a `Validator` runs a replicated class.

A block is valid if validators have signed all its transactions, no key has two of them, and each has a higher number
than its key's last one in the block's ancestors. So no proposer can forge or repeat a command, and the work in a block
is bounded.

A block is due if there is a transaction or a due timer. Every validator knows both, from its mempool and its state.
The first block is due at once, so that the nodes compare their first states before any of them answers a query.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from os import PathLike
from typing import TypeVar

import anyio

from bftkit.apps.replicated.execution.limits import Limits
from bftkit.apps.replicated.execution.results import Result
from bftkit.apps.replicated.node.state import State
from bftkit.apps.replicated.node.transaction import Transaction, check, decode, decode_payload, encode_payload
from bftkit.chain import (
    Admission,
    Block,
    Certificate,
    Executed,
    FileStorage,
    Mempool,
    ProposalContext,
    ValidatorConfig,
)
from bftkit.errors import TransactionRejected

T = TypeVar("T")

PENDING_TRANSACTIONS = 2
"""Number of one validator's transactions in a mempool: its next one may arrive before the block with its last one."""

OnBlock = Callable[[Transaction | None, list[Result]], None]
"""Is called in the event loop after each commit, with this node's transaction in the block, if any, and its results."""


class ClassApplication:
    """The `Application` and the `Mempool` of one node."""

    def __init__(self, state: State, config: ValidatorConfig, key: bytes, limits: Limits, on_block: OnBlock) -> None:
        self._state, self._data_dir, self._key, self._on_block = state, config.data_dir, key, on_block
        self._first_height = config.genesis.initial_height
        self.wants_blocks: bool = False
        """Whether a block is due even without work, so that the chain's time follows a test's clock."""
        self._own: tuple[Transaction | None, list[Result]] = None, []
        """This node's transaction in the executed block, and its results, which wait for the commit."""
        signers = frozenset(config.genesis.validator_set.keys)
        self.mempool: Mempool[Transaction] = Mempool(
            partial(check, config.genesis.hash, signers, limits.max_command_bytes),
            self._admit,
            split=decode_payload,
            max_per_sender=PENDING_TRANSACTIONS,
        )

    def _numbers_after(self, pending: Sequence[Block]) -> Mapping[bytes, int]:
        """Return the number of each validator's last transaction, once the pending blocks are executed."""
        newer = {each.key: each.number for block in pending for each in _transactions_of(block)}
        return {**self._state.executed.numbers, **newer}

    async def _admit(self, transaction: Transaction) -> Admission:
        if not _is_new(transaction, self._state.executed.numbers):
            raise TransactionRejected("its number has been used")
        return Admission(sender=transaction.key)

    async def tip(self) -> int:
        """Open the state. The validator has locked the data directory by now."""
        place = self._data_dir
        await in_thread(lambda: self._state.open(FileStorage(place) if isinstance(place, str | PathLike) else place))
        return self._state.committed.position.height

    async def propose(self, context: ProposalContext, /) -> bytes | None:
        """Take the first new transaction of each validator, or propose an empty block if one is due."""
        chosen: dict[bytes, bytes] = {}
        numbers, is_due = self._numbers_after(context.pending), self._state.executed.is_due
        for data in context.transactions:
            if _is_new(transaction := decode(data), numbers):
                chosen.setdefault(transaction.key, data)
        # If a pending block runs the timer, only its execution shows when the next timer is due.
        runs_timer = is_due(context.time_ms) and not any(is_due(block.time_ms) for block in context.pending)
        is_needed = chosen or runs_timer or context.height == self._first_height or self.wants_blocks
        return encode_payload([*chosen.values()]) if is_needed else None

    async def validate(self, block: Block, pending: Sequence[Block], /) -> bool:
        """Accept a block that has at most one transaction of each validator, which must be signed and new."""
        numbers = self._numbers_after(pending)
        try:
            encoded = decode_payload(block.payload)
            if len(encoded) > len(numbers):
                return False
            transactions = await self.mempool.check(encoded)
        except TransactionRejected:
            return False
        keys = {each.key for each in transactions}
        return len(keys) == len(transactions) and all(_is_new(each, numbers) for each in transactions)

    async def execute(self, block: Block, /) -> Executed:
        """Execute a block. A correct validator has accepted it, so its transactions need no further check."""
        transactions = _transactions_of(block)
        results = await in_thread(partial(self._state.execute, block, transactions, self._key))
        self._own = next((each for each in transactions if each.key == self._key), None), results
        return Executed(block.height, self._state.executed.app_hash)

    async def commit(self, block: Block, certificate: Certificate, /) -> None:
        """Store the executed block, and only then deliver its results."""
        await in_thread(self._state.commit)
        own, self._own = self._own, (None, [])
        self._on_block(*own)


def _transactions_of(block: Block) -> list[Transaction]:
    return [*map(decode, decode_payload(block.payload))]


def _is_new(transaction: Transaction, numbers: Mapping[bytes, int]) -> bool:
    return transaction.number > numbers[transaction.key]


async def in_thread(function: Callable[[], T]) -> T:
    """Call a function in a thread, even if the program around the node occupies all of anyio's default threads."""
    return await anyio.to_thread.run_sync(function, limiter=anyio.CapacityLimiter(1))
