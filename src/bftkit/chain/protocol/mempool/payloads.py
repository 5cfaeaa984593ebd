"""Find the transactions in a block with the application's `split`, once for each block."""

from collections.abc import Callable, Iterable, Sequence
from hashlib import sha256
from typing import cast

from bftkit.chain.formats.block import Block
from bftkit.chain.protocol.context import Outputs
from bftkit.chain.protocol.mempool.check import run_check


class Payloads:
    """The contents of the blocks that are not executed yet."""

    def __init__(self, outputs: Outputs, split: Callable[[bytes], Iterable[bytes]]) -> None:
        self._outputs = outputs
        self._split = split
        self.hashes: dict[bytes, list[bytes]] = {}
        """The hashes of the transactions in each, by the hash of the block."""

    def contents(self, payload: bytes) -> list[bytes] | str:
        """Return the transactions in a payload, or why `split` has failed."""
        if not payload:
            return []
        verdict = run_check(self._list_transactions, payload)
        if verdict.problem:
            return f"split must return the transactions as bytes: {verdict.problem}"
        return cast("list[bytes]", verdict.value)

    def _list_transactions(self, payload: bytes) -> list[bytes]:
        # `join` refuses all but bytes and their like.
        return [each if type(each) is bytes else b"".join([each]) for each in self._split(payload)]

    def pending_hashes(self, pending: Sequence[Block]) -> set[bytes]:
        """Return the hashes of the transactions in some blocks, and forget all other blocks."""
        self.hashes = {block.hash: self._hashes_in(block) for block in pending}
        return {digest for hashes in self.hashes.values() for digest in hashes}

    def take(self, block: Block) -> list[bytes]:
        """Return the hashes of the transactions in an executed block, and forget it."""
        hashes = self._hashes_in(block)
        del self.hashes[block.hash]
        return hashes

    def _hashes_in(self, block: Block) -> list[bytes]:
        if block.hash not in self.hashes:
            contents = self.contents(block.payload)
            if isinstance(contents, str):
                self._outputs.report("split-failed", f"in block {block.height}, {contents}")
                contents = []
            self.hashes[block.hash] = [sha256(data).digest() for data in contents]
        return self.hashes[block.hash]
