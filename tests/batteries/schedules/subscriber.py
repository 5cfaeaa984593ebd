"""The real subscriptions of a client, connected to the members of a simulated group."""

import asyncio
from collections.abc import Sequence
from contextlib import aclosing, suppress
from functools import partial
from random import Random
from typing import Any

import anyio

from bftkit import HistoryTrimmed, Subscriptions
from bftkit.client.admin_messages import AdminRequest
from bftkit.client.admin_queries import AdminQueries
from bftkit.client.following.feed import Feed
from tests.batteries.schedules.histories import History
from tests.batteries.schedules.promises import Promises, expect


class Subscriber(Subscriptions):
    """Knows the members of the epoch of the newest block."""

    def __init__(self, histories: Sequence[History], promises: Promises, random: Random) -> None:
        self._histories, self._promises, self._delays = histories, promises, random
        self._queries = AdminQueries(promises.settings.membership.quorum, ())
        self._own_feed = Feed(self._queries, self._ask, self._learn_epoch)
        self.requests: list[asyncio.Task[None]] = []
        """Those that members have not answered."""
        self.last_read = self.events = 0

    query: Any = None
    newest_height: Any = None

    def _feed(self) -> Feed:
        return self._own_feed

    def _learn_epoch(self) -> None:
        self._queries.quorum = self._promises.settings.membership.quorum

    def _ask(self, member: int, request: AdminRequest) -> bool:
        if self._histories[member].node.alive:
            self.requests.append(asyncio.get_running_loop().create_task(self._deliver(member, request)))
        return self._histories[member].node.alive

    async def _deliver(self, member: int, request: AdminRequest) -> None:
        history = self._histories[member]
        incarnation = history.node.incarnation
        await anyio.sleep(self._delays.uniform(0.001, 0.02) if history.node.honest else 0.0005)  # liars answer first
        if history.node.incarnation == incarnation:
            await history.serve(request, partial(self._queries.on_answer, member))
        else:
            self._queries.on_down(member)

    async def follow(self) -> None:
        """Compare the events of each block with the expected ones. Be killed now and then, and resume."""
        while True:
            with anyio.move_on_after(self._delays.uniform(0, 2)) as self._reading:
                with suppress(HistoryTrimmed):  # it may be so while members are down; the schedule judges in the end
                    await self._read()
            await anyio.sleep(self._delays.uniform(0, 0.5))

    def skip_one(self) -> None:
        """Resume behind the next block."""
        self.last_read += 1
        self._reading.cancel()

    async def _read(self) -> None:
        async with aclosing(self.blocks(after=self.last_read)) as blocks:
            async for block in blocks:
                expect(block.height == self.last_read + 1, f"a subscriber gets {block.height} after {self.last_read}")
                seen, emitted = block.emitted(bytes), self._promises.events.get(block.height)
                expect(seen == emitted, f"a subscriber sees {seen} at height {block.height}, not {emitted}")
                self.last_read, self.events = block.height, self.events + len(seen)
