"""Traces of calls, in one process: what they show, and what senders of notes can cost a member."""

import logging
import re
import sys
from collections import Counter, defaultdict
from contextlib import AsyncExitStack
from hashlib import sha256
from types import SimpleNamespace

import anyio
import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider
from opentelemetry.trace import NonRecordingSpan, SpanContext, StatusCode, TraceFlags, TraceState

from bftkit import Client, Cluster, Node, OutcomeUnknown, Rejected
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.batteries.store import Store
from bftkit.client.spans import Spans
from bftkit.client.tracing import find_spans
from bftkit.core.batch import make_batch
from bftkit.core.ids import canonical
from bftkit.node.monitoring.traces import CLIENTS_RATE, LIFETIME_MS, MEMBER_RATE, MemberTraces
from bftkit.protocol.wire.trace_note import TraceContext, TraceNote, encode_note
from bftkit.replication.member.effects import TraceReceived
from bftkit.replication.replica.outputs import Append
from bftkit.replication.replica.recovery import recover
from tests.replication.member.test_ingress import PBFT
from tests.virtual_time import run_in_virtual_time

STEPS = {"bftkit.sync", "bftkit.order", "bftkit.execute"}
"""What every member reports."""
PATIENCE_S = 60


class Recorded(SpanProcessor):
    """An SDK that keeps its spans."""

    def __init__(self) -> None:
        self.spans: list[ReadableSpan] = []
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(self)
        self.tracer = self.provider.get_tracer("test")

    def on_end(self, span: ReadableSpan) -> None:
        self.spans.append(span)

    def named(self, name: str) -> list[ReadableSpan]:
        return [span for span in self.spans if span.name == name]

    def below(self, parent) -> list[ReadableSpan]:
        return [span for span in self.spans if span.parent and span.parent.span_id == parent.context.span_id]

    async def wait_for_members(self, count: int) -> None:
        with anyio.fail_after(PATIENCE_S):
            while len(self.named("bftkit.member")) < count:
                await anyio.sleep(0.02)


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture
def sdk(monkeypatch) -> Recorded:
    recorded = Recorded()
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: recorded.provider)  # it can be set only once
    return recorded


def remote(*, is_sampled: bool):
    """Make the context of a request from another service the current one."""
    context = SpanContext(7, 8, True, TraceFlags(is_sampled), TraceState([("rojo", "1")]))
    return trace.use_span(NonRecordingSpan(context))


@pytest.mark.anyio
@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
async def test_one_trace_shows_a_call_at_every_member(sdk, engine):
    async with Cluster.in_memory(4, Store, engine=engine) as cluster:
        with remote(is_sampled=False):
            await cluster.within(PATIENCE_S).call(Store.put, "unseen", "1")
        with remote(is_sampled=True):
            await cluster.within(PATIENCE_S).call(Store.put, "seen", "1")
        await sdk.wait_for_members(4)
    (call,) = sdk.named("bftkit.submit")
    assert call.parent.span_id == 8
    assert {(span.context.trace_id, span.context.trace_state.get("rojo")) for span in sdk.spans} == {(7, "1")}
    members = {span.attributes["bftkit.member"]: span for span in sdk.below(call)}
    steps = {name: {step.name: step for step in sdk.below(span)} for name, span in members.items()}
    expected = {"n0": STEPS | {"bftkit.wait", "bftkit.answer"}, "n1": STEPS, "n2": STEPS, "n3": STEPS}
    assert {name: set(found) for name, found in steps.items()} == expected
    assert len({(span.attributes["bftkit.height"], span.attributes["bftkit.engine"]) for span in members.values()}) == 1
    assert all(span.status.is_ok and span.start_time <= span.end_time for span in sdk.spans)
    chain = [steps["n0"][f"bftkit.{name}"] for name in ("wait", "order", "execute", "answer")]
    times = [call.start_time, *(time for span in chain for time in (span.start_time, span.end_time)), call.end_time]
    assert times == sorted(times)
    assert steps["n0"]["bftkit.sync"].end_time <= call.end_time


