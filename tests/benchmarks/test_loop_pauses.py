"""`benchmarks.loop_pauses`: what blocks an event loop is seen."""

import asyncio
import gc
import time

import pytest

from benchmarks.loop_pauses import PauseMeter, report


def test_a_blocked_loop_and_a_collection_show_in_one_pause():
    meter = PauseMeter()

    async def block():
        meter.start(None)
        time.sleep(0.05)
        gc.collect()
        while len(meter.pauses) < 2:
            await asyncio.sleep(0)

    try:
        asyncio.run(block())
    finally:
        gc.callbacks.pop()
    pause = meter.pauses[1]
    assert pause.clock >= 0.05
    assert 0 < pause.collecting <= pause.processor < pause.clock


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.network
@pytest.mark.timeout(120)
def test_each_member_of_a_real_cluster_gets_a_line(capsys):
    report(["--engine", "raft", "--replicas", "2", "--callers", "2", "--seconds", "1"])
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()] == ["raft:", "n0:", "n1:"]
