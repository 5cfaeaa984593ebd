"""The benchmark beside etcd and PySyncObj."""

import subprocess
import sys

import pytest

from tests.house.sources import ROOT
from tests.outside.programs import program


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.network
def test_the_comparison_has_a_row_for_each_side():
    for name in ("etcd", "etcdctl", "h2load"):
        program(name)
    pytest.importorskip("pysyncobj", reason="run this test with `uv run --with pysyncobj`")
    words = "-m benchmarks.comparison --repeat 1 --seconds 2 --callers 4 --engines raft"
    table = subprocess.check_output([sys.executable, *words.split()], cwd=ROOT, text=True)
    assert "| etcd, 3 members" in table
    assert "| PySyncObj, 3 members" in table
    assert "| raft, 3 members" in table
