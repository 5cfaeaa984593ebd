"""A cluster in the load generator's process."""

import msgspec
import pytest

from bftkit.bench.load.in_process import InMemory, in_process_client
from bftkit.bench.run import RunPlan, run_in_process

PLAN = RunPlan(engine="raft", replicas=3, payload_bytes=128, submit="batch", outstanding=200, rate=None, seconds=1.0)


@pytest.mark.processes
@pytest.mark.timeout(120)
def test_a_run_in_one_process_says_so():
    figures = run_in_process(msgspec.structs.replace(PLAN, seconds=1.5), lambda event: None)
    assert figures.measured_s >= 1.5
    assert (figures.mode, figures.tls, figures.fsync) == ("in-process", False, False)
    assert figures.committed > 0
    assert (figures.lost, figures.duplicated, figures.equal_state) == (0, 0, True)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(120)
def test_a_rate_far_beyond_reach_makes_no_measurement_longer():
    figures = run_in_process(msgspec.structs.replace(PLAN, submit="single", rate=10_000_000.0), lambda event: None)
    # One by one, what is overdue after more than two seconds would take some ten more to count.
    assert figures.measured_s < 5
    assert figures.latency_ms.p50 is not None
    assert figures.latency_ms.p50 > 500


@pytest.mark.anyio
async def test_all_nodes_of_a_cluster_in_memory_take_commands():
    async with in_process_client(InMemory("raft", 3)) as client:
        for number in range(3):
            await client.submit(b"number %d" % number)
        await client.submit_many([b"number 1", b"number 2"])
        answer = await client.query(msgspec.msgpack.encode([b"number 1", b"number 3"]))
        assert msgspec.msgpack.decode(answer) == [2, 0]
        assert [status.id for status in await client.status()] == list(client.names)
        # Each of the three has taken some.
        assert all(status.counters["requests"] for status in await client.status())
