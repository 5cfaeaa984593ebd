"""`bftkit node run --profile`: the report, the file, and the errors."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.cli.main import FINE, USAGE
from bftkit.cli.node import report_text, write_profile
from bftkit.errors import ConfigurationError
from bftkit.node.monitoring.cpu_profile import CpuProfile
from tests.node.monitoring.stand_in_sampler import system_allows_it

PROFILE = CpuProfile(
    "n0",
    2_000,
    {
        "MainThread;_turn (bftkit/node/driver.py:200);step (bftkit_pbft/engine.py:9)": 60,
        "MainThread;_turn (bftkit/node/driver.py:200)": 20,
        "worker;apply (accounts.py:3)": 20,
    },
)


def test_the_report_has_the_share_of_each_area():
    text = report_text(PROFILE, Path("out.json"))
    assert text.startswith("n0 was profiled for 2.0 s: 1.0 s of work")
    assert all(line in text for line in (" 60.0%  engine", " 20.0%  replica", " 20.0%  rest", "out.json"))


def test_the_file_is_one_for_speedscope(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    written = write_profile(PROFILE).read_text("utf-8")
    assert [view["name"] for view in json.loads(written)["profiles"]] == ["MainThread", "worker"]
    with pytest.raises(ConfigurationError, match="cannot be written"):
        write_profile(CpuProfile("no/folder", 0, {}))


@pytest.mark.processes
def test_a_node_is_profiled_from_start_to_end(tmp_path):
    write_testnet(tmp_path / "net", NewCluster(base_port=0))
    command = [str(Path(sys.executable).with_name("bftkit")), "node", "run", "net/n0", "--profile"]
    if not system_allows_it():
        refused = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
        assert (refused.returncode, "does not let py-spy look" in refused.stderr) == (USAGE, True)
        return
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as node:
        assert node.stderr is not None
        try:
            while '"listening"' not in node.stderr.readline():
                assert node.poll() is None
        finally:
            node.send_signal(signal.SIGTERM)
        output, _ = node.communicate(timeout=60)
    assert node.returncode == FINE
    assert output.startswith("n0 was profiled for ")
    views = json.loads((tmp_path / "n0.speedscope.json").read_text("utf-8"))["profiles"]
    assert "MainThread" in [view["name"] for view in views]
