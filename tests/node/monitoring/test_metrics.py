"""The metrics that a node exports, and their way into a program's registry."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta

import anyio
import anyio.to_thread
import msgspec
import pytest
from msgspec.structs import replace
from prometheus_client import REGISTRY, CollectorRegistry, Gauge, generate_latest

from bftkit import Cluster, ConfigurationError, Node, OutcomeUnknown
from bftkit.admin import swap_engine
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.batteries.counter import Counter
from bftkit.blocking import Node as BlockingNode
from bftkit.core.ids import canonical
from bftkit.host.clock import SystemClock
from bftkit.node.monitoring import collector
from tests.machines import KeyValue
from tests.node.monitoring.scraping import metric
from tests.replication.member.parts import Line
from tests.replication.replica.parts import open_session

ONE_LOOP = pytest.mark.parametrize("anyio_backend", ["asyncio"], indirect=True)


async def _until_gauges(node: Node, **expected: int) -> None:
    with anyio.fail_after(60):
        while any(metric(node, f"bftkit_{name}") != value for name, value in expected.items()):
            await anyio.sleep(0.05)


def _samples(registry: CollectorRegistry, *kinds: str) -> dict[tuple[str, ...], float]:
    return {
        (sample.name, *sample.labels.values()): sample.value
        for family in registry.collect()
        for sample in family.samples
        if not kinds or family.type in kinds
    }


def _live(registry: CollectorRegistry) -> dict[str, float]:
    return {key[2]: value for key, value in _samples(registry).items() if key[0] == "bftkit_live"}


@pytest.mark.anyio
@ONE_LOOP
@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
async def test_the_gauges_tell_a_stuck_cluster_from_an_idle_one(engine):
    async with Cluster.in_memory(4, Counter, engine=engine) as cluster:
        node = cluster.nodes[0]
        await node.call(Counter.add, 1)
        await _until_gauges(node, available=1, waiting=0, tolerated_failures=1, waiting_commands=0)
        await cluster.stop("n2")
        await _until_gauges(node, tolerated_failures=0)
        assert [metric(node, "bftkit_peer_up", peer) for peer in ("n1", "n2")] == [1, 0]
        await cluster.stop("n3")
        await _until_gauges(node, available=0, tolerated_failures=-1)
        with pytest.raises(OutcomeUnknown):
            await node.within(0.2).call(Counter.add, 1)
        await _until_gauges(node, available=0, waiting=1, waiting_commands=1)
        await cluster.start("n2")
        await cluster.start("n3")
        await _until_gauges(node, available=1, waiting=0)


@pytest.mark.anyio
@ONE_LOOP
async def test_only_the_series_that_names_the_engine_ends_at_a_swap():
    registry = CollectorRegistry()
    async with Cluster.in_memory(4, Counter) as cluster:
        node = cluster.nodes[0]
        node.export_metrics(registry)
        await node.call(Counter.add, 1)
        series, sums = _samples(registry), _samples(registry, "counter", "histogram")
        await swap_engine(node, "hotstuff")
        after = _samples(registry)
    ended = {key[:1] + key[3:4] for key in series.keys() - after.keys() if not key[0].startswith("bftkit_peer_")}
    assert ended == {("bftkit_engine_info", "pbft")}
    assert [key[3] for key in after if key[0] == "bftkit_engine_info"] == ["hotstuff"]
    assert after["bftkit_epoch", "in-memory", "n0"] == 1
    assert sums["consensus_head_finality_delay_seconds_count", "in-memory", "n0"] >= 2
    assert [key for key, value in sums.items() if after[key] < value] == []


class _AnHourAhead(SystemClock):
    def wall_time(self) -> datetime:
        return super().wall_time() + timedelta(hours=1)


@pytest.mark.anyio
@ONE_LOOP
async def test_a_clock_that_is_ahead_has_a_positive_offset_in_seconds():
    def adapt(parts):
        return replace(parts, clock=_AnHourAhead()) if parts.settings.name == "n3" else parts

    registry = CollectorRegistry()
    async with Cluster.in_memory(4, Counter, adapt=adapt) as cluster:
        node = cluster.nodes[2]
        node.export_metrics(registry)
        offsets = {}
        with anyio.fail_after(60):
            while len(offsets) < 3:
                await anyio.sleep(0.05)
                offsets |= {key[3]: value for key, value in _samples(registry).items() if "offset" in key[0]}
        assert offsets == pytest.approx({"n0": 0, "n1": 0, "n3": 3_600}, abs=60)


@pytest.mark.anyio
@ONE_LOOP
async def test_the_round_and_the_changes_of_the_leader_rise_when_the_leader_stops():
    names = ("consensus_current_round", "bftkit_leader_changes_total")
    async with Cluster.in_memory(3, Counter, engine="raft") as cluster:
        with anyio.fail_after(60):
            while len({metric(node, names[0]) for node in cluster.nodes}) > 1 or not any(
                metric(node, "bftkit_leads") for node in cluster.nodes
            ):
                await anyio.sleep(0.05)
            follower, _, leader = sorted(cluster.nodes, key=lambda node: metric(node, "bftkit_leads"))
            before = {name: metric(follower, name) for name in names}
            await cluster.stop(leader.name)
            while any(metric(follower, name) <= value for name, value in before.items()):
                await anyio.sleep(0.05)


@pytest.mark.anyio
async def test_nodes_share_a_registry_while_they_run_and_any_thread_collects():
    registry = CollectorRegistry()
    Gauge("shop_orders", "Of the program.", registry=registry).set(7)
    async with Cluster.in_memory(3, Counter, engine="raft") as cluster:
        for node in cluster.nodes * 2:
            node.export_metrics(registry)
        page = (await anyio.to_thread.run_sync(generate_latest, registry)).decode()
        assert (page.count("# TYPE bftkit_height gauge"), page.count("\nbftkit_height{")) == (1, 3)
        assert "\nshop_orders 7.0\n" in page
        await cluster.stop("n2")
        assert _live(registry) == {"n0": 1, "n1": 1}
        (await cluster.start("n2")).export_metrics(registry)
        assert _live(registry) == {"n0": 1, "n1": 1, "n2": 1}
    assert _samples(registry) == {("shop_orders",): 7}


@pytest.mark.anyio
@ONE_LOOP
async def test_a_node_whose_event_loop_is_blocked_shows_only_that_it_is_not_live(monkeypatch):
    monkeypatch.setattr(collector, "SCRAPE_TIMEOUT_S", 0.01)
    registry = CollectorRegistry()
    async with Cluster.in_memory(1, Counter, engine="raft") as cluster:
        cluster.nodes[0].export_metrics(registry)
        with ThreadPoolExecutor() as threads:
            assert threads.submit(_samples, registry).result() == {("bftkit_live", "in-memory", "n0"): 0}
        await cluster.call(Counter.add, 1)
        assert _live(registry) == {"n0": 1}


@pytest.mark.anyio
@ONE_LOOP
async def test_series_that_would_collide_are_refused():
    registry, taken = CollectorRegistry(), CollectorRegistry()
    Gauge("bftkit_height", "Of the program.", registry=taken)
    one, other = (Cluster.in_memory(1, Counter, engine="raft") for _ in range(2))
    async with one, other:
        one.nodes[0].export_metrics(registry)
        for wrong, words in (
            (registry, "duplicate metrics for node n0 of cluster in-memory"),
            (taken, "bftkit_height"),
            (80, "not 80"),
        ):
            with pytest.raises(ConfigurationError, match=words):
                other.nodes[0].export_metrics(wrong)


@pytest.mark.anyio
@ONE_LOOP
async def test_refusals_are_counted_by_reason():
    async with Cluster.in_memory(1, KeyValue, engine="raft") as cluster:
        requests = cluster.nodes[0].runtime.member.requests
        requests.connect(line := Line())
        requests.receive(line, [canonical(msgspec.structs.replace(open_session(), signature=bytes(64)))])
        requests.take()
        requests.disconnect(line)
        counts = [metric(cluster.nodes[0], "bftkit_refusals_total", reason) for reason in ("invalid", "overloaded")]
        assert counts == [1, 0]


def test_a_blocking_node_joins_the_global_registry(tmp_path):
    write_testnet(tmp_path / "net", NewCluster(replicas=1, engine="raft", base_port=0))
    with BlockingNode.open(str(tmp_path / "net" / "n0"), KeyValue()) as node:
        node.export_metrics()
        assert _live(REGISTRY) == {"n0": 1}
    assert _live(REGISTRY) == {}


@pytest.mark.full
def test_a_node_without_metrics_does_not_load_their_library():
    program = "import sys, bftkit.node.process, bftkit.blocking.node; sys.exit('prometheus_client' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)
