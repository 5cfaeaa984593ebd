"""A machine runs its groups in worker processes, and the trouble of one group or worker stays there."""

import os
import signal
import socket
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import anyio
import pytest
from prometheus_client.parser import text_string_to_metric_families

from bftkit import Client, ClientError, ConfigurationError, GroupState, NotReady, ShardedNode
from bftkit.admin.testnet import NewCluster, choose_ports, write_testnet
from bftkit.host.config.groups import group_address
from bftkit.host.config.loader import LimitsSection, group_config, load_node_config, split_address
from bftkit.node.groups.supervisor import groups_of_workers
from bftkit.node.health.exit_codes import exit_code
from bftkit.plugins import load_engines

PATIENCE_S = 100

pytestmark = [pytest.mark.anyio, pytest.mark.processes, pytest.mark.timeout(300)]


def write(directory: Path, *, groups: int = 3, workers: int = 2, replicas: int = 1, **settings) -> Path:
    """Write a cluster; return the directory of its first machine, where the groups 0 and 2 share a worker."""
    settings = {"application": "tests.node.groups.troubled:Troubled", "engine": "raft", "base_port": 0} | settings
    write_testnet(directory, NewCluster(replicas=replicas, groups=groups, **settings))
    for machine in directory.glob("n?"):
        edit(machine, 'workers = "auto"', f"workers = {workers}")
    return directory / "n0"


def edit(machine: Path, old: str, new: str) -> None:
    file = machine / "bftkit.toml"
    file.write_text(new.join(file.read_text().rsplit(old, 1)))


async def submit(machine: Path, group: int, command: str = "count") -> int:
    async with Client.open(machine.parent, group=group, open_timeout_s=PATIENCE_S) as client:
        return int((await client.submit(command.encode(), timeout=PATIENCE_S)).result)


async def state_of(node: ShardedNode, group: int, is_wanted: Callable[[GroupState], object]) -> GroupState:
    with anyio.fail_after(PATIENCE_S):
        while True:
            if is_wanted(state := (await node.status())[group]):
                return state
            await anyio.sleep(0.05)


async def get(port: int, path: str) -> str:
    async with await anyio.connect_tcp("127.0.0.1", port) as stream:
        await stream.send(f"GET {path} HTTP/1.1\r\n\r\n".encode())
        return b"".join([piece async for piece in stream]).decode()


async def test_a_worker_that_is_stopped_or_killed_stops_no_other_and_is_started_again(tmp_path: Path, caplog):
    machine, (port,) = write(tmp_path), choose_ports(0, 1)
    edit(machine, 'address = ""', f'address = "127.0.0.1:{port}"')
    async with ShardedNode.open(machine) as node:
        await node.ready()
        first, second, third = (state.worker for state in (await node.status()).values())
        assert first == third != second
        assert [await submit(machine, group) for group in (0, 0, 1, 2)] == [1, 2, 1, 1]

        os.kill(first, signal.SIGSTOP)
        assert await submit(machine, 1) == 2
        assert "group 2: its worker is not responding" in await get(port, "/livez")
        page = {each.name: each.samples for each in text_string_to_metric_families((await node.metrics()).decode())}
        live = {sample.labels["group"]: sample.value for sample in page["bftkit_live"]}
        assert (live["0"], live["2"], len(live)) == (0, 0, 3)

        os.kill(first, signal.SIGKILL)
        again = await state_of(node, 0, lambda state: state.mode == "running" and state.worker != first)
        assert [await submit(machine, group) for group in (0, 1, 2)] == [3, 3, 2]
        assert (await node.status())[1].worker == second
    for pid in (again.worker, second):
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)
    assert {record.group for record in caplog.records if record.name == "troubled"} == {0, 1, 2}
    assert "exited with signal 9" in caplog.text
    with pytest.raises(NotReady):
        await node.status()


@pytest.mark.parametrize("verb", ["hang", "spin", "fail"])
async def test_a_command_that_does_not_return_stops_no_neighbour(tmp_path: Path, verb):
    machine, flag = write(tmp_path / "net", groups=2, workers=1), tmp_path / "flag"
    flag.touch()
    async with ShardedNode.open(machine) as node:
        assert await submit(machine, 0) == 1  # after a quick command, a node of its own runs the next on its event loop
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(submit, machine, 0, f"{verb} {flag}")
            await state_of(node, 0, lambda state: "command" in state.problem)
            assert await submit(machine, 1) == 1
            flag.unlink()
        assert await submit(machine, 0) == 3


