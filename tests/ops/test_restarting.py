"""`genesis restart` continues a chain that a plugin, a clock, the application or lost validators have halted."""

import shutil
import time
from contextlib import AsyncExitStack, asynccontextmanager, closing
from datetime import UTC, datetime

import anyio
import pytest
from msgspec.structs import replace

from bftkit import ApplicationError, SigningKey
from bftkit.apps.replicated import Node
from bftkit.apps.replicated.batteries import Counter
from bftkit.chain import Executed, FileStorage, Validator, read_genesis, restart_genesis, stage_backup
from bftkit.chain.formats.records import Decision
from bftkit.chain.protocol.events import Write
from bftkit.chain.storage.store import ChainStore
from bftkit.cli.applications.replicated import call_key_of
from bftkit.core.log import Commit
from bftkit.errors import ConfigurationError
from bftkit.ops import restarting
from bftkit.plugins import load_engine
from tests.ops.commands import bftkit
from tests.ops.networks import CLASS, FACTORY, new_testnet

pytestmark = pytest.mark.anyio

YEAR_S = 365 * 86_400
DEAD_KEY = SigningKey(bytes(range(32))).public_key


@pytest.fixture
def anyio_backend():
    return "asyncio"


class Steps:
    """Makes blocks up to `limit`. `changes` has the further arguments of `Executed` by height, or an exception."""

    def __init__(self):
        self.height, self.limit, self.changes = 0, 0, {}

    def tip(self):
        return self.height

    def propose(self, context):
        return b"step" if context.height <= self.limit else None

    def validate(self, block, pending):
        return True

    def execute(self, block):
        if isinstance(changes := self.changes.get(block.height, {}), Exception):
            raise changes
        return Executed(block.height, **changes)

    def commit(self, block, certificate):
        self.height = block.height


class Chain:
    def __init__(self, directory, validators=1, full_nodes=0):
        self.path = directory / "net"
        self.homes = new_testnet(self.path, *FACTORY, validators=validators, full_nodes=full_nodes)
        self.applications = [Steps() for _ in self.homes]

    @asynccontextmanager
    async def running(self, limit, nodes=None, **options):
        async with AsyncExitStack() as stack:
            validators = []
            for node in nodes or range(len(self.homes)):
                home, application = self.homes[node], self.applications[node]
                application.limit = limit
                validator = Validator(home.config(), home.key(), application, **options)
                validators.append(await stack.enter_async_context(validator))
            yield validators

    async def reach(self, height, nodes=None, **options):
        async with self.running(height, nodes, **options) as validators:
            for validator in validators:
                await validator.wait_for_height(height)
            return validators[0].status()

    def restart(self, *options, node=None, code=0):
        return bftkit("genesis", "restart", self.path if node is None else self.homes[node].path, *options, code=code)

    def files(self):
        return {path: path.read_bytes() for path in self.path.glob("*/*.toml")}


async def until(condition):
    while not condition():
        await anyio.sleep(0.01)


async def test_another_engine_replaces_a_dead_plugin(tmp_path, monkeypatch):
    chain = Chain(tmp_path)
    chain.homes[0].edit(engine="hotstuff")
    async with chain.running(0) as [validator]:
        await validator.wait_for_height(1)
    dead = replace(load_engine("hotstuff"), build=lambda *_: 1 / 0)
    for module in ("validator", "tools.restart"):
        monkeypatch.setattr(
            f"bftkit.chain.{module}.load_engine", lambda name: dead if name == "hotstuff" else load_engine(name)
        )
    chain.homes[0].edit(state_sync={"max_bytes": 9, "trusted_height": 1, "trusted_hash": "ab" * 32})
    assert "hotstuff cannot run" in str(chain.restart(code=2))
    chain.restart("--engine", "raft")
    settings = chain.homes[0].settings()
    assert (settings["engine"], settings["state_sync"]) == ("", {"max_bytes": 9})
    chain.homes[0].edit(state_sync=None)
    assert (await chain.reach(3)).engine.name == "raft"


def append_undecodable_decision(home):
    """Log a decision without a proof, as a faulty engine could in 0.5.0."""
    with closing(ChainStore(FileStorage(home.data_dir), home.config().genesis, home.public_key())) as store:
        store.stage([Write(Decision(store.state.epoch, Commit(99, None, None)))])
        store.flush()


def remove_log(home):
    [log] = home.data_dir.glob("*/log")
    shutil.rmtree(log)


