"""What works on macOS and Windows. On Linux both are imitated; on either of them, its own tests run for real."""

import os
import re
import subprocess
import sys
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from bftkit.chain.storage.sqlite import SqliteDatabase

pytestmark = pytest.mark.processes
HERE = Path(__file__).parent
ON_LINUX = sys.platform == "linux"


def run(system, directory, *arguments, code=0):
    """Run Python with these arguments, or one bftkit command line; return the output."""
    if system != sys.platform and not ON_LINUX:
        pytest.skip(f"only Linux imitates {system}")
    imitation = {"IMITATED_PLATFORM": system, "PYTHONPATH": HERE / "imitation", "FULL_SYNC_LOG": directory / "syncs"}
    done = subprocess.run(
        [sys.executable, *(arguments if len(arguments) > 1 else ["-m", "bftkit", *arguments[0].split()])],
        cwd=directory,
        env={**os.environ, **({} if system == sys.platform else imitation)},
        capture_output=True,
        encoding="utf-8",
        timeout=200,
        check=False,
    )
    output = done.stdout + done.stderr
    assert done.returncode == code, output
    assert not re.search("Traceback|sitecustomize", output), output
    return output


@pytest.fixture
def windows(tmp_path):
    return partial(run, "win32", tmp_path)


@pytest.fixture
def macos(tmp_path):
    return partial(run, "darwin", tmp_path)


IMPORT_EVERYTHING = """
__package__ = "bftkit"  # see what bftkit sees
import asyncio, importlib, os, pkgutil, bftkit
assert not hasattr(os, "fork") and "Proactor" in type(asyncio.new_event_loop()).__name__
for module in pkgutil.walk_packages(bftkit.__path__, "bftkit."):
    if "dask" not in module.name:
        importlib.import_module(module.name)
"""


VALIDATOR = """
import anyio
from bftkit import ConfigurationError, Executed, Genesis, SigningKey, Validator, ValidatorConfig

class Empty:
    tip = lambda self: 0
    propose = lambda self, context: bytes(300_000)
    validate = lambda self, block, pending: True
    execute = lambda self, block: Executed(block.height)
    commit = lambda self, block, certificate: None

async def main():
    key = SigningKey.generate()
    config = ValidatorConfig(Genesis("platform", {key.public_key: 1}), "data", listen="127.0.0.1:0")
    try:
        async with Validator(config, key, Empty()) as validator:
            await validator.wait_for_height(2)
    except ConfigurationError as error:
        print(error)

anyio.run(main)
"""

FILES = r"""
from pathlib import Path
from bftkit.plain_file import create_file, read_private_file, replace_file

create_file(key := Path("key"), b"old", 0o666)
replace_file(key, b"\n\x1a\r\n")
assert key.read_bytes() == b"\n\x1a\r\n" and read_private_file(key) == b"\n\x1a\n"
"""


def test_windows_imports_every_module(windows):
    windows("-c", IMPORT_EVERYTHING)
    assert "demo" in windows("--help")


def test_windows_runs_the_in_memory_cluster_of_the_readme(windows, tmp_path):
    blocks = re.findall(r"```python\n(.*?)```", (HERE.parents[1] / "README.md").read_text(encoding="utf-8"), re.S)
    (tmp_path / "example.py").write_text(next(each for each in blocks if "in_memory" in each), encoding="utf-8")
    assert windows("-m", "example")


@pytest.mark.slow
def test_windows_runs_the_simulator(windows):
    windows("sim run --engine raft --seeds 0:2 --jobs 2")


def test_windows_stores_a_key_file(windows):
    windows("-c", FILES)


def test_windows_refers_to_wsl_for_the_rest(windows):
    for line in ("demo", "bench run --engine raft --seconds 1"):
        assert windows(line, code=2).endswith("needs Linux or macOS; on Windows, use WSL\n")
    assert "use WSL" in windows("-c", VALIDATOR)


def test_a_validator_on_macos_uses_full_syncs(macos, tmp_path):
    assert "WSL" not in macos("-c", VALIDATOR)
    if ON_LINUX:
        synced = (tmp_path / "syncs").read_text()
        for path in ("/log/", "/log\n", "/payloads/", "/payloads\n", "-wal\n"):
            assert path in synced


def test_a_child_on_macos_exits_with_its_parent(macos):
    child = "import os, time, bftkit.platform as p; p.die_with_parent(os.getppid()); print(); time.sleep(250)"
    # The child inherits standard error, so this call returns only after the child has exited.
    macos("-c", f"import subprocess as s, sys; s.Popen([sys.executable, '-uc', {child!r}], stdout=-1).stdout.read(1)")


@pytest.mark.slow
def test_macos_runs_the_demo(macos):
    macos("demo")


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no data directories")
def test_sqlite_asks_for_full_syncs(tmp_path):
    with closing(SqliteDatabase(str(tmp_path / "state"))) as database:
        assert database._cursor.execute("PRAGMA fullfsync").fetchone() == (1,)
