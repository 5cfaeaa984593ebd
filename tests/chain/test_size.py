"""The small library stays small."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.house.sources import ROOT, Source

OPTIONAL = ("mempool", "pool", "intake", "offer", "offers", "gossip", "snapshot_files", "state_sync")
"""The modules of the mempool and of state sync."""

INFRASTRUCTURE = (
    *("keys/", "storage/", "runtime/", "event_loop.py", "forks.py"),
    *("network/budget.py", "network/memory.py", "network/sockets.py", "network/tls_stream.py"),
)
"""Disks, processes, key files and streams, which know nothing of the chain."""

OF_THE_CHAIN = (
    "storage/store.py",
    "storage/payload_files.py",
    "storage/signers.py",
    "storage/snapshot_files.py",
    "runtime/driver.py",
    "runtime/work.py",
)
"""The modules in those directories that do."""

MONITORING = ("monitoring/", "metrics.py", "durations.py", "runtime/measurements.py")
MONITORING += ("protocol/health/", "runtime/disk_watch.py")
"""The modules that only measure and report. No rule of the protocol depends on them."""

PROGRAM = """
import sys, anyio
from bftkit import SigningKey
from bftkit.chain import Executed, Genesis, Validator, ValidatorConfig

class Empty:
    tip = lambda self: 0
    propose = lambda self, context: None
    validate = lambda self, block, pending: True
    execute = lambda self, block: Executed(block.height)
    commit = lambda self, block, certificate: None

async def main():
    key = SigningKey.generate()
    genesis = Genesis("size", {key.public_key: 1}, engine="hotstuff", empty_block_interval_ms=0)
    config = ValidatorConfig(genesis, "data", listen="127.0.0.1:0", monitor="127.0.0.1:0")
    async with Validator(config, key, Empty()) as validator:
        await validator.wait_for_height(2)
        validator.status_document()

anyio.run(main)
print(*(module.__file__ for name, module in sys.modules.items() if name.startswith("bftkit")), sep="\\n")
"""


def code_lines(paths) -> int:
    return sum(Source(path, path.read_text(encoding="utf-8")).code_lines for path in paths)


def part_of(path: Path) -> str:
    name = path.relative_to(ROOT / "src/bftkit/chain").as_posix()
    if name.startswith(MONITORING):
        return "monitoring"
    if name.startswith("tools/"):
        return "tools"
    if name.startswith(INFRASTRUCTURE) and name not in OF_THE_CHAIN:
        return "infrastructure"
    return "optional" if path.stem in OPTIONAL else "required"


@pytest.mark.parametrize(
    ("part", "bound"),
    [("required", 7_500), ("optional", 1_800), ("infrastructure", 2_500), ("monitoring", 1_600), ("tools", 700)],
)
def test_each_part_of_the_package_has_a_bounded_number_of_code_lines(part, bound):
    assert 0 < code_lines(path for path in (ROOT / "src/bftkit/chain").rglob("*.py") if part_of(path) == part) <= bound


@pytest.mark.full
def test_a_running_validator_imports_at_most_13_000_code_lines(tmp_path):
    listed = subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert 0 < code_lines(map(Path, listed.stdout.splitlines())) <= 13_000