def overwrite_log(home):
    for file in list(home.data_dir.glob("*/log/*/*")):
        file.write_bytes(b"damaged" * 100)


@pytest.mark.parametrize("damage", [append_undecodable_decision, remove_log, overwrite_log])
async def test_a_restart_needs_only_the_blocks(tmp_path, damage):
    chain = Chain(tmp_path)
    await chain.reach(2)
    [home] = chain.homes
    intact = restart_genesis(home.config(), home.public_key())
    damage(home)
    assert restart_genesis(home.config(), home.public_key()).hash == intact.hash
    assert chain.restart()["hash"] == intact.hash.hex()
    assert (await chain.reach(4)).height == 4


async def test_a_block_that_crashes_the_application_is_dropped(tmp_path):
    chain = Chain(tmp_path)
    chain.applications[0].changes[2] = ZeroDivisionError()
    with pytest.raises(ApplicationError):
        await chain.reach(2)
    assert chain.restart()["initial_height"] == 2
    async with chain.running(0) as [validator]:
        await validator.barrier()
        chain.applications[0].changes.clear()
        chain.applications[0].limit = 2
        validator.wake()
        assert (await validator.block(2))[0].header.parent_hash == validator.config.genesis.hash


async def test_restored_validators_never_return_to_a_genesis_under_which_they_have_voted(tmp_path):
    chain, backup, hashes = Chain(tmp_path, 2), tmp_path / "backup", set()
    async with chain.running(1) as validators:
        await validators[0].wait_for_height(1)
        backup.write_bytes(b"".join([each async for each in validators[0].backup()]))
    old = chain.homes[0].genesis_file.read_bytes()
    for _ in range(2):
        for home in chain.homes:
            shutil.rmtree(home.data_dir)
            home.genesis_file.write_bytes(old)
            stage_backup(backup, home.config(), home.public_key())
        assert "agree on a later time" in chain.restart(node=0, code=1)["error"]
        assert "agree on a later time" in chain.restart("--time=2020-01-01T00:00:00Z", code=1)["error"]
        hashes.add(chain.restart()["hash"])
    assert len(hashes) == 2


async def test_organizations_with_split_results_each_restart_alone(tmp_path):
    chain = Chain(tmp_path, 2)
    chain.applications[1].changes[2] = {"app_hash": b"other"}
    async with chain.running(2) as validators:
        await until(lambda: all("genesis restart" in each.status().waiting_for for each in validators))
        assert "stop n0 first" in str(chain.restart(node=0, code=1))
    chain.applications[1].changes.clear()
    old, before = chain.homes[0].genesis_file.read_bytes(), chain.files()
    agreed = chain.restart("--dry-run", node=0)["hash"]
    chain.restart("--expect", agreed, "--engine", "raft", node=1, code=1)
    assert chain.files() == before
    for node in range(2):
        chain.restart("--expect", agreed, node=node)
    assert (chain.homes[1].path / "genesis.0.toml").read_bytes() == old
    await chain.reach(3)


async def test_a_dead_set_of_validators_is_replaced(tmp_path):
    chain = Chain(tmp_path)
    chain.applications[0].changes[1] = {"validators": {DEAD_KEY: 1}}
    await chain.reach(1)
    chain.restart("--without", DEAD_KEY.hex(), code=2)
    chain.restart("--without", DEAD_KEY.hex(), "--validator", "n0=5")
    assert (await chain.reach(2)).power == 5


async def test_lost_validators_are_left_out(tmp_path):
    chain = Chain(tmp_path, 2)
    await chain.reach(1)
    before, error = chain.files(), chain.restart("--without", "n1", "--without", DEAD_KEY.hex(), code=2)["error"]
    assert "before a rotation" in error and chain.homes[1].public_key().hex() in error and chain.files() == before
    assert chain.restart("--without", "n1")["written"] == ["n0"]
    assert len((await chain.reach(2, [0])).validators) == 1
    assert chain.restart("--without", "n1")["restarts"] == 2


@pytest.mark.slow
async def test_a_node_that_is_behind_goes_back_and_catches_up(tmp_path):
    chain = Chain(tmp_path, full_nodes=1)
    await chain.reach(1)
    await chain.reach(2, [0])
    assert "n0 at height 2 with 0 restarts, n1 at height 1" in str(chain.restart(code=1))
    assert chain.restart(node=0)["hash"] != chain.restart(node=1)["hash"]
    async with chain.running(0):
        pass
    chain.restart("--undo")
    await chain.reach(2)
    chain.restart()
    await chain.reach(3)
    assert "cannot go back" in str(chain.restart("--undo", code=1))


