"""Operators change the groups of a running sharded cluster in turn, and move them between machines."""

import json
import shutil
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import anyio
import anyio.to_thread
import pytest

from bftkit import Client, NodeStatus, NotReady, Rejected, ShardedNode
from bftkit.admin import NewMachine, Operator, ShardedOperator, SwapRequest
from bftkit.admin.groups.moves import Mover
from bftkit.admin.node_dir import read_node_file
from bftkit.cli.main import run
from bftkit.core.epoch import EpochConfig
from bftkit.host.config.loader import group_config, load_node_config
from bftkit.node.groups.arrival import GroupPlacement
from bftkit.plugins import load_engines
from tests.node.groups.test_supervisor import PATIENCE_S, edit, state_of

pytestmark = [pytest.mark.anyio, pytest.mark.processes, pytest.mark.timeout(600)]


class Machines:
    """A sharded cluster with one worker process for each machine, and its command line."""

    def __init__(self, where: Path, capsys) -> None:
        self.where, self._capsys = where, capsys
        self.nodes: dict[str, ShardedNode] = {}
        self.counts = Counter[int]()

    async def create(self, options: str) -> None:
        application = "--application tests.node.groups.troubled:Troubled"
        await self._run(f"testnet new {self.where} --base-port 0 {application} {options}", 0)
        shutil.copytree(self.where / "client", self.where.with_name("old-client"))
        async with anyio.create_task_group() as tasks:
            for directory in self.where.glob("n?"):
                tasks.start_soon(self.start, directory.name)
        for node in self.nodes.values():
            await node.ready()
        await self.count()

    async def start(self, name: str) -> None:
        edit(self.where / name, 'workers = "auto"', "workers = 1")
        self.nodes[name] = await ShardedNode.open(self.where / name)

    async def stop(self, name: str) -> None:
        await self.nodes.pop(name).close()

    async def __call__(self, line: str, code: int = 0) -> dict:
        patience = "" if line.startswith(("engine sign", "engine cancel", "clients add")) or code else "--timeout 100"
        return await self._run(f"{line} --cluster {self.where} {patience}", code)

    async def _run(self, line: str, code: int) -> dict:
        result = await anyio.to_thread.run_sync(run, [*line.split(), "--json"])
        out, err = self._capsys.readouterr()
        assert result == code, err
        return json.loads(out)

    async def count(self) -> None:
        """Check that no group has lost a command, with a client whose files know only the first epoch."""
        for group in ShardedOperator(self.where).groups:
            self.counts[group] += 1
            async with Client.open(
                self.where.with_name("old-client"), group=group, open_timeout_s=PATIENCE_S
            ) as client:
                assert int((await client.submit(b"count", timeout=PATIENCE_S)).result) == self.counts[group]

    async def configs(self) -> list[EpochConfig]:
        async def newest(operator: Operator) -> EpochConfig:
            return operator.genesis.config

        return list((await ShardedOperator(self.where).each(newest)).values())

    async def loads(self) -> dict[str, int]:
        return Counter(name for config in await self.configs() for name in config.names())

    async def leaders(self) -> set[str | None]:
        async def named(operator: Operator) -> str | None:
            leaders = {each.leader for each in await operator.status() if isinstance(each, NodeStatus)}
            return leaders.pop() if len(leaders) == 1 else None

        return set((await ShardedOperator(self.where).each(named)).values())

    async def until_leaders_differ(self, command: str = "") -> None:
        with anyio.fail_after(PATIENCE_S):
            while len(await self.leaders() - {None}) < len(self.counts):
                await (self(command) if command else anyio.sleep(0.2))


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture
async def net(tmp_path: Path, capsys) -> AsyncIterator[Machines]:
    machines = Machines(tmp_path / "net", capsys)
    yield machines
    for name in list(machines.nodes):
        await machines.stop(name)


@pytest.mark.slow
async def test_groups_move_to_a_new_machine_and_back_to_those_that_they_left(net: Machines):
    await net.create("--replicas 3 --groups 3 --engine raft")
    await net.until_leaders_differ()
    assert "needs 3, got" in (await net("cluster remove n0", 1))["error"]
    assert "not a member of any group" in (await net("cluster remove n9", 1))["error"]
    planned = await net("cluster add n3 --dry-run")
    assert not (net.where / "n3").exists()
    assert (await net("cluster add n3"))["to_start"] == str(net.where / "n3")
    await net.start("n3")
    assert (await net("cluster add n3"))["moves"] == planned["moves"]
    assert sorted((await net.loads()).values()) == [2, 2, 2, 3]
    await net.count()
    await net.until_leaders_differ()

    left = planned["moves"][0]["old"]
    assert list((net.where / left).glob("data/left/group-*/log"))
    rotated = await net(f"keys rotate {left}")
    assert rotated["skipped"] == [planned["moves"][0]["group"]]
    await net("cluster remove n3")
    assert await net.loads() == {"n0": 3, "n1": 3, "n2": 3}
    keys = {each.public_key.hex() for config in await net.configs() for each in config.members if each.name == left}
    assert keys == {rotated["groups"][0]["public_key"]}
    assert not (net.where / "n3/bftkit.toml").exists()
    assert (await net("cluster remove n3"))["moves"] == []
    await net.stop(left)
    await net.start(left)
    await net.until_leaders_differ()
    await net.count()


