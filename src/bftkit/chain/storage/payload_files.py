"""Large payloads as files, which the log and the block store share, so that each is written only once."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from hashlib import sha256

from msgspec.structs import replace

from bftkit.chain.formats.block import MAX_PAYLOAD_BYTES, PIECE_BYTES, Block, hash_pieces, is_detached, piece_offset
from bftkit.chain.storage.atomic_write import TEMPORARY_SUFFIX, join, make_durable_directory, replace_file
from bftkit.chain.storage.interface import Storage
from bftkit.errors import BlockDamaged


def _name(block: Block) -> str:
    return f"{block.height}-{block.header.payload_hash.hex()}"


def _is_payload(name: str) -> bool:
    return name.partition("-")[0].isdecimal()


def _height(name: str) -> int:
    return int(name.partition("-")[0])


class PayloadFiles:
    """A directory with a file for each large payload. A block whose payload is there is *detached*.

    A file is durable before any detached block is, and is removed only when no durable block needs it.

    Args:
        storage: The data directory.
        directory: The directory for the files, which is created if it is missing.
        least_bytes: The size from which a payload is large.
    """

    def __init__(self, storage: Storage, directory: str, least_bytes: int) -> None:
        self._storage = storage
        self._directory = directory
        self._least_bytes = least_bytes
        self._unwritten: dict[str, bytes] = {}
        self._leftovers: list[str] = []
        self._undecided: set[str] = set()
        """The files that no `sweep` has yet found to be final."""
        self._foreign: set[str] = set()
        """Those of them that were here at the start, although the log does not name them."""
        self._dropped: set[str] = set()
        """The files of the blocks that the log has dropped since the last `release`."""
        make_durable_directory(storage, directory)

    def recover(self, logged: Iterable[Block], stored: range) -> None:
        """Find what a crash has left, given the log's blocks and the stored heights.

        A file above those heights stays until its height is final, because another key's log may need it. Any other
        stays until the first `write`, so a start that is refused deletes nothing.
        """
        names = {_name(block) for block in logged if is_detached(block)}
        for name in self._storage.list(self._directory):
            if not _is_payload(name):
                continue
            if name.endswith(TEMPORARY_SUFFIX) or _height(name) < stored.start:
                self._leftovers.append(name)
            elif name in names or _height(name) >= stored.stop:
                self._undecided.add(name)
        self._foreign = self._undecided - names
        self._storage.sync_directory(self._directory)

    def detach(self, block: Block) -> Block:
        """Return a block without its payload if that is large. `write` must precede the storing of the result."""
        if len(block.payload) < self._least_bytes:
            return block
        name = _name(block)
        if name not in self._undecided:
            self._undecided.add(name)
            self._unwritten[name] = block.payload
        return replace(block, payload=b"")

    def detach_again(self, block: Block) -> Block:
        """Like `detach`, but for a final block, and also if its file has been written before."""
        if len(block.payload) < self._least_bytes:
            return block
        self._unwritten[_name(block)] = block.payload
        return replace(block, payload=b"")

    @property
    def unwritten_bytes(self) -> int:
        """The size of the payloads that wait for `write`."""
        return sum(map(len, self._unwritten.values()))

    def write(self) -> None:
        """Make the detached payloads durable."""
        if self._leftovers:
            self._remove(self._leftovers)
            self._leftovers = []
        for name in list(self._unwritten):
            replace_file(self._storage, join(self._directory, name), (self._unwritten.pop(name),))

    def size(self, block: Block) -> int:
        """Return the size of a block's file, or 0 if it has none."""
        if not is_detached(block):
            return 0
        path = join(self._directory, _name(block))
        return self._storage.size(path) if self._storage.exists(path) else 0

    def attach(self, block: Block) -> Block:
        """Return a block with its payload.

        Raises:
            BlockDamaged: The file is missing or damaged.
        """
        if not is_detached(block):
            return block
        payload = self._read(block, 0, min(self.size(block), MAX_PAYLOAD_BYTES + 1))
        if hash_pieces(payload) != block.header.piece_hashes:
            raise self._damaged(block)
        return replace(block, payload=payload)

    def piece(self, block: Block, digest: bytes) -> bytes:
        """Return the piece of a block's payload that has a hash, or nothing if the payload has no such piece.

        Raises:
            BlockDamaged: The file is missing or damaged.
        """
        if (offset := piece_offset(block.header, digest)) is None:
            return b""
        if not is_detached(block):
            return block.payload[offset : offset + PIECE_BYTES]
        data = self._read(block, offset, PIECE_BYTES)
        if sha256(data).digest() != digest:
            raise self._damaged(block)
        return data

    def _read(self, block: Block, offset: int, length: int) -> bytes:
        path = join(self._directory, _name(block))
        return self._storage.read(path, offset, length) if self._storage.exists(path) else b""

    def _damaged(self, block: Block) -> BlockDamaged:
        path = join(self._directory, _name(block))
        return BlockDamaged(f"the payload of block {block.height} in {path} is damaged or missing", path, block.height)

    def sweep(self, height: int, stored: Callable[[int], Block | None]) -> None:
        """Remove the payloads up to a final height that belong to no stored block.

        Those of a height for which `stored` raises `BlockDamaged` stay, because that failure may pass.
        """
        if not self._undecided:
            return
        decided = sorted(name for name in self._undecided if _height(name) <= height)
        self._undecided.difference_update(decided)
        unused = []
        for name in decided:
            with suppress(BlockDamaged):
                block = stored(_height(name))
                if block is None or _name(block) != name:
                    unused.append(name)
        self._remove(unused)

    def drop(self, blocks: Iterable[Block]) -> None:
        """Note blocks that the log no longer needs, although their height is not final."""
        self._dropped.update(map(_name, blocks))

    def release(self, logged: Iterable[Block]) -> None:
        """Remove the payloads of the dropped blocks, once the log is durable and swept. Rivals may share a payload."""
        if not self._dropped:
            return
        unused = (self._dropped & self._undecided) - self._foreign - set(map(_name, logged))
        self._dropped = set()
        self._undecided -= unused
        self._remove(sorted(unused))

    def prune(self, blocks: Iterable[Block]) -> None:
        """Remove the payloads of deleted blocks, which are detached."""
        self._remove([_name(block) for block in blocks])

    def prune_below(self, height: int) -> None:
        """Remove all payloads below a height, whose blocks are deleted."""
        names = self._storage.list(self._directory)
        self._remove([name for name in names if _is_payload(name) and _height(name) < height])

    def _remove(self, names: list[str]) -> None:
        for name in names:
            path = join(self._directory, name)
            if self._storage.exists(path):
                self._storage.remove(path)
        if names:
            self._storage.sync_directory(self._directory)
