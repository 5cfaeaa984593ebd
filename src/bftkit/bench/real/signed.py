"""Calls that are individually signed transactions, and pass through the mempool and the workers.

A transaction has its call's two numbers, its sender's key, padding, and a signature of all that. Each stream is a
sender.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from typing import BinaryIO

import anyio

from bftkit.bench.application import CALL, RETRY_S, Call, calls_in
from bftkit.bench.load.window import MAX_OPEN_CALLS
from bftkit.bench.real.pruning import PruningTally
from bftkit.chain import Admission, Block, Certificate, Executed, Mempool, ProposalContext, Receipt
from bftkit.core.ids import PUBLIC_KEY_BYTES, SIGNATURE_BYTES
from bftkit.errors import NotReady, Overloaded, TransactionRejected
from bftkit.signatures import SigningKey, verify

POOL_BYTES = 1 << 36
"""The load bounds the transactions in flight. A pool that dropped one would leave its caller waiting."""


@lru_cache(MAX_OPEN_CALLS)
def _key_of(stream: int) -> SigningKey:
    return SigningKey(stream.to_bytes(32))


def transaction_of(call: Call, size: int) -> bytes:
    """Return a call as a transaction of that length."""
    key = _key_of(call[0])
    body = (CALL.pack(*call) + key.public_key).ljust(size - SIGNATURE_BYTES, b"\0")
    return body + key.sign(body)


def check(transaction: bytes) -> Call:
    """Return a transaction's call, or raise TransactionRejected. The workers import this function."""
    body, signature = transaction[:-SIGNATURE_BYTES], transaction[-SIGNATURE_BYTES:]
    if not verify(body[CALL.size : CALL.size + PUBLIC_KEY_BYTES], body, signature):
        raise TransactionRejected("the signature is invalid")
    return CALL.unpack_from(body)


async def _lacked_room(receipt: Receipt) -> bool:
    """Wait for a transaction's checks. A call that they refuse for another reason is reported as unanswered."""
    try:
        await receipt.admitted()
    except TransactionRejected as error:
        return isinstance(error, Overloaded)
    return False


class SignedChain:
    """An `Application` that takes its transactions from a `Mempool`, and counts them with a `PruningTally`."""

    def __init__(self, tally: PruningTally, size: int) -> None:
        self._tally, self._size = tally, size
        self._next: dict[int, int] = dict(tally.counts)
        """The next sequence number of each stream, after the last executed block."""
        self.mempool: Mempool[Call] = Mempool(check, self._admit, split=self._split, max_bytes=POOL_BYTES)
        self._submitted: list[tuple[Receipt, Call, bytes]] = []
        """What has come since `retry_refused` has last looked."""

    def _split(self, payload: bytes) -> list[bytes]:
        return [payload[at : at + self._size] for at in range(0, len(payload), self._size)]

    async def _admit(self, call: Call) -> Admission:
        stream, sequence = call
        return Admission(sender=stream.to_bytes(4), sequence=sequence, next_sequence=self._next.get(stream, 0))

    async def add(self, call: Call, transaction: bytes) -> None:
        """Submit a call, or answer it again if it is final."""
        if call[1] < self._tally.counts[call[0]]:
            self._tally.add(*call)
        else:
            receipt = await self.mempool.submit(transaction)
            self._submitted.append((receipt, call, transaction))

    async def retry_refused(self) -> None:
        """Keep submitting the calls for which the mempool had no room, as a client would, until the validator stops."""
        with suppress(NotReady):
            while True:
                await anyio.sleep(RETRY_S)
                submitted, self._submitted = self._submitted, []
                for receipt, call, transaction in submitted:
                    if await _lacked_room(receipt):
                        await self.add(call, transaction)

    async def tip(self) -> int:
        """Return the last committed height."""
        return self._tally.tip()

    async def propose(self, context: ProposalContext) -> bytes | None:
        """Take all that the mempool offers."""
        return b"".join(context.transactions) or None

    async def validate(self, block: Block, pending: Sequence[Block]) -> bool:
        """Also check the signatures that the mempool has not seen."""
        try:
            await self.mempool.check(self._split(block.payload))
        except TransactionRejected:
            return False
        return self._tally.validate(block, pending)

    async def execute(self, block: Block) -> Executed:
        """Advance the senders' sequence numbers."""
        self._next.update((stream, sequence + 1) for stream, sequence in calls_in(block, self._size))
        return self._tally.execute(block)

    async def commit(self, block: Block, certificate: Certificate) -> None:
        """Count and answer the block's calls."""
        self._tally.commit(block, certificate)

    async def export(self, highest: int) -> tuple[int, BinaryIO] | None:
        """Open a snapshot of the counts."""
        return self._tally.export(highest)

    async def restore(self, height: int, file: BinaryIO) -> Executed:
        """Take the counts and the sequence numbers from a snapshot."""
        executed = self._tally.restore(height, file)
        self._next = dict(self._tally.counts)
        return executed
