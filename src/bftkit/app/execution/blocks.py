"""Block headers, bodies and hashes (decision 0074).

Each height has one block, which carries an agreed time and the hash of its parent.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from hashlib import sha256
from typing import Annotated, Any, Protocol, Self

import msgspec
from msgspec import Meta

from bftkit.app.execution.events import BlockEvent, BlockEvents
from bftkit.app.execution.requests import CommandFailure, Result
from bftkit.core.batch import MAX_TIME_MS, CommittedBatch, TimeMs
from bftkit.core.bounds import Digest, LongText, Name, Number, OptionalDigest, Payload, PublicKey
from bftkit.core.checkpoint import GENERATION_SPAN, generation_of
from bftkit.core.epoch import Limits
from bftkit.core.ids import canonical
from bftkit.protocol.error_codes import ErrorCode, rejection
from bftkit.protocol.wire.signed_transaction import SignedTransaction

UNIX_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)
_ENTRIES = Meta(max_length=1 << 24)  # more than the limits on batches and events allow in one block


class BlockHeader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Block metadata that is known before execution and is identical on all replicas."""

    height: Number = 0
    """Block number, starting at 1 and continuing across epochs.

    Height 0 is the state before the first block.
    """
    time_ms: TimeMs = 0
    """The agreed time in milliseconds since 1970."""
    parent: OptionalDigest = b""
    """32-byte hash of the previous block, or the genesis digest for the first block."""
    origin: Name = ""
    """Name of the member that created the block's batch."""

    @property
    def time(self) -> datetime:
        """The block's agreed time as a UTC datetime."""
        return UNIX_EPOCH + self.time_ms * _MILLISECOND

    @classmethod
    def of(cls, batch: CommittedBatch) -> Self:
        """Build the block header for a committed batch.

        Args:
            batch: The committed batch.

        Returns:
            A header with the batch's height, time, parent and origin.
        """
        return cls(batch.height, batch.time_ms, batch.parent, batch.origin)


