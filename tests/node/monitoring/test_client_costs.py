"""A node names its most expensive clients in the metrics and the log, in bounded space."""

import logging
import threading
import time
from contextlib import suppress
from unittest.mock import patch

import anyio
import pytest

from bftkit import BftkitError, Client, Node, Replicated, command, encode_call, now, query, schedule
from bftkit.admin.clients import add_client
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.client.admin_messages import GetBlocks
from bftkit.node.frontend import client_listener
from bftkit.node.monitoring.client_costs import LOG_MS, NAMED_CLIENTS, NOTABLE, ClientCosts
from bftkit.node.monitoring.collector import page_of
from tests.node.state.clusters import until
from tests.ports import base_port

TIMEOUT_S = 120
RELEASED = threading.Event()


class Gate(Replicated):
    @command
    def hold(self) -> None:
        time.sleep(0.002)

    @command
    def hold_later(self) -> None:
        schedule(now(), Gate.hold_long)

    @command
    def hold_long(self) -> None:
        time.sleep(0.3)

    @query
    def peek(self) -> None:
        time.sleep(0.3)


def test_many_names_take_bounded_space():
    costs = ClientCosts()
    for period in range(3):
        for number in range(100):
            costs.current[b"evil/%d-%d" % (period, number)].requests += 1
        costs.end_period("n0", 0)
    assert len(costs.totals("requests")) == NAMED_CLIENTS + 1


def test_many_names_hide_neither_their_authority_nor_an_offender(caplog):
    costs = ClientCosts()
    caplog.set_level(logging.INFO, "bftkit.node")
    for period in range(3):
        for number in range(1_000):
            costs.current[b"evil/%d-%d" % (period, number)].requests += 10
        costs.current[b"acme/eve"].refusals += NOTABLE.refusals
        costs.current[b"good/shop"].requests += 1
        costs.end_period("n0", period * LOG_MS // 2)
    assert costs.totals("refusals")["acme/eve",] == 3 * NOTABLE.refusals
    assert costs.totals("requests")["evil/*",] > 29_000
    lines = [(each.levelname, each.client.partition("-")[0]) for each in caplog.records]
    assert sorted(lines) == [("INFO", "evil/0"), ("INFO", "evil/2"), ("WARNING", "acme/eve"), ("WARNING", "acme/eve")]
    assert "all clients of its authority: 0.00 s of work, 10,000 requests" in caplog.text


@pytest.mark.anyio
@pytest.mark.network
@pytest.mark.parametrize("work", ["command", "timer", "query", "ordered read", "forbidden requests", "invalid reads"])
async def test_the_offender_is_named(work, tmp_path, caplog):
    async def offend() -> None:
        match work:
            case "command":
                await eve.submit_many([encode_call(Gate.hold)] * 150, timeout=TIMEOUT_S)
            case "timer":
                await eve.within(TIMEOUT_S).call(Gate.hold_later)
            case "query":
                await eve.query(encode_call(Gate.peek), timeout=TIMEOUT_S)
            case "ordered read":
                await eve._runtime._reads.read(encode_call(Gate.peek), TIMEOUT_S)
            case "forbidden requests":
                while not RELEASED.is_set():
                    await eve.admin.ask_one("n0", GetBlocks(0), timeout=TIMEOUT_S)
            case _:
                with patch("bftkit.replication.member.requests.ALLOWED", set()):
                    while not RELEASED.is_set():
                        with suppress(BftkitError):
                            await eve.admin.barrier(timeout=TIMEOUT_S)

    def is_named() -> bool:
        measure = "refusals" if work.endswith("s") else "seconds"
        limit = 3 if measure == "refusals" else 0.3
        if getattr(costs.current[b"main/eve"], measure) >= limit:
            with patch.object(NOTABLE, measure, limit):
                costs.end_period("n0", 0)
            return True
        return False

    write_testnet(tmp_path, NewCluster(replicas=1, engine="raft", base_port=int(base_port())))
    add_client(tmp_path, "eve")
    caplog.set_level(logging.INFO, "bftkit.node")
    RELEASED.clear()
    with patch.object(client_listener, "PERIOD_MS", 10**9):
        async with (
            Node.open(tmp_path / "n0", Gate()) as node,
            Client.open(tmp_path, open_timeout_s=TIMEOUT_S),
            Client.open(tmp_path / "clients" / "eve", open_timeout_s=TIMEOUT_S) as eve,
            anyio.create_task_group() as tasks,
        ):
            costs = node.runtime.parts().client_costs
            tasks.start_soon(offend)
            try:
                await until(is_named)
            finally:
                RELEASED.set()
            page = page_of(node.runtime.metrics)().decode()
    assert "the most expensive client in the last 5 s was main/eve" in caplog.text
    assert any(line.startswith("bftkit_client_seconds_total") and "main/eve" in line for line in page.splitlines())
