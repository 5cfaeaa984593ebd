"""The page on scaling, its calculation, and the measurements behind it."""

import shutil

import pytest
from msgspec.structs import replace

from benchmarks import groups
from benchmarks.scaling import PAGE, PLANS, TABLE, Hardware, limits, measure, saved_costs, tables


def test_the_page_has_the_tables_of_the_saved_costs():
    assert TABLE.findall(PAGE.read_text(encoding="utf-8")) == tables(saved_costs(), Hardware())


def test_limits_grow_with_the_machines_until_the_groups_are_used_up():
    figures = {"busiest_cpu_us": 10, "sent_bytes": 100, "received_bytes": 125, "written_bytes": 250, "syncs": 0.5}
    cost = replace(saved_costs()["PBFT, bulk"], **figures)
    four = {"cores": 800_000, "link": 10_000_000, "disk": 2_000_000, "syncs": 20_000}
    assert limits(cost, 4, Hardware()) == four
    assert limits(cost, 16, Hardware()) == {name: 4 * rate for name, rate in four.items()}
    assert limits(cost, 200, Hardware())["groups"] == limits(cost, 400, Hardware())["groups"] == 25_600_000


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.network
@pytest.mark.skipif(shutil.which("ss") is None, reason="needs the program ss")
def test_each_member_receives_a_command_about_once():
    cost = measure(replace(PLANS["Raft, bulk"], outstanding=400))
    assert 0.5 * 128 < cost.received_bytes < 2 * 128
    assert cost.connections == 2


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.network
def test_workers_are_compared(capsys):
    groups.workers(repeat=1)
    assert "times the throughput of one" in capsys.readouterr().out
