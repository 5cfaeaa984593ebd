"""Follow a cluster: its blocks, the events in them, and the answer to a query."""

from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from datetime import datetime
from functools import partial
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

import anyio
import msgspec

from bftkit.app.execution.blocks import BlockBody, BlockSummary
from bftkit.app.execution.command_proof import NotProved
from bftkit.app.execution.events import BlockEvent, with_shapes
from bftkit.app.execution.requests import CommandFailure
from bftkit.app.typed.calls import value_in
from bftkit.app.typed.events import events_of, require_event_class
from bftkit.app.typed.procedures import procedure_of
from bftkit.app.typed.routing import Routed
from bftkit.client.following.feed import Feed
from bftkit.client.following.read_timeout import ReadTimeout
from bftkit.core.ids import LARGEST_NUMBER
from bftkit.errors import NotReady

P = ParamSpec("P")
R = TypeVar("R")

FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.01, 0.5
"""Pause of a watch after a read that has brought nothing new: a member that lags reports a change at once."""

_decode_body = msgspec.msgpack.Decoder(BlockBody).decode


class Block(msgspec.Struct, frozen=True):
    """An executed block, equal on all correct members."""

    height: int
    time: datetime
    """The agreed time, in UTC."""
    hash: bytes
    """32 bytes that cover all other attributes."""
    parent: bytes
    """Hash of the block before; the first block has the digest of the genesis."""
    origin: str
    """Name of the member that made the block's batch."""
    commands: tuple[bytes, ...]
    """The clients' commands that were executed, in their order, also those that raised."""
    callers: tuple[bytes, ...]
    """For each command the public key of its client."""
    results: tuple[bytes | CommandFailure, ...]
    """For each command what it has returned, encoded, or what it has raised."""
    events: tuple[BlockEvent, ...]
    """What commands and hooks have emitted, in their order."""

    def emitted(self, kind: type[R]) -> list[R]:
        """Return the events of one class, or `bytes`; raise ApplicationError if one of its name has another form."""
        return events_of(kind, self.events)

    @classmethod
    def _of(cls, summary: BlockSummary, data: bytes) -> Self:
        header, body = summary.header, _decode_body(data)
        callers = tuple(client for client, count in body.clients for _ in range(count))
        contents = tuple(body.commands), callers, tuple(body.results), tuple(with_shapes(body.events))
        return cls(header.height, header.time, summary.hash, header.parent, header.origin, *contents)


class Subscriptions(Routed, ABC):
    """The methods `blocks`, `emitted` and `watch`, for nodes and clients.

    Each waits without a limit, also while the cluster is unreachable; leave the loop or cancel it to end it. Each
    raises NotReady once its client or node is closed. In a sharded cluster `watch` finds its group as `call` does; the
    others raise ConfigurationError, and are called on `group(number)`.
    """

    @abstractmethod
    def _feed(self) -> Feed:
        """Return the feed; raise NotReady unless this object is open."""

    @abstractmethod
    async def query(self, request: bytes, *, timeout: float = 5.0) -> bytes:
        """Return the answer of the state machine."""

    @abstractmethod
    async def newest_height(self, *, timeout: float = 5.0) -> int:
        """Return a height that covers every command acknowledged before; NotReady after `timeout` seconds."""

    async def block_at(self, height: int, *, timeout: float = 5.0) -> Block:
        """Return one block; raise NotReady if it does not come within `timeout` seconds, and else as `blocks`."""
        if type(height) is not int or not 1 <= height < LARGEST_NUMBER:
            raise ValueError(f"a block has a height from 1, not {height!r}")
        with anyio.move_on_after(timeout):
            return Block._of(*(await self._feed().blocks_after(height - 1, most=1))[0])
        raise NotReady(
            f"no block at height {height} within {timeout:g} s: it is not decided, or too few members answer"
        )

    async def blocks(self, *, after: int = 0) -> AsyncGenerator[Block, None]:
        """Yield every block after a height, once and in order, and wait for further ones.

        Raises:
            HistoryTrimmed: the members no longer have the next block; `oldest` says where their history goes on.
            HistoryLost: a subclass of HistoryTrimmed; `after` is of another generation, as after a restore.
            Rejected: this client is no reader: see `bftkit clients add --reader`.
            NotProved: a block does not follow the one before, so the members' states have differed.
            ValueError: `after` is no height.
        """
        if type(after) is not int or not 0 <= after < LARGEST_NUMBER:
            raise ValueError(f"`after` is a height, from 0, not {after!r}")
        parent = None
        while True:
            for summary, body in await self._feed().blocks_after(after):
                block = Block._of(summary, body)
                if parent not in (None, block.parent):
                    raise NotProved(f"the block at height {block.height} does not follow the one before it")
                after, parent = block.height, block.hash
                yield block

    async def emitted(self, kind: type[R], *, after: int = 0) -> AsyncGenerator[R, None]:
        """Yield the events of a class, or `bytes`, in the blocks after a height; raises as `blocks`.

        A program that resumes after its own restart needs heights: it reads `blocks`, and calls `Block.emitted`.
        """
        require_event_class(kind)
        async with aclosing(self.blocks(after=after)) as blocks:
            async for block in blocks:
                for event in block.emitted(kind):
                    yield event

    async def watch(
        self, method: Callable[Concatenate[Any, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> AsyncGenerator[R, None]:
        """Yield the answer of a query now, and whenever it has changed: ``client.watch(Dict.get, "sky")``.

        Each answer is that of a linearizable read. One that lasts only briefly may be left out. A read that
        times out is repeated with more time, up to a minute. Reads that fail for a minute are logged as a warning.

        Raises:
            TypeError: `method` is no query, or the arguments do not fit.
            Rejected, CommandFailed: the query has raised.
        """
        procedure = procedure_of(method)
        if not procedure.is_query:
            raise TypeError(f"{procedure.name} is a command: only a query can be watched")
        request = procedure.encode(args, kwargs)
        group = self._for_call(procedure, request)
        await ReadTimeout().repeat(partial(group._require_schema, procedure, request), group._feed)
        async with aclosing(group.watch_query(request)) as answers:
            async for answer in answers:
                yield value_in(procedure, answer)

    async def watch_query(self, request: bytes) -> AsyncGenerator[bytes, None]:
        """Yield the answers to a query of bytes, as `watch` does."""
        last, pause, timeout = None, FIRST_PAUSE_S, ReadTimeout()
        while True:
            answer = await timeout.repeat(lambda seconds: self.query(request, timeout=seconds), self._feed)
            if answer == last:
                await anyio.sleep(pause)
                pause = min(2 * pause, LONGEST_PAUSE_S)
            else:
                last, pause = answer, FIRST_PAUSE_S
                yield answer
            await self._feed().await_change(request, answer)
