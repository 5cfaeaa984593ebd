"""The four methods with which a `Validator` runs a replicated class.

A block is valid if validators have signed all its transactions, no key has two of them, and each has a higher number
than its key's last one. So no proposer can forge or repeat a command, and the work in a block is bounded.
"""

from collections.abc import Callable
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
    FileStorage,
    Finalized,
    Mempool,
    ProposalContext,
    ValidatorConfig,
)
from bftkit.errors import TransactionRejected

T = TypeVar("T")

PENDING_TRANSACTIONS = 2
"""Number of one validator's transactions in a mempool: its next one may arrive before the block with its last one."""

OnBlock = Callable[[Transaction | None, list[Result]], None]
"""Is called in the event loop after each block, with this node's transaction in it, if any, and with its results."""


class ClassApplication:
    """The `Application` and the `Mempool` of one node."""

    def __init__(self, state: State, config: ValidatorConfig, key: bytes, limits: Limits, on_block: OnBlock) -> None:
        self._state, self._data_dir, self._key, self._on_block = state, config.data_dir, key, on_block
        signers = frozenset(config.genesis.validator_set.keys)
        self.mempool: Mempool[Transaction] = Mempool(
            partial(check, config.genesis.hash, signers, limits.max_command_bytes),
            self._admit,
            max_per_sender=PENDING_TRANSACTIONS,
        )

    def _is_new(self, transaction: Transaction) -> bool:
        return transaction.number > self._state.numbers[transaction.key]

    async def _admit(self, transaction: Transaction) -> Admission:
        if not self._is_new(transaction):
            raise TransactionRejected("its number has been used")
        return Admission(sender=transaction.key)

    async def tip(self) -> Finalized:
        """Open the state. The validator has locked the data directory by now."""
        place = self._data_dir
        await in_thread(lambda: self._state.open(FileStorage(place) if isinstance(place, str | PathLike) else place))
        return Finalized(self._state.height, self._state.app_hash)

    async def propose(self, context: ProposalContext, /) -> bytes | None:
        """Take the first transaction of each validator, or propose an empty block if a timer is due."""
        chosen: dict[bytes, bytes] = {}
        for data in context.transactions:
            if self._is_new(transaction := decode(data)):
                chosen.setdefault(transaction.key, data)
        return encode_payload([*chosen.values()]) if chosen or self._state.is_due(context.time_ms) else None

    async def validate(self, block: Block, /) -> bool:
        """Accept a block that has at most one transaction of each validator, which must be signed and new."""
        try:
            encoded = decode_payload(block.payload)
            if len(encoded) > len(self._state.numbers):
                return False
            transactions = await self.mempool.check(encoded)
        except TransactionRejected:
            return False
        return len({each.key for each in transactions}) == len(transactions) and all(map(self._is_new, transactions))

    async def finalize(self, block: Block, certificate: Certificate, /) -> Finalized:
        """Execute a block. A correct validator has accepted it, so its transactions need no further check."""
        encoded = decode_payload(block.payload)
        transactions = [*map(decode, encoded)]
        results = await in_thread(partial(self._state.execute, block, transactions, self._key))
        self._on_block(next((each for each in transactions if each.key == self._key), None), results)
        return Finalized(block.height, self._state.app_hash, transactions=encoded)


async def in_thread(function: Callable[[], T]) -> T:
    """Call a function in a thread, even if the program around the node occupies all of anyio's default threads."""
    return await anyio.to_thread.run_sync(function, limiter=anyio.CapacityLimiter(1))