@pytest.mark.anyio
async def test_calls_that_share_an_envelope_keep_their_own_traces(sdk):
    async with Cluster.in_memory(1, Store, engine="raft") as cluster:
        async with anyio.create_task_group() as tasks:
            for key in "abc":
                tasks.start_soon(cluster.call, Store.put, key, "1")
        with pytest.raises(Rejected):
            await cluster.nodes[0].submit_many([b"a secret", b"no call"])
        await cluster.call(Store.get, "a")
    for call in sdk.named("bftkit.submit"):
        (member,) = sdk.below(call)
        assert member.attributes["bftkit.batch.commands"] == 3
    assert len({span.context.trace_id for span in sdk.named("bftkit.submit")}) == 3
    (failed,) = sdk.named("bftkit.submit_many")
    assert (failed.status.status_code, dict(failed.attributes)) == (StatusCode.ERROR, {"error.type": "Rejected"})
    assert "secret" not in failed.to_json()
    assert len(sdk.named("bftkit.query")) == 1


@pytest.mark.anyio
async def test_a_trace_shows_where_a_call_has_stuck(sdk):
    async def stuck() -> None:
        with pytest.raises(OutcomeUnknown):  # once the cluster closes: a timeout could end it before it is sent
            await cluster.within(PATIENCE_S).call(Store.put, "a", "2")

    async with anyio.create_task_group() as tasks, Cluster.in_memory(4, Store) as cluster:
        with remote(is_sampled=False):
            await cluster.within(PATIENCE_S).call(Store.put, "a", "1")
        for name in ("n1", "n2", "n3"):
            cluster.network.disconnect("n0", name)
        tasks.start_soon(stuck)
        with anyio.fail_after(PATIENCE_S):
            while cluster.nodes[0].runtime.traces.depth < 2:  # in the request, and in a batch
                await anyio.sleep(0.02)
    (member,) = sdk.named("bftkit.member")
    assert member.status.description == "the batch was not ordered here"
    assert {span.name for span in sdk.below(member)} == {"bftkit.wait", "bftkit.sync", "bftkit.order"}


@pytest.mark.anyio
@pytest.mark.network
@pytest.mark.parametrize("has_sdk", [True, False], ids=["member with an SDK", "member without one"])
async def test_malformed_notes_of_a_client_cost_it_neither_command_nor_connection(tmp_path, sdk, monkeypatch, has_sdk):
    write_testnet(tmp_path / "net", NewCluster(replicas=1, engine="raft", base_port=0))
    async with AsyncExitStack() as stack:
        with monkeypatch.context() as patch:
            if not has_sdk:
                patch.setattr(trace, "get_tracer_provider", trace.NoOpTracerProvider)
            node = await stack.enter_async_context(Node.open(tmp_path / "net/n0", Store()))
        client = await stack.enter_async_context(Client.open(tmp_path / "net", open_timeout_s=PATIENCE_S))
        connector = client._runtime._connector
        connection = connector._connection(0)
        connector.send_notes(0, [b"", b"\xc1" * 1_024, encode_note(TraceNote(bytes(32), TraceContext("00-")))])
        await client.within(PATIENCE_S).call(Store.put, "a", "1")
        assert connector._connection(0) is connection
        assert (node.runtime.traces is not None) == has_sdk
    assert len(sdk.named("bftkit.member")) == len(sdk.named("bftkit.answer")) == has_sdk


@pytest.mark.anyio
async def test_without_an_sdk_a_command_calls_nothing_for_traces():
    files = Counter[str]()
    async with Cluster.in_memory(3, Store, engine="raft") as cluster:
        before = sys.getprofile()
        sys.setprofile(lambda frame, event, _: files.update([f"{frame.f_code.co_filename}:{frame.f_code.co_name}"]))
        try:
            await cluster.within(PATIENCE_S).call(Store.put, "a", "1")
            files.clear()  # the first call opens the node's client
            await cluster.within(PATIENCE_S).call(Store.put, "a", "2")
        finally:
            sys.setprofile(before)
    called = {name.rpartition("/bftkit/")[2] for name in files if "/bftkit/" in name or "opentelemetry" in name}
    assert "node/driver.py:_append" in called
    assert not list(filter(re.compile(r"trac(e|ing)|spans|_notes|opentelemetry").search, called))


