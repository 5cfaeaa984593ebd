"""Fetch verified blocks from the members, and wait for query results to change.

All members send block summaries as soon as they have a new block. A summary contains the digest of the block's body, so
the body can be downloaded from any one member (decision 0075).
"""

import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from hashlib import sha256
from itertools import accumulate

import anyio

from bftkit.app.execution.blocks import BlockSummary
from bftkit.client.admin_messages import BODIES_BYTES, MAX_SUMMARIES, AwaitChange, FindTransaction, GetBlocks, GetBodies
from bftkit.client.admin_queries import MAX_RETRY_S, AdminQueries, SendQuery
from bftkit.client.following.agreement import judge
from bftkit.client.following.transactions import ExecutedTransaction, agreed_transaction, lookup_wait_s
from bftkit.core.checkpoint import block_count, generation_of
from bftkit.core.epoch import Genesis
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.errors import HistoryLost, HistoryTrimmed, Rejected

BODIES_S = 1.0
"""Initial timeout for one `GetBodies` request.

The timeout doubles whenever no member delivers in time.
"""
LONGEST_BODIES_S = 32.0


class Feed:
    """The subscriptions of one client, node or cluster."""

    def __init__(
        self, queries: AdminQueries, send: SendQuery, require_open: Callable[[], object], first: Genesis | None = None
    ) -> None:
        """Create a feed that sends its requests through `queries`.

        `require_open` must raise NotReady once the client or node is closed. `first` is the genesis of epoch 0, if
        known.
        """
        self._start = None if first is None else first.start.height
        self._queries = queries
        self._send = send
        self._require_open = require_open
        self._source: str | None = None
        """The name of a member that must itself supply every block, or None to use any member."""
        self._spent_s = defaultdict[int, float](float)
        """Total download time per member.

        The member with the lowest total is asked next, which avoids slow members.
        """

    def use_only(self, member: str) -> None:
        """Download all blocks from one member. They are still verified against the summaries of f + 1 members.

        Raises:
            Rejected: The group has no such member.
        """
        if member not in self._queries.names:
            raise Rejected(f"{member} is not a member: expected one of {', '.join(self._queries.names)}")
        self._source = member

    def refuse_later_generation(self, after: int) -> None:
        """Raise HistoryLost if the height belongs to a later generation than the local genesis."""
        if self._start is not None and generation_of(after) > generation_of(self._start):
            raise HistoryLost(after + 1, self._start + 1, block_count(self._start))

    async def blocks_after(self, after: int, most: int = MAX_SUMMARIES) -> list[tuple[BlockSummary, bytes]]:
        """Wait for at least one new block and return summaries with bodies.

        See `Subscriptions.blocks` for errors.
        """
        self.refuse_later_generation(after)
        timeout = BODIES_S
        while True:
            blocks = (await self._agreed_after(after))[:most]
            if self._source is not None:
                own = await self._agreed_after(after, self._source)
                blocks = [(summary, members) for (summary, _), (_, members) in zip(blocks, own, strict=False)]
            ends = accumulate(summary.body_bytes for summary, _ in blocks)
            blocks = blocks[: max(1, sum(end <= BODIES_BYTES for end in ends))]
            summaries = [summary for summary, _ in blocks]
            # At least one member that lists the last block is correct, and also has the earlier blocks.
            for member in sorted(blocks[-1][1], key=self._spent_s.__getitem__):
                began = anyio.current_time()
                bodies = await self._bodies(member, summaries, timeout)
                self._spent_s[member] += anyio.current_time() - began + (0 if bodies else timeout)
                if bodies:
                    return list(zip(summaries, bodies, strict=True))
            timeout = min(2 * timeout, LONGEST_BODIES_S)
            await anyio.sleep(MAX_RETRY_S)

    async def _agreed_after(self, after: int, only: str | None = None) -> list[tuple[BlockSummary, list[int]]]:
        """Wait for the next summaries from f + 1 members, or from the member named `only`."""
        queries, alone = self._queries, None if only is None else Quorum.of(FaultModel.CRASH, 1)
        while True:
            responses = await queries.gather(
                GetBlocks(after),
                lambda member, ask: (only is None or queries.names[member] == only) and self._send(member, ask),
                self._require_open,
                lambda some: judge(some, after, alone or queries.quorum).wait_s,
            )
            verdict = judge(responses, after, alone or queries.quorum)
            if verdict.blocks:
                return verdict.blocks
            if verdict.oldest is not None:
                if self._start is not None and generation_of(after) < generation_of(self._start):
                    raise HistoryLost(after + 1, verdict.oldest, block_count(self._start))
                raise HistoryTrimmed(after + 1, verdict.oldest)
            if verdict.refusal:
                raise Rejected(verdict.refusal)
            await anyio.sleep(MAX_RETRY_S)

    async def _bodies(self, member: int, summaries: Sequence[BlockSummary], timeout: float) -> list[bytes]:
        """Download block bodies from one member.

        Returns:
            The bodies, or an empty list after a timeout or a digest mismatch.
        """
        data, ends = bytearray(), list(accumulate(summary.body_bytes for summary in summaries))
        while len(data) < ends[-1]:
            request = GetBodies(summaries[0].header.height, len(data), min(BODIES_BYTES, ends[-1] - len(data)))
            answers = await self._queries.ask_all(
                request, lambda other, ask: other == member and self._send(other, ask), timeout
            )
            answer = answers[member] if member < len(answers) else None
            if answer is None or len(answer.body) != request.length:
                return []
            data += answer.body
        bodies = [bytes(data[end - each.body_bytes : end]) for each, end in zip(summaries, ends, strict=True)]
        is_intact = [sha256(body).digest() for body in bodies] == [each.body_digest for each in summaries]
        return bodies if is_intact else []

    async def find_transaction(self, digest: bytes, height: int) -> ExecutedTransaction | None:
        """Look up a transaction at all members. None means that it is in no retained block up to `height`."""
        queries, request = self._queries, FindTransaction(digest, height)
        responses = await queries.gather(
            request, self._send, self._require_open, lambda some: lookup_wait_s(some, queries.quorum)
        )
        return agreed_transaction(responses, queries.quorum)

    async def await_change(self, query: bytes, answer: bytes) -> None:
        """Wait until a correct member's answer to a query differs from `answer`.

        If that member is lagging, the differing answer may be older than `answer`.

        Raises:
            Overloaded: The members have no room for the watch.
        """
        queries, request = self._queries, AwaitChange(query, sha256(answer).digest())
        await queries.gather(
            request, self._send, self._require_open, lambda some: 0 if len(some) >= queries.quorum.weak else math.inf
        )
