"""A subscriber in virtual time, against members that lag, fail, lack blocks, and lie."""

from contextlib import aclosing, suppress
from random import Random

import anyio
import pytest
from anyio.abc import TaskGroup

from bftkit import HistoryTrimmed, Subscriptions
from bftkit.app.execution.command_proof import NotProved
from bftkit.app.execution.requests import Reason
from bftkit.client.admin_messages import BLOCK_LISTS, AdminRequest, AdminResponse, BlockList, GetBlocks
from bftkit.client.admin_queries import AdminQueries
from bftkit.client.following import agreement
from bftkit.client.following.feed import Feed
from bftkit.core.quorum import FaultModel, Quorum
from tests.app.execution.test_command_proof import GENESIS
from tests.node.history.diary import chain_of
from tests.virtual_time import in_virtual_time

BLOCKS = 60
TRUE, FALSE = chain_of(BLOCKS), chain_of(BLOCKS, b"fake")
LIES = ("forge", "forge bodies", "skip", "repeat", "trimmed", "refuse", "nonsense", "silence", "trickle")
FOUR = Quorum.of(FaultModel.BYZANTINE, 4)


class Group(Subscriptions):
    """The first f members lie together, and answer first. Of the others, f have a gap in their history."""

    def __init__(self, quorum: Quorum, random: Random, tasks: TaskGroup) -> None:
        self.random, self.tasks, self.liars = random, tasks, quorum.weak - 1
        self.heights, self.down, self.lie = [0] * quorum.members, set[int](), "forge"
        self.gaps = [range(0)] * quorum.members
        for member in range(self.liars, self.liars + quorum.members - quorum.quorum):
            self.gaps[member] = range(first := random.randint(1, BLOCKS), first + random.randint(1, 20))
        self.chain = TRUE
        self.queries = AdminQueries(quorum, [f"n{member}" for member in range(quorum.members)])
        self.feed = Feed(self.queries, self.send, lambda: None, GENESIS)

    def _feed(self) -> Feed:
        return self.feed

    query = newest_height = None  # no test here reads

    async def change(self) -> None:
        """Let members execute blocks, and be away for a while."""
        while True:
            self.lie, member = self.random.choice(LIES), self.random.randrange(len(self.heights))
            self.heights = [min(BLOCKS, height + self.random.randint(0, 4)) for height in self.heights]
            self.down = {member} if self.random.random() < 0.4 else set()
            for each in self.down:
                self.queries.on_down(each)
            await anyio.sleep(0.1)

    def send(self, member: int, request: AdminRequest) -> bool:
        if member not in self.down:
            self.tasks.start_soon(self.answer, member, request)
        return member not in self.down

    async def answer(self, member: int, request: AdminRequest) -> None:
        asked, lie = request.operation, self.lie if member < self.liars else ""
        await anyio.sleep(0.001 if lie else self.random.uniform(0.002, 0.2))
        chain, gap = FALSE if lie == "forge" else self.chain, self.gaps[member]
        if isinstance(asked, GetBlocks):
            while not lie and self.heights[member] <= asked.after:
                await anyio.sleep(0.05)
            first = max(1, asked.after + 1 + {"skip": 1, "repeat": -1}.get(lie, 0))
            last = min(BLOCKS if lie else self.heights[member], gap.start - 1 if first < gap.stop else BLOCKS)
            last = first if lie == "trickle" else last
            listed = BlockList(gap.stop if first in gap else first, tuple(each for each, _ in chain[first - 1 : last]))
            body = BLOCK_LISTS.encode(BlockList(10**13, ()) if lie == "trimmed" else listed)
        else:
            bodies = b"".join(body for _, body in (FALSE if "forge" in lie else self.chain)[asked.first - 1 :])
            body = bodies[asked.offset : asked.offset + asked.length]
        if lie == "refuse":
            self.queries.on_answer(member, AdminResponse(request.id, refusal=Reason.invalid("no")))
        elif lie != "silence" and member not in self.down:
            self.queries.on_answer(member, AdminResponse(request.id, b"\xc1" if lie == "nonsense" else body))


