"""Decide which blocks a subscriber accepts and when it stops waiting (decision 0075).

A block summary is accepted once f + 1 members list it at the same height. At least one of them is correct, so f faulty
members cannot forge a block. Nor can they hide one, because the subscriber asks all members and accepts only
consecutive heights.

This module performs no I/O.
"""

import math
from collections.abc import Mapping

import msgspec

from bftkit.app.execution.blocks import BlockSummary
from bftkit.client.admin_messages import BLOCK_LISTS, AdminResponse, BlockList
from bftkit.core.quorum import Quorum
from bftkit.errors import MalformedMessage

MORE_BLOCKS_S = 0.25
"""Seconds to wait for the remaining members if they might confirm additional blocks."""
LAST_MEMBERS_S = 1.0
"""Seconds to wait for the remaining members once a quorum lacks the next block."""
DOUBT_S = 10.0
"""Seconds to wait for more responses once f + 1 members report that they lack the next block.

The wait is long because f of them may be lying, in which case other members may still have the block.
"""


class BlockVerdict(msgspec.Struct, frozen=True):
    """The conclusion drawn from the responses to a `GetBlocks` request."""

    blocks: list[tuple[BlockSummary, list[int]]]
    """The accepted block summaries, each paired with the members that reported it."""
    wait_s: float = 0.0
    """Seconds to wait for more responses."""
    oldest: int | None = None
    """The height at which history resumes, if `blocks` is empty and a correct member lacks the next block."""
    refusal: str = ""
    """The reason for refusal, if `blocks` is empty and a correct member refused the request."""


def judge(responses: Mapping[int, AdminResponse], after: int, quorum: Quorum) -> BlockVerdict:
    """Evaluate the final responses to `GetBlocks(after)`, which are keyed by member index."""
    lists, weak = _lists_in(responses), quorum.weak
    having = sum(bool(each.blocks) for each in lists.values())
    if blocks := _agreed(lists, after, weak):
        # A faulty member that answers first with a single block would keep a reader from ever catching up.
        is_short = any(len(each.blocks) > len(blocks) for each in lists.values())
        may_grow = is_short and having < quorum.quorum and len(responses) < quorum.members
        return BlockVerdict(blocks, MORE_BLOCKS_S if may_grow else 0.0)
    lacking = len(responses) - having
    if len(responses) >= quorum.members:
        wait_s = 0.0
    else:
        wait_s = LAST_MEMBERS_S if lacking >= quorum.quorum else DOUBT_S if lacking >= weak else math.inf
    starts = sorted(each.oldest for each in lists.values() if not each.blocks and each.oldest > after + 1)
    # Resume where f + 1 members have blocks. Ignore the f highest claims, which could make the reader skip too much.
    oldest = starts[min(max(0, weak - 1 - having), len(starts) - weak)] if len(starts) >= weak else None
    refusals = [each.refusal.text for each in responses.values() if each.refusal]
    return BlockVerdict([], wait_s, oldest, max(refusals, key=refusals.count) if len(refusals) >= weak else "")


def _lists_in(responses: Mapping[int, AdminResponse]) -> dict[int, BlockList]:
    lists = {}
    for member, response in responses.items():
        try:
            lists[member] = BLOCK_LISTS.decode(response.body)
        except MalformedMessage:  # a refusal, or a faulty member: it counts as one that lacks the block
            continue
    return lists


def _agreed(lists: Mapping[int, BlockList], after: int, needed: int) -> list[tuple[BlockSummary, list[int]]]:
    blocks: list[tuple[BlockSummary, list[int]]] = []
    while True:
        place, voters = len(blocks), dict[BlockSummary, list[int]]()
        for member, listed in lists.items():
            if place < len(listed.blocks) and listed.blocks[place].header.height == after + 1 + place:
                voters.setdefault(listed.blocks[place], []).append(member)
        block = next((each for each in voters.items() if len(each[1]) >= needed), None)
        if block is None:
            return blocks
        blocks.append(block)
