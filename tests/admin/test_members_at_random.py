"""Members join, leave, are replaced, restart and get other keys in a random order, while a client counts."""

from __future__ import annotations

from random import Random

import anyio
import pytest

from bftkit import Client
from bftkit.admin.cluster_dir import ClusterDirectory
from bftkit.admin.member_changes import join, leave, rotate
from bftkit.admin.operator import Operator
from bftkit.client.reconfigure import ChangeConditions
from tests.host.network.answers import status_of_all
from tests.host.network.loopback_net import LoopbackNet, loopback_net
from tests.machines import add, result

pytestmark = [pytest.mark.anyio, pytest.mark.timeout(290)]

STEPS = 5
PATIENCE_S = 120


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


class Turnover:
    """A group whose members change one after the other; new names sort before, between and behind the others."""

    def __init__(self, net: LoopbackNet, operator: Operator, random: Random) -> None:
        self.net, self.operator, self.random = net, operator, random
        self.members = set(net.names)
        self.came = 0

    async def step(self) -> None:
        kinds = ["restart", "rotate", "replace", "add" if len(self.members) < 6 else "remove"]
        kind, who = self.random.choice(kinds), self.random.choice(sorted(self.members))
        directory = ClusterDirectory(self.net.directory)
        if kind == "restart":
            await self.net.stop(who)
            await self.net.start(who)
        elif kind == "rotate":
            await rotate(self.operator, directory, who, b"", ChangeConditions(), PATIENCE_S)
        elif kind == "remove":
            await leave(self.operator, directory, who, ChangeConditions(), PATIENCE_S)
        else:
            await self._join(directory, who if kind == "replace" else "")
        if kind in ("remove", "replace"):
            self.members.remove(who)
            await self.net._ended[who].wait()
            del self.net.nodes[who]

    async def _join(self, directory: ClusterDirectory, old: str) -> None:
        self.came += 1
        name = f"{self.random.choice('mnz')}{self.came}x"
        await self.operator.refresh()
        new_member = directory.new_member(self.operator.genesis.config, name)
        await join(self.operator, directory, new_member, old, ChangeConditions(), PATIENCE_S)
        await self.net.start(name)
        self.members.add(name)

    async def settled(self, client: Client) -> None:
        """Wait until all members are up, in one epoch, and at nearly the same height."""
        while True:
            told = await status_of_all(client.admin)
            if {one.id for one in told} == self.members:
                applied = [one.applied for one in told]
                if len({one.epoch for one in told}) == 1 and max(applied) - min(applied) < 40:
                    return
            await anyio.sleep(0.05)


@pytest.mark.parametrize(("engine", "seed"), [("pbft", 1), ("hotstuff", 2), ("raft", 3)])
@pytest.mark.slow
async def test_nothing_is_lost_or_done_twice_while_members_come_and_go(tmp_path, engine, seed):
    async with (
        loopback_net(tmp_path, engine) as net,
        Operator.open(net.directory) as operator,
        Client.open(net.directory) as client,
    ):
        turnover, is_over = Turnover(net, operator, Random(seed)), False

        async def count() -> None:
            done = 0
            while not is_over:
                receipt = await client.submit(add(b"n", 1), timeout=PATIENCE_S)
                done += 1
                assert int(result(receipt.result).value) == done

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(count)
            for _ in range(STEPS):
                await turnover.step()
                await turnover.settled(client)
            is_over = True
