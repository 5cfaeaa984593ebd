"""Poll the members' status, and share the result among all viewers of the page."""

import math
import time
from collections.abc import Callable, Collection

import anyio
from anyio.abc import TaskStatus

from bftkit.client.client import Client
from bftkit.client.internals import ClientInternals
from bftkit.errors import NotReady
from bftkit.host.embedding.background import BackgroundTask
from bftkit.web.page.last_blocks import LastBlocks
from bftkit.web.page.overview import ClusterOverview, TimelineRecorder

WATCHED_S = 0.5
"""Polling interval, in seconds, while the page has a viewer."""
UNWATCHED_S = 2.0
"""Minimum polling interval, in seconds, while the page has no viewer."""
UNWATCHED_SHARE = 0.1
"""Maximum fraction of time spent polling while the page has no viewer.

Polling is limited because a status includes the state root, which can be costly to compute.
"""
BLOCKS_S = 2.0
"""Seconds between fetches of the latest blocks.

Blocks are fetched only while the page has a viewer.
"""
VIEWER_S = 5.0
"""Seconds for which a viewer is considered active after their last request."""


class ClusterSampler:
    """Refreshes the overview and the latest blocks in a background task until the client closes."""

    def __init__(self, client: Client, blocks: LastBlocks, killed: Callable[[], Collection[str]]) -> None:
        self._client = client
        self.blocks = blocks
        self._killed = killed
        self._chronicle = TimelineRecorder()
        self.overview: ClusterOverview | None = None
        """The result of the latest poll, if there is one."""
        self._task: BackgroundTask | None = None
        self._viewed_at = self._blocks_viewed_at = -math.inf
        self._viewed: anyio.Event | None = None
        self._sampled: anyio.Event | None = None
        self._problem = "the gateway is shutting down"
        # The timeline must not jump when the machine's clock is set.
        self._wall_offset = time.time() - time.monotonic()

    async def start(self) -> None:
        """Start sampling unless already running.

        If the previous task crashed, re-raise its exception.
        """
        ended = self._task
        if ended is None or ended.ended.is_set():
            self._task = None
            if ended is not None and ended.failure is not None:
                raise ended.failure
            self.overview, self._sampled, self._task = None, anyio.Event(), BackgroundTask(self._run)
            await self._task.start()

    async def close(self) -> None:
        """Stop sampling."""
        if self._task is not None:
            await self._task.cancel()

    async def view(self, *, with_blocks: bool) -> ClusterOverview:
        """Record a page view and return the newest overview.

        Raises:
            NotReady: The client is not open.
        """
        now = time.monotonic()
        if self._viewed is not None and now - self._viewed_at > VIEWER_S:
            self._viewed.set()
        self._viewed_at = now
        if with_blocks:
            self._blocks_viewed_at = now
        return await self.newest()

    async def newest(self) -> ClusterOverview:
        """Return the newest overview without recording a page view.

        Raises:
            NotReady: The client is not open.
        """
        await self.start()
        if self._sampled is not None:
            await self._sampled.wait()
        if self.overview is None:
            raise NotReady(self._problem)
        return self.overview

    async def _run(self, *, task_status: TaskStatus[None]) -> None:
        sampled = self._sampled or anyio.Event()
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._follow_blocks, sampled)
                task_status.started()
                try:
                    while True:
                        await self._sample(sampled)
                except NotReady as error:
                    self._problem = str(error)
                    tasks.cancel_scope.cancel()
        finally:
            self.overview = None
            sampled.set()

    async def _sample(self, sampled: anyio.Event) -> None:
        """Poll the members once, then wait until the next poll is due."""
        began = time.monotonic()
        statuses = await self._client.admin.status()
        now = time.monotonic()
        equivocations = ClientInternals(self._client).equivocations(statuses)
        self.overview = self._chronicle.add(round(now + self._wall_offset, 3), statuses, self._killed(), equivocations)
        sampled.set()
        self._viewed = anyio.Event()
        await anyio.sleep(max(WATCHED_S / 2, began + WATCHED_S - now))
        if time.monotonic() - self._viewed_at > VIEWER_S:
            with anyio.move_on_after(max(UNWATCHED_S, (now - began) / UNWATCHED_SHARE) - WATCHED_S):
                await self._viewed.wait()

    async def _follow_blocks(self, sampled: anyio.Event) -> None:
        await sampled.wait()
        while True:
            if self.overview is None or time.monotonic() - self._blocks_viewed_at > VIEWER_S:
                await anyio.sleep(WATCHED_S)
            else:
                await self.blocks.refresh(self.overview.height)
                await anyio.sleep(BLOCKS_S)