@pytest.mark.full
@pytest.mark.parametrize(
    "seeds", [range(18), pytest.param(range(18, 2_000), marks=[pytest.mark.slow, pytest.mark.timeout(600)])], ids=str
)
def test_every_subscriber_sees_every_event_once_and_in_order(seeds):
    @in_virtual_time
    async def run(seed: int) -> None:
        model, members = [(FaultModel.BYZANTINE, 4), (FaultModel.BYZANTINE, 7), (FaultModel.CRASH, 3)][seed % 3]
        random, seen = Random(seed), []
        async with anyio.create_task_group() as tasks:
            group = Group(Quorum.of(model, members), random, tasks)
            tasks.start_soon(group.change)
            try:
                while len(seen) < BLOCKS:  # it is killed now and then, and resumes
                    with anyio.move_on_after(random.uniform(0, 6)):
                        async with aclosing(group.emitted(bytes, after=len(seen))) as events:
                            while len(seen) < BLOCKS:
                                seen.append(await anext(events))
            except Exception as error:
                seen.append(error)
            tasks.cancel_scope.cancel()
        assert seen == [b"true %d" % height for height in range(1, BLOCKS + 1)], seed

    for seed in seeds:
        run(seed)


def lacking(*oldest: int) -> dict[int, AdminResponse]:
    return {member: AdminResponse(0, BLOCK_LISTS.encode(BlockList(each, ()))) for member, each in enumerate(oldest)}


def test_a_liar_does_not_make_a_reader_skip_blocks_that_it_could_have():
    assert agreement.judge(lacking(20, 30, 40, 10**9), 0, FOUR).oldest == 30
    assert agreement.judge(lacking(20, 10**9), 0, FOUR).oldest == 20
    assert agreement.judge(lacking(2, 30, 30, 30), 0, FOUR).oldest == 30
    assert agreement.judge(lacking(10**9), 0, FOUR).oldest is None


@in_virtual_time
async def test_a_reader_is_told_the_oldest_block_although_a_member_is_silent():
    async with anyio.create_task_group() as tasks:
        group = Group(FOUR, Random(0), tasks)
        group.lie, group.heights, group.gaps = "silence", [BLOCKS] * 4, [range(1, 41)] * 4
        with pytest.raises(HistoryTrimmed, match="height 8 is no longer kept, and the next available height is 41"):
            await anext(group.blocks(after=7))
        assert (await group.block_at(41)).emitted(bytes) == [b"true 41"]
        tasks.cancel_scope.cancel()


@in_virtual_time
async def test_a_liar_cannot_hide_a_block_that_one_correct_member_has_skipped():
    async def execute_late() -> None:
        await anyio.sleep(2)
        group.heights = [BLOCKS] * 4

    async with anyio.create_task_group() as tasks:
        group, blocks = Group(FOUR, Random(0), tasks), []
        group.lie, group.heights, group.gaps = "trimmed", [BLOCKS, BLOCKS, 0, 0], [range(0)] * 4
        group.gaps[1] = range(1, 41)
        tasks.start_soon(execute_late)
        with suppress(HistoryTrimmed):
            blocks = await group.feed.blocks_after(0)
        tasks.cancel_scope.cancel()
    assert blocks == TRUE


@pytest.mark.parametrize("lie", ["trickle", "forge bodies"])
@in_virtual_time
async def test_a_quick_liar_neither_slows_a_reader_down_nor_forges_bodies(lie):
    async with anyio.create_task_group() as tasks:
        group = Group(FOUR, Random(0), tasks)
        group.lie, group.heights, group.gaps = lie, [BLOCKS] * 4, [range(0)] * 4
        blocks = await group.feed.blocks_after(0)
        tasks.cancel_scope.cancel()
    assert blocks == TRUE


@in_virtual_time
async def test_a_block_that_does_not_follow_the_one_before_is_refused():
    async with anyio.create_task_group() as tasks:
        group, seen = Group(Quorum.of(FaultModel.CRASH, 1), Random(0), tasks), []
        group.heights, group.chain = [BLOCKS], TRUE[:2] + FALSE[2:]
        with suppress(NotProved), anyio.move_on_after(60):
            async for block in group.blocks():
                seen.append(block.height)
        tasks.cancel_scope.cancel()
    assert seen == [1, 2]
