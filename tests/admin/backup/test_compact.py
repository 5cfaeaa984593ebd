"""After a compaction, no file of a running member contains a deleted key or value."""

from contextlib import suppress

import anyio
import pytest
from msgspec.structs import replace

from bftkit import Client, Replicated, Table, command, query
from bftkit.admin.backup.compact import compact_members
from bftkit.admin.backup.from_members import save_backup
from bftkit.errors import NotReady
from tests.admin.backup.clusters import PATIENT, count, counted, new_net, running
from tests.machines import add

pytestmark = [pytest.mark.anyio, pytest.mark.network, pytest.mark.full]


@pytest.fixture
def anyio_backend():
    return "asyncio"


class People(Replicated):
    rows: Table[str, str]

    @command
    def put(self, rows: dict[str, str]) -> None:
        self.rows.update(rows)

    @command
    def remove(self, keys: list[str]) -> list[str]:
        return [self.rows.pop(key) for key in keys]

    @query
    def size(self) -> int:
        return len(list(self.rows.values()))


def files_with(directory, text: bytes) -> list[str]:
    found = []
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):  # a running member may replace a snapshot
            if path.is_file() and text in path.read_bytes():
                found.append(str(path))
    return found


@pytest.mark.parametrize(
    ("engine", "members"),
    [("raft", 1), *(pytest.param(engine, 4, marks=pytest.mark.slow) for engine in ("raft", "pbft", "hotstuff"))],
)
async def test_deleted_keys_and_values_leave_the_whole_data_directory(tmp_path, engine, members):
    net = new_net(tmp_path / "net", engine, members, application=f"{__name__}:People")
    net.machines = dict.fromkeys(net.names, People)
    private = {f"{number}-ERASEME": "ERASEME" * (2 if number else 3_000) for number in range(1_000)}
    async with running(net):
        async with Client.open(net.directory, open_timeout_s=60) as client:
            await client.within(60).call(People.put, private)
            await client.within(60).call(People.put, {f"{number}-public": "x" * 40 for number in range(1_000)})
            await save_backup(net.directory, tmp_path / "backup", PATIENT)
            await client.within(60).call(People.remove, list(private))
        assert len(files_with(net.directory, b"ERASEME")) > members
        await compact_members(net.directory, PATIENT, print)
        assert not files_with(net.directory, b"ERASEME")
    async with running(net), Client.open(net.directory, open_timeout_s=60) as client:
        assert await client.within(60).call(People.size) == 1_000


async def test_the_commands_of_a_byte_level_application_are_erased_while_it_serves_clients(tmp_path):
    async def keep_adding() -> None:
        async with Client.open(net.directory, open_timeout_s=60) as client:
            while not is_done:
                await client.submit(add(b"other", 1), timeout=60)

    is_done = False
    async with running(new_net(tmp_path)) as net:
        await count(net, 3)
        assert files_with(tmp_path, add(b"n", 1))
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(keep_adding)
            await compact_members(tmp_path, PATIENT, print)
            is_done = True
        assert await counted(net) == 3
    assert not files_with(tmp_path, add(b"n", 1))


@pytest.mark.slow
async def test_a_member_that_is_down_fails_the_compaction_and_is_compacted_after_its_return(tmp_path):
    async with running(new_net(tmp_path, "raft", 3)) as net:
        await count(net, 3)
        await net.stop("n2")
        with pytest.raises(NotReady, match=r"compaction is incomplete.*n2: "):
            await compact_members(tmp_path, replace(PATIENT, wait_s=3), print)
        await net.start("n2")
        await compact_members(tmp_path, PATIENT, print)
    assert not files_with(tmp_path, add(b"n", 1))