class LastBlock(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The header and hash of the latest block.

    Checkpoints certify the hash, because it is part of the replicated state.
    """

    header: BlockHeader = BlockHeader()
    hash: OptionalDigest = b""


class CommandStatus(StrEnum):
    """What a block did with one of its commands."""

    EXECUTED = "executed"
    """The command ran and took effect."""
    FAILED = "failed"
    """The command was rejected or raised an exception. The application's state is unchanged."""
    SKIPPED = "skipped"
    """The command did not run in this block.

    It is a repeated, expired, forged or refused transaction, its idempotency key was used or refused, or the operators
    excluded it. Another block may execute the same call.
    """


def status_of(result: Result) -> CommandStatus:
    """Return the status of a command that is not listed in `BlockBody.skipped`."""
    if not isinstance(result, CommandFailure) or result.kind == ErrorCode.RESULT_DROPPED:
        return CommandStatus.EXECUTED
    return CommandStatus.SKIPPED if result.kind == ErrorCode.SKIPPED else CommandStatus.FAILED


class BlockBody(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The commands of an executed block, with their results and events."""

    clients: Annotated[Sequence[tuple[PublicKey, Number]], _ENTRIES]
    """Each client's public key, paired with the number of consecutive commands from that client."""
    commands: Annotated[Sequence[Payload], _ENTRIES]
    results: Annotated[Sequence[Result], _ENTRIES]
    hook_failures: Annotated[Sequence[tuple[LongText, CommandFailure]], _ENTRIES]
    """The name and the failure of each hook and scheduled command that failed."""
    events: Annotated[Sequence[BlockEvent], _ENTRIES]
    transactions: Annotated[Sequence[Number], _ENTRIES] = ()
    """The indexes of the commands that were executed as signed transactions."""
    skipped: Annotated[Sequence[Number], _ENTRIES] = ()
    """The indexes of the transactions and keyed calls that were not executed. Their results give the reasons."""

    def statuses(self) -> tuple[CommandStatus, ...]:
        """Return the status of each command."""
        statuses = list(map(status_of, self.results))
        for index in self.skipped:
            statuses[index] = CommandStatus.SKIPPED
        return tuple(statuses)

    def executed_transactions(self) -> dict[int, SignedTransaction]:
        """Return the transactions that this block executed, by their index in `commands` and `results`.

        Forged, refused and repeated transactions are omitted, so a hash occurs in at most one block of a cluster.
        """
        return {index: SignedTransaction.decode(self.commands[index]) for index in self.transactions}


class BlockSummary(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """An executed block without its body."""

    header: BlockHeader
    body_digest: Digest
    """SHA-256 of the encoded `BlockBody`."""
    body_bytes: Number

    @property
    def hash(self) -> bytes:
        """Return the hash of the block."""
        return block_hash(self.header, self.body_digest, self.body_bytes)


StoredBlock = tuple[BlockSummary, bytes]
"""A block with its encoded body."""

BLOCK_OVERHEAD_BYTES = 512
"""Estimated memory use of a block, excluding its body."""


class BlockKeeper(Protocol):
    """Storage for executed blocks, from which subscribers read."""

    def append(self, summary: BlockSummary, body: bytes) -> None:
        """Store a block and its encoded body.

        This method is called on the execution thread.
        """

    def discard_after(self, height: int) -> None:
        """Durably remove the blocks above `height`.

        This method is called on the execution thread.
        """

    def resume(self, last: LastBlock) -> None:
        """Continue after the last block of a recovered or installed state.

        This method is called on the execution thread.
        """

    def sync(self) -> None:
        """Flush all appended blocks to disk, if the store is persistent.

        This method is thread-safe.
        """


def block_body(
    batch: CommittedBatch,
    results: Sequence[Result],
    failures: Sequence[tuple[str, CommandFailure]],
    emitted: BlockEvents,
) -> bytes:
    """Encode the body of an executed block, including the hook failures in `failures`."""
    if emitted.skipped:  # the reply to a repeated call contains the first result, which must not look like a new one
        results = [emitted.skipped.get(index) or result for index, result in enumerate(results)]
    indexes = emitted.transactions, list(emitted.skipped)
    return canonical(BlockBody(batch.clients, batch.commands, results, failures, emitted.events, *indexes))


def block_hash(header: BlockHeader, body_digest: bytes, body_bytes: int) -> bytes:
    """Return a block's hash, which covers its header, commands, results and events.

    The hash also covers the body's length, which bounds a download before its digest can be checked.
    """
    fields = header.height, header.time_ms, header.parent, header.origin
    return sha256(b"bftkit/block\x00" + canonical((*fields, body_digest, body_bytes))).digest()


def milliseconds_of(moment: datetime) -> int:
    """Convert a datetime to Unix milliseconds, rounding up.

    Raises:
        TypeError: `moment` has no time zone.
    """
    if getattr(moment, "tzinfo", None) is None:
        raise TypeError("invalid time: expected a datetime with a time zone, such as now() + timedelta(seconds=5)")
    return min(max(0, -((UNIX_EPOCH - moment) // _MILLISECOND)), MAX_TIME_MS)


class BlockUse:
    """Records whether a query read anything other than rows, such as the agreed time.

    The answer to such a query may change with every block.
    """

    is_used: bool = False


current_block: ContextVar[tuple[BlockHeader, Any, Limits] | None] = ContextVar("bftkit_block", default=None)
"""The current block header, the application's timers (or a query's `BlockUse`), and the active limits."""


@contextmanager
def after_block(header: BlockHeader, limits: Limits, use: BlockUse | None = None) -> Iterator[None]:
    """Make `header` the latest block for queries that run in this context."""
    token = current_block.set((header, use, limits))
    try:
        yield
    finally:
        current_block.reset(token)


def block() -> BlockHeader:
    """Return the header of the block being executed or, in a query, of the latest block.

    Returns:
        The block's height, time, parent hash and origin.

    Raises:
        RuntimeError: The calling code is not being run by a node.
    """
    return _current()[0]


def block_limits() -> Limits:
    """Return the limits that apply to the running command or query."""
    return _current()[2]


def generation() -> int:
    """Return the generation of the cluster, which increases with each restore from a backup.

    Returns:
        0 in a cluster that was not restored.

    Raises:
        RuntimeError: The calling code is not being run by a node.
    """
    return generation_of(block().height)


def next_number(last: int) -> int:
    """Advance a counter so that a restored cluster never reuses a number.

    Call it in a command or a hook: ``self.last = next_number(self.last)``.

    Args:
        last: The previous value of the counter. A counter starts at 0, and has 10**12 values in each generation.

    Returns:
        ``last + 1``, or ``generation() * 10**12 + 1`` if that is greater.

    Raises:
        RuntimeError: The calling code is not being run by a node.
    """
    return max(last, generation() * GENERATION_SPAN) + 1


def active_limits() -> Limits:
    """Return the limits of the running command or query, or the default limits outside a node."""
    current = current_block.get()
    return Limits() if current is None else current[2]


def note_block_use() -> None:
    """Record that the answer to the current watched query may change with every block."""
    current = current_block.get()
    if current is not None and type(current[1]) is BlockUse:
        current[1].is_used = True


def _current() -> tuple[BlockHeader, Any, Limits]:
    current = current_block.get()
    if current is None:
        raise RuntimeError("cannot access the current block outside a node: use a Sandbox to test this code")
    note_block_use()
    return current


def require_time(limits: Limits) -> None:
    """Raise Rejected if a cluster with these limits has no agreed time."""
    if not limits.clock_ms:
        raise rejection(ErrorCode.NO_AGREED_TIME)


def now() -> datetime:
    """Return the agreed time of the block being executed or, in a query, of the latest block.

    The time is identical on all replicas and in every replay, and never decreases. It is never ahead of the members'
    correct clocks, but may lag behind them; see `docs/library/time-and-blocks.md`.

    Returns:
        The time, in UTC.

    Raises:
        Rejected: Agreed time is disabled because the limit `clock_ms` is 0.
        RuntimeError: The calling code is not being run by a node.
    """
    header, _, limits = _current()
    require_time(limits)
    return header.time
