"""The run in network namespaces passes."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.namespaces.network import obstacle

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_cluster_on_four_machines_survives_its_worst_week():
    if reason := obstacle():
        pytest.skip(reason)
    command = [sys.executable, "-m", "tests.namespaces.production_run"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
