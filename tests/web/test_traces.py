"""The W3C context of a request reaches the members."""

import httpx
import pytest
from opentelemetry import trace

from bftkit import Client
from bftkit.web import app
from tests.node.monitoring.test_traces import Recorded
from tests.web.market import Market, bearer, running, token_of_eve

pytestmark = [pytest.mark.anyio, pytest.mark.network]


def parent(trace_id: int, flags: str = "01") -> dict[str, str]:
    return {"traceparent": f"00-{trace_id:032x}-{9:016x}-{flags}", "tracestate": "rojo=1"}


async def test_a_call_continues_the_trace_of_its_request_or_of_the_program_around(tmp_path, monkeypatch):
    directory, sdk = tmp_path / "net", Recorded()
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: sdk.provider)
    async with running(directory, Market, "raft", 1), Client.open(directory, sessions=0) as client:
        gateway, headers = app(client), bearer(token_of_eve(directory))
        transport = httpx.ASGITransport(gateway)
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost/api/v1", headers=headers) as http:
            for sent in (parent(6, "00"), parent(7), {"traceparent": "nonsense"}):
                (await http.post("/commands/who", headers=sent)).raise_for_status()
            with sdk.tracer.start_as_current_span("around") as around:
                for sent in (parent(8), parent(around.get_span_context().trace_id)):
                    (await http.get("/queries/page", headers=sent)).raise_for_status()
        await sdk.wait_for_members(2)
        await gateway.close()
    continued, new = sdk.named("bftkit.submit")
    (member,) = sdk.below(continued)
    assert (continued.parent.span_id, member.context.trace_id, member.context.trace_state["rojo"]) == (9, 7, "1")
    assert new.parent is None
    assert [span.parent.span_id for span in sdk.named("bftkit.query")] == [9, around.get_span_context().span_id]
