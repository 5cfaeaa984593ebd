"""After a compaction, no file of a running member contains a deleted key or value."""

from contextlib import suppress

import anyio
import pytest
from msgspec.structs import replace

from bftkit import Client, Replicated, Table, command, query
from bftkit.admin.backup.compact import compact_members
from bftkit.admin.backup.from_members import save_backup
from bftkit.admin.member_changes import with_learner
from bftkit.admin.operator import Operator
from bftkit.client.reconfigure import ChangeConditions
from bftkit.core.membership import Member
from bftkit.errors import NotReady
from bftkit.host.clock import SystemClock
from bftkit.node.backup.compaction import Compaction, CompactionStage
from bftkit.protocol.wire.auth import SigningKey
from tests.admin.backup.clusters import PATIENT, count, counted, new_net, running
from tests.machines import add
from tests.node.state.clusters import OnDisk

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
    assert sum(path.read_text().count("snapshot.compact") for path in tmp_path.rglob("audit/*")) == 1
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


async def test_a_learner_fails_the_compaction_because_it_keeps_its_copy(tmp_path):
    learner = Member("n9", SigningKey.generate().public_key)
    async with running(new_net(tmp_path)), Operator.open(tmp_path) as operator:
        await operator.change(lambda config: with_learner(config, learner), ChangeConditions(), timeout=60)
        with pytest.raises(NotReady, match=r"compaction is incomplete.*n9"):
            await compact_members(tmp_path, PATIENT, print)


async def test_later_requests_do_not_postpone_a_compaction(tmp_path):
    disks = OnDisk(tmp_path, 1, "raft")
    async with disks.cluster:
        await disks.open(1)
        runtime = disks["n0"].runtime
        compaction, commits = Compaction(runtime.driver, runtime._disk, SystemClock()), runtime.replica.commits
        height = commits.height
        while compaction.advance(height, print) is CompactionStage.LOG:
            assert disks.deposits < 500
            await disks.deposit()
            assert compaction.advance(commits.height, print) is CompactionStage.LOG
