"""Members delete their old blocks, and one that has missed those still comes back."""

import json

import pytest

from bftkit.bench.real import testnet
from bftkit.bench.real.machines.host import Host
from bftkit.bench.real.node import growth_of
from bftkit.cli.main import FINE, USAGE, run

pytestmark = [pytest.mark.processes, pytest.mark.network, pytest.mark.timeout(600)]

OPAQUE = "--payload 1024 --envelope 10 --outstanding 20"
SIGNED = "--workload signed --payload 1024 --callers 20"
OF_CLASS = "--workload ycsb-a --records 20 --callers 8"


@pytest.fixture
def measure(capsys, tmp_path, monkeypatch):
    """Returns the log of each member after a safe run, in which every block with calls makes a checkpoint."""
    logs, close = {}, Host.close

    def keep_logs(host):
        logs.update({file.stem: file.read_text("utf-8") for file in host.directory.glob("*.log")})
        close(host)

    def measure(options):
        group = "--engine raft --majority yes --validators 3 --term-ms 600000"
        assert run(["bench", "run", "--json", f"--dir={tmp_path}", *group.split(), *options.split()]) == FINE
        (found,) = json.loads(capsys.readouterr().out)["runs"]
        assert (found["equal_state"], found["lost"], found["duplicated"], found["unknown"]) == (True, 0, 0, 0)
        return logs

    monkeypatch.setattr(Host, "close", keep_logs)
    monkeypatch.setattr(testnet, "MOST_KEPT_BYTES", 16_000)
    return measure


@pytest.mark.parametrize("load", [OPAQUE, SIGNED, OF_CLASS], ids=["opaque", "signed", "class"])
@pytest.mark.parametrize("fault", ["kill", "stop", "partition"])
@pytest.mark.slow
def test_a_member_whose_blocks_its_peers_have_pruned_restores_a_snapshot(measure, load, fault):
    logs = measure(f"{load} --seconds 15 --fault {fault}:follower@0")
    assert any("seeking a snapshot" in each for each in logs.values())


@pytest.mark.slow
def test_members_that_have_pruned_start_again_from_their_checkpoints(measure):
    measure(f"{SIGNED} --seconds 1 --fault kill:follower@0 --fault restart:n0+n1+n2@0.9")


def test_a_disk_without_room_is_refused_before_the_run(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(Host, "free_bytes", lambda host: 20 << 20)
    assert run(["bench", "run", "--validators", "2", f"--dir={tmp_path}"]) == USAGE
    assert "need 32 MiB of free disk space, but have 20 MiB" in " ".join(capsys.readouterr().err.split())


def test_a_table_that_cannot_fit_is_refused_before_the_run(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(Host, "free_bytes", lambda host: 1 << 30)
    assert run(["bench", "run", "--workload=ycsb-a", "--records=1000000", f"--dir={tmp_path}"]) == USAGE
    assert "of free disk space, but have 1024 MiB" in " ".join(capsys.readouterr().err.split())


def test_a_run_stops_while_the_disk_still_has_space(monkeypatch, tmp_path, capsys):
    readings = iter(range(1_000 << 20, 0, -50 << 20))
    monkeypatch.setattr(Host, "free_bytes", lambda host: next(readings))
    assert run(["bench", "run", "--validators=1", "--rate=100", "--seconds=500", f"--dir={tmp_path}"]) == USAGE
    assert "stopped with 150 MiB of free disk space" in " ".join(capsys.readouterr().err.split())
    assert [*tmp_path.iterdir()] == []


def test_a_class_with_long_commands_is_expected_to_grow_as_fast_as_its_load():
    assert growth_of(50_000, 1_000) >= 50_000_000
    assert growth_of(100, None) < growth_of(50_000, 1_000) < growth_of(50_000, None)
