"""Fetch verified blocks from the members, and wait for another answer to a query.

All members list the blocks after a height, as soon as they have one. A summary counts once f + 1 of them have sent it.
It has the digest of the block's body, so one member suffices as the source of that (decision 0075).
"""

from collections.abc import Callable, Mapping, Sequence
from hashlib import sha256
from itertools import accumulate

import anyio

from bftkit.client.admin_messages import (
    BLOCK_LISTS,
    BODIES_BYTES,
    MAX_SUMMARIES,
    AdminResponse,
    AwaitChange,
    BlockList,
    GetBlocks,
    GetBodies,
)
from bftkit.client.admin_queries import AGAIN_S, AdminQueries, SendQuery
from bftkit.errors import HistoryTrimmed, MalformedMessage, Rejected
from bftkit.execution.blocks import BlockSummary

BODIES_S = 1.0
"""How long a member may take for a part of the bodies at first. It doubles whenever no member is quick enough."""
LONGEST_BODIES_S = 32.0

Responses = Mapping[int, AdminResponse]


class Feed:
    """The subscriptions of one client, node or cluster."""

    def __init__(self, queries: AdminQueries, send: SendQuery, require_open: Callable[[], object]) -> None:
        """`require_open` raises NotReady once the owner is closed."""
        self._queries = queries
        self._send = send
        self._require_open = require_open
        self._failures: dict[int, int] = {}
        """How often each member has not sent the bodies that it has listed."""

    async def blocks_after(self, after: int, most: int = MAX_SUMMARIES) -> list[tuple[BlockSummary, bytes]]:
        """Wait for the next blocks, and return at least one, with their bodies; raises as `Subscriptions.blocks`."""
        timeout = BODIES_S
        while True:
            summaries, members = await self._agreed_after(after)
            ends = accumulate(summary.body_bytes for summary in summaries[:most])
            summaries = summaries[: max(1, sum(end <= BODIES_BYTES for end in ends))]
            for member in sorted(members, key=lambda member: self._failures.get(member, 0)):
                if bodies := await self._bodies(member, summaries, timeout):
                    return list(zip(summaries, bodies, strict=True))
                self._failures[member] = self._failures.get(member, 0) + 1
            timeout = min(2 * timeout, LONGEST_BODIES_S)
            await anyio.sleep(AGAIN_S)

    async def _agreed_after(self, after: int) -> tuple[list[BlockSummary], list[int]]:
        """Return the next summaries that f + 1 members list, and the members that list the first of them."""
        queries = self._queries

        def is_enough(responses: Responses) -> bool:
            lists, quorum = _lists_in(responses), queries.quorum
            return bool(agreed(lists, after, quorum.weak)[0]) or lacking(responses) > quorum.members - quorum.weak

        def lacking(responses: Responses) -> int:
            return len(responses) - sum(bool(each.blocks) for each in _lists_in(responses).values())

        while True:
            # One correct member without the block proves nothing yet: the others may have it, and get time to say so.
            responses = await queries.gather(
                GetBlocks(after),
                self._send,
                self._require_open,
                is_enough,
                lambda responses: lacking(responses) >= queries.quorum.weak,
            )
            lists, weak = _lists_in(responses), queries.quorum.weak
            if (found := agreed(lists, after, weak))[0]:
                return found
            oldest = sorted(each.oldest for each in lists.values() if each.oldest > after + 1)
            if len(oldest) >= weak:
                # Of the last `weak` values one is correct, so no liar can make the reader skip further.
                raise HistoryTrimmed(after + 1, oldest[min(weak - 1, len(oldest) - weak)])
            if len(refusals := [each.refusal for each in responses.values() if each.refusal]) >= weak:
                raise Rejected(refusals[-1].text)
            await anyio.sleep(AGAIN_S)

    async def _bodies(self, member: int, summaries: Sequence[BlockSummary], timeout: float) -> list[bytes]:
        """Return the bodies of blocks from one member; none if it sends others, or is too slow."""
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

    async def await_change(self, query: bytes, answer: bytes) -> None:
        """Wait until a correct member has another answer to a query. That may be an older one."""
        queries, request = self._queries, AwaitChange(query, sha256(answer).digest())
        await queries.gather(request, self._send, self._require_open, lambda some: len(some) >= queries.quorum.weak)


def _lists_in(responses: Responses) -> dict[int, BlockList]:
    lists = {}
    for member, response in responses.items():
        try:
            lists[member] = BLOCK_LISTS.decode(response.body)
        except MalformedMessage:  # a refusal, or a faulty member: it counts as one that lacks the block
            continue
    return lists


def agreed(lists: Mapping[int, BlockList], after: int, needed: int) -> tuple[list[BlockSummary], list[int]]:
    """Return the successive summaries after a height that enough members list alike, and those that list the first."""
    summaries, sources = list[BlockSummary](), list[int]()
    while True:
        place, voters = len(summaries), dict[BlockSummary, list[int]]()
        for member, listed in lists.items():
            if place < len(listed.blocks) and listed.blocks[place].header.height == after + 1 + place:
                voters.setdefault(listed.blocks[place], []).append(member)
        summary = next((summary for summary, members in voters.items() if len(members) >= needed), None)
        if summary is None:
            return summaries, sources
        summaries.append(summary)
        sources = sources or voters[summary]