async def test_changes_go_through_the_groups_in_turn_and_skip_those_that_are_done(net: Machines, tmp_path: Path):
    await net.create("--replicas 1 --groups 3 --engine raft")
    swap = "engine swap raft --option lease_reads=true"
    assert (await net(f"{swap} --group 1"))["epoch"] == 1
    assert (await net(f"{swap} --dry-run"))["possible"]
    assert (await net(swap))["skipped"] == [1]
    assert await ShardedOperator(net.where).swap(SwapRequest(engine="raft", options={"lease_reads": True})) == {}
    assert "own heights" in (await net("engine swap raft --at 50", 2))["error"]

    await net("cluster raise-limits max_answer_bytes=67108864 --group 1")
    assert (await net("cluster raise-limits max_answer_bytes=33554432", 1))["error"].startswith("group 1: ")
    assert [config.epoch for config in await net.configs()] == [2, 2, 1]
    assert list(await ShardedOperator(net.where).raise_limits({"max_answer_bytes": 64 << 20})) == [0, 2]

    files = [each["file"] for each in (await net(f"cluster leader-share n0 2 --out {tmp_path}/weigh.json"))["groups"]]
    await net(f"engine submit {' '.join(files)}")
    assert [config.members[0].leader_share for config in await net.configs()] == [2, 2, 2]
    assert "not a member of any group" in (await net("cluster leader-share n9 2", 1))["error"]
    await net("clients add guest")
    await net("clients revoke guest --group 2")
    await net("clients revoke guest")
    assert [each["name"] for each in (await net("clients list"))["clients"] if each["is_revoked"]] == ["guest"]
    assert [each["cancelled"] for each in (await net("engine cancel"))["groups"]] == [False] * 3

    history = await net(f"engine history --export {tmp_path}/chain.json")
    assert [each["epoch"] for each in history["groups"]] == [4, 3, 3]
    assert [len(each) for each in (await ShardedOperator(net.where).history()).values()] == [5, 4, 4]
    await net.count()
    machine = load_node_config(net.where / "n0", load_engines())
    assert [len(GroupPlacement(group_config(machine, group)).chain.links) for group in range(3)] == [4, 3, 3]
    shutil.copy(tmp_path / "chain.group-0.json", net.where / "client/group-1/chain.json")
    assert "to group 0, not group 1" in (await net("engine history --group 1", 2))["error"]


class InterruptionError(Exception):
    """Stands for the end of the operator's process."""


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize(("owner", "step"), [(Operator, "_order"), (Operator, "change"), (Mover, "_change")])
async def test_a_replacement_that_is_interrupted_at_every_change_is_finished(net, monkeypatch, size, owner, step):
    async def interrupted(*arguments, **options) -> None:
        await original(*arguments, **options)
        raise InterruptionError

    await net.create(f"--replicas {size} --groups 2 --engine raft")
    await net("cluster replace n0 n7")
    await net.start("n7")
    original, report, runs = getattr(owner, step), None, 0
    monkeypatch.setattr(owner, step, interrupted)
    while report is None:
        runs += 1
        with suppress(InterruptionError):
            report = await ShardedOperator(net.where).move(add=NewMachine("n7"), remove="n0", timeout=PATIENCE_S)
    assert runs > 4
    assert await net.loads() == dict.fromkeys(["n7", "n1", "n2"][:size], 2)
    await net.count()


@pytest.mark.slow
async def test_a_move_goes_on_if_the_request_of_an_interrupted_run_overtakes_its_own(net, monkeypatch):
    async def overtaken(operator, command) -> None:
        await order(operator, command)
        async with Operator.open(net.where, group=operator.first.config.group) as other:
            while not await other.is_changing() and other.genesis.config.epoch == command.epoch:
                await anyio.sleep(0.01)
        monkeypatch.setattr(Operator, "_order", order)
        raise Rejected("the epoch has just ended")

    await net.create("--replicas 1 --groups 2 --engine raft")
    await net("cluster replace n0 n7")
    await net.start("n7")
    order = Operator._order
    monkeypatch.setattr(Operator, "_order", overtaken)
    await ShardedOperator(net.where).move(add=NewMachine("n7"), remove="n0", timeout=PATIENCE_S)
    assert await net.loads() == {"n7": 2}


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
async def test_a_machine_that_missed_its_removal_takes_the_group_again(net: Machines, engine):
    await net.create(f"--replicas 5 --replication 4 --groups 2 --engine {engine}")
    await net.stop("n1")
    await net("cluster replace n1 n4 --group 0")
    await net.count()
    await net.start("n1")
    await net("cluster replace n0 n1 --group 0")
    assert list(net.where.glob("n1/data/left/group-0-*/log"))
    await net("cluster rebalance")
    await net.stop("n2")  # now the group needs the vote of n1
    await net.count()


