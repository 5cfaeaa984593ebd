"""Blocks: each height is one, with an agreed time, and a hash that covers all blocks up to it (decision 0074)."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from typing import Annotated, Any, Protocol, Self

import msgspec
from msgspec import Meta

from bftkit.app.execution.events import BlockEvent
from bftkit.app.execution.requests import CommandFailure, Result
from bftkit.core.batch import MAX_TIME_MS, CommittedBatch, TimeMs
from bftkit.core.bounds import Digest, Name, Number, OptionalDigest, Payload, PublicKey
from bftkit.core.checkpoint import GENERATION_SPAN, generation_of
from bftkit.core.epoch import Limits
from bftkit.core.ids import canonical
from bftkit.errors import Rejected

UNIX_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)
_ENTRIES = Meta(max_length=1 << 24)  # more than the limits on batches and events allow in one block


class BlockHeader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """What is known of a block before its commands are executed. It is equal on all replicas."""

    height: Number = 0
    """Number of the block, from 1 and through all epochs; 0 stands for the state before the first block."""
    time_ms: TimeMs = 0
    """The agreed time in milliseconds since 1970."""
    parent: OptionalDigest = b""
    """Hash of the block before, 32 bytes; the first block has the digest of the genesis."""
    origin: Name = ""
    """Name of the member that made the block's batch."""

    @property
    def time(self) -> datetime:
        """Return the agreed time, in UTC."""
        return UNIX_EPOCH + self.time_ms * _MILLISECOND

    @classmethod
    def of(cls, batch: CommittedBatch) -> Self:
        """Return the header of the block that has these commands."""
        return cls(batch.height, batch.time_ms, batch.parent, batch.origin)


class LastBlock(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The newest block. It is part of the replicated state, so checkpoints certify its hash."""

    header: BlockHeader = BlockHeader()
    hash: OptionalDigest = b""


class BlockBody(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """What has happened in a block."""

    clients: Annotated[Sequence[tuple[PublicKey, Number]], _ENTRIES]
    """Public key of each client, with the number of its successive commands."""
    commands: Annotated[Sequence[Payload], _ENTRIES]
    results: Annotated[Sequence[Result], _ENTRIES]
    hook_failures: Annotated[Sequence[CommandFailure], _ENTRIES]
    """A hook that succeeds leaves no trace here, so a new program may add one that waits for its version."""
    events: Annotated[Sequence[BlockEvent], _ENTRIES]


class BlockSummary(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """An executed block without its body."""

    header: BlockHeader
    body_digest: Digest
    """SHA-256 of the encoded `BlockBody`."""
    body_bytes: Number

    @property
    def hash(self) -> bytes:
        """Return the hash of the block."""
        return block_hash(self.header, self.body_digest)


class BlockKeeper(Protocol):
    """Keeps the executed blocks for readers."""

    def append(self, summary: BlockSummary, body: bytes) -> None:
        """Keep a block with its encoded body; is called on the thread that executes commands."""

    def discard_after(self, height: int) -> None:
        """Durably remove the blocks above a height; is called on the thread that executes commands."""

    def sync(self) -> None:
        """Make the blocks so far durable, if they are kept on a disk; any thread may call this."""


def block_body(
    batch: CommittedBatch, results: Sequence[Result], failures: Sequence[CommandFailure], events: Sequence[BlockEvent]
) -> bytes:
    """Return the encoded body of an executed block; `failures` are those of its hooks."""
    return canonical(BlockBody(batch.clients, batch.commands, results, failures, events))


def block_hash(header: BlockHeader, body_digest: bytes) -> bytes:
    """Return the hash of an executed block: it covers its header, and its commands, results and events."""
    fields = header.height, header.time_ms, header.parent, header.origin
    return sha256(b"bftkit/block\x00" + canonical((*fields, body_digest))).digest()


def milliseconds_of(moment: datetime) -> int:
    """Return the first millisecond since 1970 that is not before a moment; raise TypeError without a time zone."""
    if getattr(moment, "tzinfo", None) is None:
        raise TypeError("a time must be a datetime with a time zone, such as now() + timedelta(seconds=5)")
    return min(max(0, -((UNIX_EPOCH - moment) // _MILLISECOND)), MAX_TIME_MS)


class BlockUse:
    """Records whether a query has read something that is no row: then each block may change its answer."""

    is_used: bool = False


current_block: ContextVar[tuple[BlockHeader, Any, Limits] | None] = ContextVar("bftkit_block", default=None)
"""The block that is executed or read, the timers of a typed application or a `BlockUse`, and the limits in force."""


@contextmanager
def after_block(header: BlockHeader, limits: Limits, use: BlockUse | None = None) -> Iterator[None]:
    """Let the queries that run inside see a block as the last one."""
    token = current_block.set((header, use, limits))
    try:
        yield
    finally:
        current_block.reset(token)


def block() -> BlockHeader:
    """Return height, time, parent and origin of the block that is executed; in a query, those of the last block.

    Raises RuntimeError in code that no node has called.
    """
    return _current()[0]


def generation() -> int:
    """Return the generation of the cluster, which rises with each restore from a backup.

    Returns:
        0 in a cluster that was not restored. All groups of a sharded cluster have the same generation.

    Raises:
        RuntimeError: no node has called this code.
    """
    return generation_of(block().height)


def next_number(last: int) -> int:
    """Advance a counter so that a restored cluster repeats no number.

    Call it in a command or a hook: ``self.last = next_number(self.last)``.

    Args:
        last: The previous value of the counter. A counter starts at 0, and has 10**12 values in each generation.

    Returns:
        ``last + 1``, or ``generation() * 10**12 + 1`` if that is greater.

    Raises:
        RuntimeError: no node has called this code.
    """
    return max(last, generation() * GENERATION_SPAN) + 1


def note_block_use() -> None:
    """Record that the answer of a query which is watched may change with each block."""
    current = current_block.get()
    if current is not None and type(current[1]) is BlockUse:
        current[1].is_used = True


def _current() -> tuple[BlockHeader, Any, Limits]:
    current = current_block.get()
    if current is None:
        raise RuntimeError("there is no block: only code that a node calls has one, so test it in a Sandbox")
    note_block_use()
    return current


def require_time(limits: Limits) -> None:
    """Raise Rejected if a cluster with these limits has no agreed time."""
    if not limits.clock_ms:
        raise Rejected("this cluster has no agreed time, because its limit clock_ms is 0")


def now() -> datetime:
    """Return the agreed time of the block, in UTC; in a query, that of the last block.

    It is equal on all replicas and in every replay, and never goes back. It is never ahead of the good clocks of the
    members, but may be behind them: see `docs/explanation/agreed-time.md`. Raises RuntimeError as `block` does, and
    Rejected if the limit `clock_ms` is 0.
    """
    header, _, limits = _current()
    require_time(limits)
    return header.time
