"""An application with events, and what the tests of its readers share."""

from collections.abc import AsyncIterator
from datetime import timedelta
from hashlib import sha256
from typing import TypeVar

import anyio
import msgspec

from bftkit import BlockEvent, BlockHeader, Rejected, Replicated, Table, command, emit, now, query, schedule
from bftkit.app.execution.blocks import BlockBody, BlockSummary
from bftkit.core.ids import canonical

T = TypeVar("T")
PATIENCE_S = 120


class Noted(msgspec.Struct):
    number: int


class Diary(Replicated, events=[Noted]):
    pages: Table[str, str]
    notes: int = 0

    @command
    def note(self, fails: bool = False) -> int:
        self.notes += 1
        emit(Noted(self.notes))
        if fails:
            raise Rejected("it fails")
        return self.notes

    @command
    def note_later(self, fails: bool) -> None:
        schedule(now() + timedelta(hours=1), Diary.note, fails)

    @command
    def write(self, key: str, text: str) -> None:
        self.pages[key] = text

    @query
    def page(self, key: str) -> str | None:
        return self.pages.get(key)

    @query
    def titles(self) -> list[str]:
        return list(iter(self.pages))  # without `iter`, it would read the row with the length too

    @query
    def year(self) -> int:
        return now().year


async def take(stream: AsyncIterator[T], count: int) -> list[T]:
    """Return the next items."""
    with anyio.move_on_after(PATIENCE_S):
        return [await anext(stream) for _ in range(count)]
    raise AssertionError("they have not come in time")


def chain_of(count: int, word: bytes = b"true", padding: int = 0) -> list[tuple[BlockSummary, bytes]]:
    """Return blocks from height 1 on, each with one event: the word and its height."""
    blocks, parent = [], b""
    for height in range(1, count + 1):
        body = canonical(BlockBody((), (), (), (), [BlockEvent(None, "", b"%s %d" % (word, height) + bytes(padding))]))
        summary = BlockSummary(BlockHeader(height, height, parent, "n0"), sha256(body).digest(), len(body))
        blocks.append((summary, body))
        parent = summary.hash
    return blocks
