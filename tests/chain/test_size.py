"""The small library stays small."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.house.sources import ROOT, Source

OPTIONAL = ("mempool", "pool", "intake", "gossip", "snapshots", "state_sync")
"""The modules of the mempool and of state sync."""

PROGRAM = """
import sys, anyio
from bftkit import SigningKey
from bftkit.chain import Finalized, Genesis, Validator, ValidatorConfig

class Empty:
    tip = lambda self: Finalized(0)
    propose = lambda self, context: None
    validate = lambda self, block: True
    finalize = lambda self, block, certificate: Finalized(block.height)

async def main():
    key = SigningKey.generate()
    genesis = Genesis("size", {key.public_key: 1}, engine="hotstuff", empty_blocks=True)
    async with Validator(ValidatorConfig(genesis, "data", listen="127.0.0.1:0"), key, Empty()) as validator:
        await validator.wait_for_height(2)

anyio.run(main)
print(*(module.__file__ for name, module in sys.modules.items() if name.startswith("bftkit")), sep="\\n")
"""


def code_lines(paths) -> int:
    return sum(Source(path, path.read_text(encoding="utf-8")).code_lines for path in paths)


def test_the_package_has_at_most_5_000_code_lines_besides_its_optional_parts():
    paths = list((ROOT / "src/bftkit/chain").rglob("*.py"))
    assert 0 < code_lines(path for path in paths if path.stem not in OPTIONAL) <= 5_000
    assert 0 < code_lines(path for path in paths if path.stem in OPTIONAL) <= 1_200


@pytest.mark.full
def test_a_running_validator_imports_at_most_15_000_code_lines(tmp_path):
    listed = subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert 0 < code_lines(map(Path, listed.stdout.splitlines())) <= 15_000
