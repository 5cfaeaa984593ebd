"""The metrics and the spans of a class's calls."""

import pytest
from opentelemetry.trace import StatusCode
from prometheus_client import CollectorRegistry

from bftkit import Rejected
from tests.apps.replicated.http.parts import PATIENCE_S, Market, code_of, result_of, running, site_at
from tests.chain.monitoring.test_measurements import recorder

pytestmark = [pytest.mark.anyio, pytest.mark.network]

TRACE, PARENT = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"


async def test_calls_and_responses_are_counted_with_bounded_labels_over_all_servers_of_a_node():
    async with running() as site:
        site.node.validator.export_metrics(registry := CollectorRegistry())  # before the second server exists

        def value(name, **labels):
            return registry.get_sample_value(name, {"chain_id": site.cluster.genesis.chain_id, **labels})

        async with site_at(site.node) as other:
            for each, amount in ((site, 1), (other, 2), (other, -1)):
                await each.call("deposit", name="a", amount=amount)
            assert value("bftkit_http_connections") >= 1
        await site.call("divide", by=0)
        await site.get("/calls/balance?name=a")
        for name in (b"\x91\xa1x", b"\x91\xa1y", b"\xc1"):
            with pytest.raises(Rejected):
                await site.node.query(name, timeout=PATIENCE_S)

        calls = {
            (each.labels["kind"], each.labels["method"], each.labels["outcome"]): each.value
            for family in registry.collect()
            if family.name == "bftkit_class_calls"
            for each in family.samples
        }
        assert calls == {
            ("command", "deposit", "ok"): 2,
            ("command", "deposit", "rejected"): 1,
            ("command", "divide", "failed"): 1,
            ("query", "balance", "ok"): 1,
            ("query", "", "rejected"): 3,
        }
        assert value("bftkit_class_call_seconds_count", kind="command") == 4
        assert value("bftkit_http_responses_total", code="ok") == 3


async def test_the_span_of_a_call_continues_the_callers_trace_and_links_to_its_block():
    provider, spans = recorder()

    def last(name):
        return [each for each in spans.get_finished_spans() if each.name == name][-1]

    async with running() as site:
        site.node.validator.export_traces(provider)
        headers = {"traceparent": f"00-{TRACE}-{PARENT}-01", "tracestate": "a=b"}
        assert result_of(await site.call("deposit", None, headers, name="secret", amount=1)) == 1
        call = last("command deposit")
        assert (call.context.trace_id, call.parent.span_id) == (int(TRACE, 16), int(PARENT, 16))
        assert (len(call.context.trace_state), "secret" in call.to_json()) == (0, False)
        [block] = [each for each in spans.get_finished_spans() if each.context == call.links[0].context]
        assert (block.name, block.attributes["bftkit.block.payload_bytes"] > 0) == ("block", True)
        assert block.attributes["bftkit.block.height"] == call.attributes["bftkit.block.height"]

        # The next request on the same connection has another trace, whatever its header says.
        for header in ({}, {"traceparent": "00-zz-" * 500}):
            assert code_of(await site.call("divide", None, header, by=0))
            failed = last("command divide")
            assert (failed.parent, failed.status.status_code) == (None, StatusCode.ERROR)

        with provider.get_tracer("test").start_as_current_span("the program") as own:
            await site.node.call(Market.balance, "a")
        assert last("query balance").parent == own.get_span_context()
