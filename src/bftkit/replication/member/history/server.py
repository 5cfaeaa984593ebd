"""Serve pages of the block history to other nodes, at a limited total rate.

Each node has at most one queued request, and the replicas and each authority's observers take turns, so
no node can starve another.
"""

from collections.abc import Callable, Hashable, Sequence
from typing import NamedTuple

from bftkit.app.execution.blocks import BLOCK_OVERHEAD_BYTES, StoredBlock
from bftkit.core.fair_share import fair_choice
from bftkit.replication.member.context import MemberContext
from bftkit.replication.member.history.effects import HistoryRead, ReadHistory
from bftkit.replication.replica.messages import HISTORY_PAGE_BYTES, FetchHistory, HistoryPage

BYTES_PER_MS = 8 * 1024
"""The rate at which a node serves history to all other nodes together."""

LOADED_BYTES_PER_MS = 32 * 1024
"""The rate at which a node reads history files for other nodes. One small page may require a whole file."""


def page_of(request: FetchHistory, blocks: Sequence[StoredBlock]) -> HistoryPage:
    """Build a response from consecutive blocks, oldest first, that end at the requested height."""
    summaries, parts, size = [], list[bytes](), 0
    for summary, body in reversed(blocks):
        size += len(body)
        if summary.header.height < request.first or (parts and size > HISTORY_PAGE_BYTES):
            break
        summaries.append(summary)
        parts.append(body[request.offset : request.offset + HISTORY_PAGE_BYTES])
    return HistoryPage(request, tuple(summaries), b"".join(parts))


def transfer_ms(page: HistoryPage) -> int:
    """Return the pause after a page that keeps a transfer within the rate limit."""
    return 1 + (len(page.data) + BLOCK_OVERHEAD_BYTES * len(page.summaries)) // BYTES_PER_MS


class _Queued(NamedTuple):
    requester: Hashable
    holder: bytes
    request: FetchHistory
    reply: Callable[[HistoryPage], None]


class HistoryServer:
    """Queues and paces the `FetchHistory` requests that a member or an observer receives."""

    def __init__(self, context: MemberContext) -> None:
        self._context = context
        self._waiting: dict[Hashable, _Queued] = {}
        self._served_last = b""
        self._reply: Callable[[HistoryPage], None] | None = None
        """The recipient of the page that is being read or whose pause has not ended."""

    def take(
        self, requester: Hashable, request: FetchHistory, reply: Callable[[HistoryPage], None], holder: bytes = b""
    ) -> None:
        """Queue a request, replacing any queued request from the same node; `holder` is empty for a replica."""
        self._waiting[requester] = _Queued(requester, holder, request, reply)
        if self._reply is None:
            self._context.call_later(0, self._read_next)

    def forget(self, requester: Hashable) -> None:
        """Drop the request of a node that has disconnected."""
        self._waiting.pop(requester, None)

    def _read_next(self) -> None:
        self._reply = None
        if self._waiting:
            (chosen,) = fair_choice(list(self._waiting.values()), 1, self._served_last)
            _, self._served_last, request, self._reply = self._waiting.pop(chosen.requester)
            self._context.effects.append(ReadHistory(request))

    def on_read(self, result: HistoryRead) -> None:
        """Send a page, and pause in proportion to its cost."""
        if self._reply is not None:
            self._reply(result.page)
        self._context.call_later(transfer_ms(result.page) + result.loaded_bytes // LOADED_BYTES_PER_MS, self._read_next)