async def test_an_interrupted_restart_is_completed_by_the_same_command(tmp_path, monkeypatch):
    chain = Chain(tmp_path, 2)
    await chain.reach(1)
    agreed, write = chain.restart("--dry-run")["hash"], restarting.replace_file
    for count in range(4):
        allowed = iter(range(count))

        def fail_later(path, content, allowed=allowed):
            if next(allowed, None) is None:
                raise ConfigurationError("the disk is full")
            write(path, content)

        with monkeypatch.context() as patch:
            patch.setattr(restarting, "replace_file", fail_later)
            chain.restart(code=2)
    assert chain.restart()["hash"] == chain.restart()["hash"] == agreed
    assert {read_genesis(home.path / "genesis.0.toml").restarts for home in chain.homes} == {0}


async def test_a_class_whose_time_is_in_the_future_gets_the_true_time(tmp_path):
    [home] = new_testnet(tmp_path / "net", *CLASS, validators=1)

    async def count(ahead_s):
        options = {"call_key": call_key_of(home), "clock": lambda: time.time() + ahead_s}
        async with Node(home.config(), home.key(), Counter(), **options) as node:
            return await node.within(120).call(Counter.add, 1)

    assert [await count(0), await count(YEAR_S)] == [1, 2]
    assert "--time 2" in str(bftkit("genesis", "restart", home.path, code=1))
    assert "--time is" in str(bftkit("genesis", "restart", home.path, "--time", "2999-01-01T00:00:00Z", code=1))
    [warning] = bftkit("genesis", "restart", home.path, "--time", datetime.now(UTC).isoformat())["warnings"]
    assert "earlier backups" in warning
    assert await count(-2) == 3  # with a slow clock, the call arrives before the first block has set the time back


@pytest.mark.slow
async def test_four_validators_whose_time_is_in_the_future_get_the_true_time(tmp_path):
    chain = Chain(tmp_path, validators=4)
    await chain.reach(2, clock=lambda: time.time() + YEAR_S)
    before = chain.files()
    assert "--time 2" in str(chain.restart(code=1)) and chain.files() == before
    now = datetime.now(UTC).isoformat()
    assert len({chain.restart("--time", now, node=node)["hash"] for node in range(4)}) == 1
    async with chain.running(5) as validators:
        for validator in validators:
            await validator.wait_for_height(5)
            assert validator.status_document().blocks[-1].time_ms < (time.time() + YEAR_S / 2) * 1_000


@pytest.mark.slow
async def test_a_node_without_snapshots_is_repaired_from_a_copy_as_the_warning_says(tmp_path):
    chain = Chain(tmp_path, 4)
    healthy, *_, lost = chain.homes
    await chain.reach(1)
    backups, snapshots = chain.restart("--dry-run")["warnings"]
    assert "earlier backups" in backups and "`export`" in snapshots
    chain.restart()
    await chain.reach(2)
    shutil.rmtree(lost.data_dir)
    await chain.reach(4, [0, 1, 2])
    shutil.copytree(healthy.data_dir, lost.data_dir, ignore=shutil.ignore_patterns("log"))
    chain.applications[3].height = 0
    with pytest.raises(ApplicationError, match="needs its state from height 1"):
        await chain.reach(4, [3])
    chain.applications[3].height = chain.applications[0].height
    await chain.reach(5, [0, 1, 3])  # the quorum needs the repaired node


async def test_the_blocks_before_a_restart_are_read_and_proved(tmp_path):
    chain, proof = Chain(tmp_path), tmp_path / "proof"
    [home] = chain.homes
    chain.applications[0].changes[1] = {"validators": {home.public_key(): 2}}
    for height in (2, 3):
        await chain.reach(height)
        chain.restart()
    async with chain.running(4) as [validator]:
        await validator.wait_for_height(4)
        assert bftkit("blocks", home.path, "--height=3")["height"] == 3
        old = bftkit("prove", proof, "--home", home.path, "--height=2")["genesis"]
    assert [each["height"] for each in bftkit("blocks", home.path, "--from=1")] == [1, 2, 3, 4]
    assert bftkit("verify", proof, "--genesis", old)["height"] == 2
    assert "genesis.0.toml" in bftkit("verify", proof, "--genesis", home.path, code=1)["error"]
    (home.path / "genesis.0.toml").unlink()
    assert "before the restart at height 3" in bftkit("blocks", home.path, "--height=2", code=1)["error"]
