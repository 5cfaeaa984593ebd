"""The events of committed blocks: stored beside the state, and the recent ones in memory for all readers."""

from abc import ABC, abstractmethod
from bisect import bisect_right
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from operator import attrgetter
from typing import Final

import anyio
import msgspec
from anyio.lowlevel import checkpoint

from bftkit.apps.replicated.execution.events import BlockEvent, with_shapes
from bftkit.apps.replicated.model.events import events_of, require_event_class
from bftkit.apps.replicated.state.store import sealed, unsealed
from bftkit.chain import Database
from bftkit.core.bounds import Number
from bftkit.errors import NotReady

FIRST_BLOB: Final = 1 << 60
"""The events of a block are in the blob with this number plus its height. No tree node has so high a number."""

PAGE_BLOCKS: Final = 64
PAGE_BYTES: Final = 1 << 20
"""A read from the database ends after so many blocks, or with the block that exceeds this size."""

RECENT_BLOCKS: Final = 1_024
RECENT_BYTES: Final = 16 << 20
"""The number of blocks whose events are in memory, and the size of these events apart from those of the last block."""

READERS_AT_ONCE: Final = 32
"""The number of waiting readers that resume in one turn of the event loop. The node commits blocks in between."""


class EventBlock(msgspec.Struct, frozen=True, array_like=True):
    """The events of one block.

    Attributes:
        height: The block's height in the chain, after which a reader can resume.
        time_ms: The block's time in Unix milliseconds.
        events: In the order of their emission. Only the first event of each kind has its `shape`.
    """

    height: Number
    time_ms: Number
    events: list[BlockEvent]


class TypedEvents(ABC):
    """Mixin that provides `events` for nodes and clients."""

    @abstractmethod
    def event_blocks(self, after: int | None = None) -> AsyncGenerator[EventBlock]:
        """Follow the committed blocks that have events.

        Args:
            after: The height after which to start.

        Returns:
            The encoded events of each block, with its height.
        """

    async def events[T](self, kind: type[T], *, after: int | None = None) -> AsyncGenerator[tuple[int, list[T]]]:
        """Follow the events of one class, with the errors of `event_blocks`.

        Args:
            kind: An event class, or `bytes`.
            after: The height after which to start, as for `event_blocks`.

        Yields:
            The height of each block with such events, after which a reader can resume, and these events.
        """
        require_event_class(kind)
        async with aclosing(self.event_blocks(after)) as blocks:
            async for block in blocks:
                if found := events_of(kind, with_shapes(block.events)):
                    yield block.height, found


def blobs_of(block: EventBlock) -> dict[int, bytes]:
    """Return the blob that stores a block's events, by its number."""
    return {FIRST_BLOB + block.height: sealed(FIRST_BLOB + block.height, block)}


def stored_among(database: Database, heights: range) -> list[int]:
    """Return those of some blocks whose events are stored."""
    return [height for height in heights if database.blob(FIRST_BLOB + height) is not None]


def read_page(database: Database, after: int) -> list[EventBlock]:
    """Return the first stored blocks above a height.

    Raises:
        StorageError: The database is damaged.
    """
    page, room, number = list[EventBlock](), PAGE_BYTES, FIRST_BLOB + after
    while room > 0 and len(page) < PAGE_BLOCKS and (found := database.next_number(number + 1)) is not None:
        page.append(unsealed(database, number := found, EventBlock))
        room -= _size_of(page[-1])
    return page


_height_of = attrgetter("height")


def _size_of(block: EventBlock) -> int:
    return sum(256 + len(each.data) + len(each.shape) for each in block.events)


class EventFeed:
    """Gives each reader every block with events, in order. A reader that falls behind reads from the database.

    Args:
        height: The last committed block.
        read: Returns the first stored blocks above a height, or raises `BlockPruned`.
    """

    def __init__(self, height: int, read: Callable[[int], Awaitable[list[EventBlock]]]) -> None:
        self._read, self._is_closed, self._has_news = read, False, anyio.Event()
        self._recent: deque[EventBlock] = deque()
        self._floor = height
        """`_recent` has all blocks with events above this height."""
        self._bytes = 0
        self._resuming = anyio.Semaphore(READERS_AT_ONCE, fast_acquire=True)

    def add(self, block: EventBlock) -> None:
        """Announce the events of a committed block."""
        while self._recent and (self._bytes > RECENT_BYTES or len(self._recent) >= RECENT_BLOCKS):
            self._floor = (oldest := self._recent.popleft()).height
            self._bytes -= _size_of(oldest)
        self._recent.append(block)
        self._bytes += _size_of(block)
        self._notify()

    def skip_to(self, height: int) -> None:
        """Note that the node has not executed the blocks up to a height, so that readers cannot pass over them."""
        if height > self._floor:
            self._recent, self._floor, self._bytes = deque(), height, 0
            self._notify()

    def close(self) -> None:
        """End all readers."""
        self._is_closed = True
        self._notify()

    def _notify(self) -> None:
        self._has_news.set()
        self._has_news = anyio.Event()

    async def follow(self, after: int) -> AsyncGenerator[EventBlock]:
        """Yield the blocks with events above a height."""
        while not self._is_closed:
            has_news, floor = self._has_news, self._floor
            if after < floor:
                if not (page := await self._read(after)):
                    after = floor
            elif not (page := self._above(after)):
                await has_news.wait()
                async with self._resuming:
                    await checkpoint()
            for block in page:
                after = block.height
                yield block
        raise NotReady("the node has stopped", is_final=True)

    def _above(self, after: int) -> list[EventBlock]:
        """Return the next block in memory. A reader that stalls thus keeps only one from being freed."""
        index = bisect_right(self._recent, after, key=_height_of)
        return [self._recent[index]] if index < len(self._recent) else []
