"""The page on monitoring: processes of four members and a caller send one trace over OTLP."""

import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import anyio
import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from bftkit import Client

MEMBERS = ("n0", "n1", "n2", "n3")
PATIENCE_S = 120


class Collector(ThreadingHTTPServer):
    """Receives OTLP over HTTP, and keeps each span with the name of its service."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Export)
        self.spans = []


class Export(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        request = ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["Content-Length"])))
        for sender in request.resource_spans:
            (service,) = (each.value.string_value for each in sender.resource.attributes if each.key == "service.name")
            self.server.spans += [(service, span) for scope in sender.scope_spans for span in scope.spans]
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()


@pytest.fixture
def collector() -> Iterator[Collector]:
    with Collector() as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield server
        server.shutdown()
        thread.join()


async def wait_until_all_are_connected(net: Path) -> None:
    with anyio.fail_after(PATIENCE_S):
        async with Client.open(net, open_timeout_s=PATIENCE_S) as client:
            while [len(getattr(status, "peers", ())) for status in await client.admin.status()] != [3] * 4:
                await anyio.sleep(0.1)


@pytest.mark.processes
@pytest.mark.network
@pytest.mark.timeout(360)
@pytest.mark.page("docs/operate/monitor.md")
def test_a_collector_receives_one_trace_with_spans_from_all_members(page, collector):
    page.replacements = {"localhost:4318": f"127.0.0.1:{collector.server_port} OTEL_BSP_SCHEDULE_DELAY=100"}
    page.run(before="python shop.py")
    anyio.run(wait_until_all_are_connected, page.directory / "net")
    page.run(before="kill")
    deadline = time.monotonic() + PATIENCE_S
    while sum(span.name == "bftkit.member" for _, span in collector.spans) < 4 and time.monotonic() < deadline:
        time.sleep(0.1)
    page.run()

    assert len({span.trace_id for _, span in collector.spans}) == 1
    names = {span.span_id: span.name for _, span in collector.spans}
    edges = defaultdict(set)
    for service, span in collector.spans:
        edges[names.get(span.parent_span_id), span.name].add(service)
    assert edges.pop((None, "checkout")) == edges.pop(("checkout", "bftkit.submit")) == {"shop"}
    assert edges.pop(("bftkit.submit", "bftkit.member")) == set(MEMBERS)
    assert edges.pop(("bftkit.member", "bftkit.wait"))
    assert len(edges.pop(("bftkit.member", "bftkit.answer"))) >= 2
    assert edges == {("bftkit.member", f"bftkit.{step}"): set(MEMBERS) for step in ("sync", "order", "execute")}
    assert all(f"`{name}`" in page.text for name in names.values() if name != "checkout")
