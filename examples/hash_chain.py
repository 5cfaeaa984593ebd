"""A state machine that works with bytes, on a cluster in memory: python hash_chain.py.

It chains the hashes of documents, so its head proves their order.
"""

from hashlib import sha256

import anyio

from bftkit import Cluster, Rejected

HASH_BYTES = 32


class HashChain:
    def __init__(self) -> None:
        self.head = bytes(HASH_BYTES)

    def apply(self, command: bytes) -> bytes:
        """Execute a command; a client may send any bytes."""
        if len(command) != HASH_BYTES:
            raise Rejected("a command must be the SHA-256 digest of a document")
        self.head = sha256(self.head + command).digest()
        return self.head

    def snapshot(self) -> bytes:
        return self.head

    def restore(self, data: bytes) -> None:
        """Restore the state from a snapshot, which may come from a Byzantine member."""
        if len(data) != HASH_BYTES:
            raise ValueError("a snapshot must be a single hash")
        self.head = data

    def query(self, request: bytes) -> bytes:
        """Answer a read; this method is optional."""
        return self.head

    def state_root(self) -> bytes:
        """Return a digest of the state. This optional method avoids taking a snapshot at each checkpoint."""
        return self.head


async def main() -> None:
    async with Cluster.in_memory(4, HashChain) as cluster:
        documents = [b"offer", b"contract", b"invoice"]
        receipts = await cluster.nodes[0].submit_many([sha256(document).digest() for document in documents])
        for document, receipt in zip(documents, receipts, strict=True):
            print(document.decode(), "at height", receipt.height)
        print("head", (await cluster.nodes[3].query(b"head")).hex())


anyio.run(main)