async def test_a_flooded_group_stops_no_other(tmp_path: Path):
    machine = write(tmp_path)
    async with ShardedNode.open(machine), Client.open(tmp_path, group=0, open_timeout_s=PATIENCE_S) as client:

        async def flood() -> None:
            while True:
                with suppress(ClientError):
                    await client.submit_many([b"flood"] * 500)
                await anyio.lowlevel.checkpoint()

        async with anyio.create_task_group() as tasks:
            for _ in range(40):
                tasks.start_soon(flood)
            await client.submit(b"flood", timeout=PATIENCE_S)
            assert [await submit(machine, group) for group in (1, 2)] == [1, 1]
            tasks.cancel_scope.cancel()


async def test_a_frozen_group_stops_no_neighbour(tmp_path: Path):
    machine = write(tmp_path, groups=2, workers=1, replicas=3, limits=LimitsSection(checkpoint_interval=8))
    async with AsyncExitStack() as stack:
        node, other, _ = [await stack.enter_async_context(ShardedNode.open(tmp_path / f"n{n}")) for n in range(3)]
        await node.ready()
        await submit(machine, 0, f"differ {(await node.status())[0].worker}")
        while (await node.status())[0].mode != "frozen":
            await submit(machine, 0)
        await other.close()  # so group 1 needs the machine with the frozen group
        assert await submit(machine, 1) == 1


async def test_a_group_whose_port_is_in_use_starts_once_it_is_free(tmp_path: Path):
    machine = write(tmp_path, groups=2, workers=1)
    address = group_address(load_node_config(machine, load_engines()).genesis.members[0].peer_address, 1)
    with socket.create_server(split_address(address)) as other:
        async with ShardedNode.open(machine) as node:
            await state_of(node, 1, lambda state: state.mode == "failed" and address in state.problem)
            assert await submit(machine, 0) == 1
            other.close()
            assert await submit(machine, 1) == 1


async def test_a_machine_of_which_no_group_can_start_says_why(tmp_path: Path):
    with pytest.raises(ConfigurationError, match=r"cannot start any group: .* no module named nowhere") as found:
        await ShardedNode.open(write(tmp_path, workers=1, application="nowhere:Bank"))
    assert exit_code(found.value) == 2


@pytest.mark.slow
async def test_a_silent_worker_is_replaced(tmp_path: Path, monkeypatch, caplog):
    monkeypatch.setenv("WATCHDOG_USEC", "4000000")
    machine = write(tmp_path, groups=2, workers=1)
    async with ShardedNode.open(machine) as node:
        assert await submit(machine, 0) == 1
        os.kill(first := (await node.status())[0].worker, signal.SIGSTOP)
        await state_of(node, 0, lambda state: state.mode == "running" and state.worker != first)
        assert await submit(machine, 0) == 2
    assert "has not answered for 4 s" in caplog.text


@pytest.mark.slow
async def test_a_file_in_the_working_directory_replaces_no_module_of_a_worker(tmp_path: Path, monkeypatch):
    (tmp_path / "queue.py").write_text("raise SystemExit(9)")
    monkeypatch.chdir(tmp_path)
    machine = write(tmp_path / "net", groups=2, workers=1)
    async with ShardedNode.open(machine):
        assert await submit(machine, 0) == 1


def test_a_cluster_of_one_group_needs_no_supervisor(tmp_path: Path):
    with pytest.raises(ConfigurationError, match=r"Node\.open"):
        ShardedNode.open(write(tmp_path, groups=1))


@pytest.mark.parametrize("cores", [1, 2, 3, 64])
def test_the_groups_of_a_machine_are_dealt_evenly_to_its_cores(tmp_path: Path, cores):
    genesis = write_testnet(tmp_path, NewCluster(replicas=6, groups=12, replication=3, engine="raft"))
    dealt = groups_of_workers(load_node_config(tmp_path / "n0", load_engines()), cores)
    assert sorted(group for groups in dealt for group in groups) == list(range(12))
    busy = [sum("n0" in genesis.groups[group].members for group in groups) for groups in dealt]
    assert len(busy) == min(cores, 12)
    assert max(busy) - min(busy) <= 1


def test_a_command_is_skipped_in_its_group_only(tmp_path: Path):
    machine = write(tmp_path)
    edit(machine, 'skip = ""', 'skip = "1:120/3"')
    config = load_node_config(machine, load_engines())
    assert [group_config(config, group).node.skipped_commands() for group in range(3)] == [set(), {(120, 3)}, set()]
    edit(machine, "1:120/3", "120/3")
    with pytest.raises(ConfigurationError, match="GROUP:HEIGHT/INDEX"):
        load_node_config(machine, load_engines())