def test_a_disabled_sdk_counts_as_none(monkeypatch):
    monkeypatch.setenv("OTEL_SDK_DISABLED", "true")
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: TracerProvider(shutdown_on_exit=False))
    assert find_spans() is None


# -- what notes can cost ---------------------------------------------------------------------------

REQUEST = canonical("a request")


class Stage:
    """The traces of the first of four members, with a clock that the test moves."""

    def __init__(self) -> None:
        self.sdk, self.now, self.sent, self._count = Recorded(), 0, Counter[str](), 0
        parts = SimpleNamespace(clock=self, transport=self)
        replica, log = recover(PBFT, None, (), 1), SimpleNamespace(next_index=2)
        self.traces = MemberTraces(Spans(self.sdk.tracer), parts, replica, log)
        self._driver = SimpleNamespace(performers=defaultdict(lambda: lambda effect: None))
        self.traces.observe(self._driver)

    def now_ms(self) -> int:
        return self.now

    def send(self, peer: str, priority: int, frames: list[bytes]) -> None:
        self.sent[peer] += len(frames)

    def notes(self, count: int, subject: bytes) -> list[bytes]:
        numbers, self._count = range(self._count + 1, self._count + count + 1), self._count + count
        return [encode_note(TraceNote(subject, TraceContext(f"00-{n:032x}-{n:016x}-01"))) for n in numbers]

    def from_client(self, name: str, count: int) -> None:
        for note in self.notes(count, sha256(REQUEST).digest()):
            self.traces.on_client_note(SimpleNamespace(holder=name.encode(), public_key=bytes(32)), note)

    def from_member(self, name: str, count: int) -> None:
        for note in self.notes(count, bytes(32)):
            self._driver.performers[TraceReceived](TraceReceived(name, note))

    def store_batch(self, number: int = 1) -> None:
        body = make_batch(PBFT.epoch, PBFT.own, [REQUEST], 1, number=number)
        self._driver.performers[Append](Append(0, (body.header, body.blob), True, body.ref))

    def wait(self, milliseconds: int) -> None:
        async def look() -> None:
            with anyio.move_on_after(1):
                await self.traces.run()

        self.now += milliseconds
        run_in_virtual_time(look)


def test_the_clients_have_one_rate_and_each_member_has_its_own():
    stage = Stage()
    stage.from_client("greedy", 1_000)
    stage.from_client("other", 1)
    assert stage.traces.depth == CLIENTS_RATE
    stage.from_member("n1", 1_000)
    stage.from_member("n2", 1)
    assert stage.traces.depth == CLIENTS_RATE + MEMBER_RATE + 1
    stage.now += 1_000
    stage.from_client("greedy", 1)
    assert stage.traces.depth == CLIENTS_RATE + MEMBER_RATE + 2


def test_a_client_cannot_make_its_member_flood_the_others():
    stage = Stage()
    for _ in range(5):
        stage.from_client("patient", CLIENTS_RATE // 2)
        stage.now += 1_000
    for number in range(1, 5):
        stage.store_batch(number)
    assert list(stage.sent.values()) == [CLIENTS_RATE] * 3


def test_notes_that_lead_nowhere_are_forgotten():
    stage = Stage()
    stage.from_client("a", 5)
    stage.from_member("n1", 5)
    stage.wait(LIFETIME_MS - 1)
    assert stage.traces.depth == 10
    stage.wait(1)
    assert (stage.traces.depth, stage.sdk.spans) == (0, [])


def test_a_failing_sdk_is_logged_once_and_stops_nothing(caplog):
    stage = Stage()
    stage.sdk.tracer.sampler = SimpleNamespace(should_sample=lambda *_, **__: 1 / 0)
    stage.from_client("a", 5)
    stage.store_batch()
    with caplog.at_level(logging.WARNING):
        stage.wait(LIFETIME_MS)
    assert stage.traces.depth == 0
    (line,) = caplog.records
    assert line.event == "traces_dropped"
    assert "ZeroDivisionError" in line.detail
