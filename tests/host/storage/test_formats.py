"""Data directories of format 4 and later are read; those of format 3 and of later releases are refused in words.

Each directory below `formats` was written by `formats/record.py`, in the version of the formats that it is named after.
The tests also record a directory with the current code.
"""

from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path

import anyio
import msgspec
import pytest

from bftkit import Node
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.app.execution.executor import Executor
from bftkit.app.typed.machine import TypedMachine
from bftkit.batteries.counter import Counter
from bftkit.cli.main import USAGE, run
from bftkit.core.epoch import Genesis
from bftkit.errors import UnsupportedFormat
from bftkit.host.clock import SystemClock
from bftkit.host.storage.file_header import PREAMBLE_BYTES, encode_preamble
from bftkit.host.storage.files import FileStorage
from bftkit.host.storage.snapshots.file import MAGIC as SNAPSHOT_MAGIC
from bftkit.node.apply_loop import ApplyLoop
from bftkit.node.body_cache import BodyCache
from bftkit.node.recovery import open_state, recover_replica
from bftkit.node.runtime import LOG_DIRECTORY
from bftkit.node.safety.first_start import identity_of, open_log
from bftkit.node.state.in_database import SNAPSHOT_DIRECTORY, STATE_DIRECTORY
from bftkit.plugins import load_engine
from bftkit.protocol.wire.auth import SignatureVerifier
from bftkit.replication.replica.outputs import Execute
from bftkit.replication.replica.recovery import LoggedRecord
from bftkit.replication.replica.settings import ReplicaSettings
from tests.host.storage.dir_tree import tree
from tests.host.storage.formats.record import (
    DATA_DIR,
    EXPECTED_FILE,
    GENESIS_FILE,
    MEMBER,
    Expected,
    RecordedSum,
    record,
)

UNPUBLISHED = Path(__file__).parent / "formats" / "3"
RELEASED = sorted(path for path in UNPUBLISHED.parent.iterdir() if path.name.isdecimal() and path != UNPUBLISHED)


def start(directory: Path) -> Expected:
    """Start from a data directory, execute what the snapshot does not hold, and say where that leads."""
    genesis = msgspec.msgpack.decode((directory / GENESIS_FILE).read_bytes(), type=Genesis)
    settings = ReplicaSettings.of(MEMBER, genesis, load_engine(genesis.config.engine))
    storage = FileStorage(directory / DATA_DIR)
    application = RecordedSum()
    executor = Executor(TypedMachine(application), genesis, SignatureVerifier().verify)
    with (
        open_log(storage, LOG_DIRECTORY, identity_of(genesis, MEMBER), None) as log,
        closing(open_state(executor, storage, SystemClock())) as state,
    ):
        records = [LoggedRecord(item.index, item.kind, item.epoch, item.payload) for item in log.records()]
        replica = recover_replica(settings, executor, state, records, log.next_index, load_engine)
        payloads = BodyCache(log)
        for digest, index in replica.bodies.indices():
            payloads.recovered(digest, index)
        stage = ApplyLoop(executor, payloads, state, SystemClock(), lambda outcome: None)
        jobs = [output for output in replica.start(0, lambda settings, statement: bytes(64)) if type(output) is Execute]
        while jobs:
            jobs = stage.work(jobs).undone
        config = replica.settings.genesis.config
        roots = [root.hex() for root in executor.roots()]
        return Expected(config.epoch, config.engine, executor.height, application.total, *roots)


@pytest.fixture(scope="module", params=[*RELEASED, None], ids=lambda path: f"format {path.name}" if path else "current")
def recorded(request, tmp_path_factory) -> Path:
    if request.param is not None:
        return Path(request.param)
    current: Path = tmp_path_factory.mktemp("current")
    anyio.run(record, current)
    return current


@pytest.fixture
def directory(recorded, tmp_path) -> Path:
    """A copy of what a version has left."""
    return Path(shutil.copytree(recorded, tmp_path / "node"))


@pytest.mark.full
@pytest.mark.parametrize("with_snapshots", [True, False])
def test_the_data_of_every_format_is_read(directory, with_snapshots):
    if not with_snapshots:
        shutil.rmtree(directory / DATA_DIR / SNAPSHOT_DIRECTORY)
        shutil.rmtree(directory / DATA_DIR / STATE_DIRECTORY)
    expected = msgspec.json.decode((directory / EXPECTED_FILE).read_bytes(), type=Expected)
    assert start(directory) == expected


@pytest.mark.parametrize("pattern", ["log/*.log", "log/mark.*", "snapshots/*"])
def test_the_error_about_a_newer_format_is_clear(directory, pattern):
    for path in (directory / DATA_DIR).glob(pattern):
        content = path.read_bytes()
        path.write_bytes(encode_preamble(content[:8], 99) + content[PREAMBLE_BYTES:])
    with pytest.raises(UnsupportedFormat, match=r"has format 99 of [\w' ]+, newer than .* use the version of bftkit"):
        start(directory)


@pytest.mark.anyio
@pytest.mark.parametrize(("version", "age"), [(3, "older"), (99, "newer")])
async def test_a_node_changes_nothing_in_data_of_another_format(tmp_path, version, age):
    write_testnet(tmp_path / "net", NewCluster(replicas=1, engine="solo", base_port=0))
    async with Node.open(tmp_path / "net" / "n0", Counter()):
        data = tmp_path / "net" / "n0" / "data"
    (data / SNAPSHOT_DIRECTORY / "7.snapshot").write_bytes(encode_preamble(SNAPSHOT_MAGIC, version))
    with max(data.glob("log/*.log")).open("ab") as segment:
        segment.write(b"what recovery would cut as a torn tail")
    before = tree(tmp_path)
    with pytest.raises(UnsupportedFormat, match=f"has format {version} of snapshots, {age} than the 4 that"):
        await Node.open(tmp_path / "net" / "n0", Counter())
    assert tree(tmp_path) == before


@pytest.mark.parametrize("pattern", ["*/*", "log/*.log", "log/mark.*", "snapshots/*"])
def test_a_directory_of_format_3_is_refused_and_untouched(tmp_path, pattern, capsys):
    write_testnet(tmp_path, NewCluster(replicas=1, engine="solo", base_port=0))
    for file in (UNPUBLISHED / DATA_DIR).glob(pattern):
        copy = tmp_path / "n0" / file.relative_to(UNPUBLISHED)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy)
    before = tree(tmp_path)
    with pytest.raises(UnsupportedFormat, match=r"n0/data, .* has format 3 of .* wrote it, or create a new cluster$"):
        Node.open(tmp_path / "n0", Counter())
    assert run(["config", "check", str(tmp_path / "n0")]) == USAGE
    assert "has format 3 of" in " ".join("".join(capsys.readouterr()).split())
    assert tree(tmp_path) == before