@pytest.mark.slow
async def test_leaders_are_spread_at_the_start_after_swaps_and_after_a_restart(net: Machines):
    await net.create("--replicas 4 --groups 2 --engine pbft")
    assert len({config.first_leader() for config in await net.configs()}) == 2
    await net.stop("n0")
    await net.count()
    await net.start("n0")
    await net.nodes["n0"].ready()
    await net.until_leaders_differ("cluster rebalance")  # repeated: a slow machine causes view changes
    assert (await net.configs())[0].epoch > 0
    await net("engine swap hotstuff")
    await net.count()
    await net.until_leaders_differ()
    await net("engine swap raft --allow-downgrade")
    await net.until_leaders_differ()


@pytest.mark.slow
async def test_several_operators_move_groups_within_a_failure_domain(net: Machines, tmp_path: Path):
    domains = "--failure-domain n0=a --failure-domain n1=b --failure-domain n2=c"
    await net.create(f"--replicas 3 --groups 2 --engine raft --operators 2 {domains}")
    await net("cluster add n3 --failure-domain a")
    await net.start("n3")
    file = tmp_path / "request.json"
    while "file" in await net(f"cluster add n3 --out {file}"):
        await net(f"engine sign {file} --yes --key {net.where}/operator-2/signing.key")
        await net(f"engine submit {file}")
        file.unlink()
    assert await net.loads() == {"n0": 1, "n1": 2, "n2": 2, "n3": 1}
    await net.count()


@pytest.mark.slow
async def test_a_group_that_is_down_holds_up_no_move_and_no_revocation(net: Machines):
    await net.create("--replicas 3 --replication 1 --groups 3 --engine raft")
    await net.stop("n0")
    await net("clients add guest")
    assert "group 0" in str(await net("clients revoke guest", 3))
    with pytest.raises(NotReady, match=r"skipped unreachable groups \(group 0"):
        await ShardedOperator(net.where).move(add=NewMachine("n2"), remove="n1", timeout=PATIENCE_S)
    await net.start("n0")
    await net.nodes["n0"].ready()
    assert [each.names() for each in await net.configs()] == [("n0",), ("n2",), ("n2",)]
    assert [each["accepted_by"] for each in (await net("clients list"))["clients"] if each["name"] == "guest"] == [[0]]
    await net("cluster add n1 --group 1")
    await net("cluster rebalance --replication 3")
    assert await net.loads() == {"n0": 3, "n1": 3, "n2": 3}
    await net.count()


@pytest.mark.slow
async def test_a_group_that_has_lost_its_log_on_a_machine_moves_away_and_back(net: Machines):
    await net.create("--replicas 4 --replication 3 --groups 2 --engine raft")
    await net.stop("n0")
    shutil.rmtree(net.where / "n0/data/group-0/log")
    await net.start("n0")
    await state_of(net.nodes["n0"], 0, lambda state: "holds no log" in state.problem)
    await net.count()
    await net("cluster replace n0 n3 --group 0")
    await net("cluster replace n1 n0 --group 0")
    await net.nodes["n0"].ready()
    await net.stop("n2")  # now the group needs the vote of n0
    await net.count()


@pytest.mark.slow
async def test_two_dead_machines_are_removed_one_after_the_other(net: Machines):
    await net.create("--replicas 6 --replication 3 --groups 2 --engine raft")
    for name in ("n0", "n3"):
        await net.stop(name)
    await net.count()
    for name in ("n0", "n3"):
        await net(f"cluster remove {name} --allow-missing")
    assert (await net.loads()).keys() == net.nodes.keys()
    await net.count()


@pytest.mark.slow
async def test_groups_that_have_grown_from_one_member_to_two_stay_so(net: Machines):
    await net.create("--replicas 2 --replication 1 --groups 2 --engine raft")
    await net("cluster rebalance --replication 2")
    assert (await net("cluster rebalance"))["moves"] == []
    assert await net.loads() == {"n0": 2, "n1": 2}


@pytest.mark.slow
async def test_the_address_of_a_new_machine_serves_for_the_groups_that_it_lacks(net: Machines):
    await net.create("--replicas 1 --groups 2 --engine raft")
    await net("cluster add n1")
    await net.start("n1")
    await net("cluster add n1")
    address = read_node_file(net.where / "n1").node.address
    assert list(await ShardedOperator(net.where, address=address).history()) == [0, 1]
