"""The metrics page, fetched as a monitoring system would."""

import re
import resource
import socket

import anyio
import pytest

from bftkit.admin.testnet import NewCluster, choose_ports, write_testnet
from bftkit.errors import ConfigurationError
from bftkit.network.credentials import CERTIFICATE_DAYS
from bftkit.node.driver import DriverCounters
from bftkit.node.from_files import node_parts
from bftkit.node.monitoring.http import MetricsServer
from bftkit.node.node import Node
from docs.generators import tables
from tests.machines import KeyValue, put

pytestmark = pytest.mark.anyio


async def _fetch(port: int, request: bytes) -> bytes:
    async with await anyio.connect_tcp("127.0.0.1", port) as stream:
        await stream.send(request)
        answer = b""
        with anyio.fail_after(60):
            try:
                while True:
                    answer += await stream.receive()
            except (anyio.EndOfStream, anyio.BrokenResourceError):
                return answer


@pytest.mark.parametrize(
    ("request_line", "status"),
    [
        (b"GET /metrics HTTP/1.1", b"200 OK"),
        (b"GET /metrics?x=1 HTTP/1.0", b"200 OK"),
        (b"GET / HTTP/1.1", b"404 Not Found"),
        (b"POST /metrics HTTP/1.1", b"405 Method Not Allowed"),
        (b"\x00\xff", b"400 Bad Request"),
    ],
)
async def test_only_the_metrics_page_is_served(request_line: bytes, status: bytes) -> None:
    (port,) = choose_ports(0, 1)
    async with anyio.create_task_group() as tasks:
        await tasks.start(MetricsServer(f"127.0.0.1:{port}", lambda: "numbers 1\n").run)
        answer = await _fetch(port, request_line + b"\r\n\r\n")
        assert answer.startswith(b"HTTP/1.1 " + status)
        assert (b"numbers 1" in answer) == (status == b"200 OK")
        tasks.cancel_scope.cancel()


async def test_the_error_names_an_address_in_use() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        async with anyio.create_task_group() as tasks:
            with pytest.raises(ConfigurationError, match=f"cannot listen at {address}: .*in use"):
                await tasks.start(MetricsServer(address, lambda: "").run)


async def test_the_page_survives_a_lack_of_file_descriptors() -> None:
    (port,) = choose_ports(0, 1)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    async with anyio.create_task_group() as tasks:
        await tasks.start(MetricsServer(f"127.0.0.1:{port}", lambda: "numbers 1\n").run)
        with socket.socket() as waiting:
            waiting.setblocking(False)
            resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))
            try:
                waiting.connect_ex(("127.0.0.1", port))
                await anyio.sleep(0.05)
            finally:
                resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
            assert b"numbers 1" in await _fetch(port, b"GET /metrics HTTP/1.1\r\n\r\n")
        tasks.cancel_scope.cancel()


async def test_the_page_has_the_nodes_counters(tmp_path) -> None:
    write_testnet(tmp_path / "net", NewCluster(base_port=0))
    (port,) = choose_ports(0, 1)
    nodes = [node_parts(str(tmp_path / "net" / f"n{index}" / "bftkit.toml")) for index in range(4)]
    nodes[0].metrics_address = f"127.0.0.1:{port}"
    async with anyio.create_task_group() as tasks:

        async def run(index: int) -> None:
            async with Node(nodes[index], KeyValue()):
                await anyio.sleep_forever()

        for index in (1, 2, 3):
            tasks.start_soon(run, index)
        async with Node(nodes[0], KeyValue()) as node:
            await node.submit(put(b"k", b"v"), timeout=20)
            page = (await _fetch(port, b"GET /metrics HTTP/1.1\r\n\r\n")).decode()
        tasks.cancel_scope.cancel()
    # A busy machine may be late with an answer, and then the session is opened once more.
    values = dict(re.findall(r'^(\w+)\{engine="pbft",group="0"\} (\d+)$', page, re.MULTILINE))
    for name in ("consensus_committed_blocks_total", "consensus_head_finality_delay_ms_count", "bftkit_commands_total"):
        assert int(values[name]) >= 2, name
    assert {f"bftkit_{name}_total" for name in DriverCounters.__struct_fields__} < set(values)
    assert "consensus_current_round" in values
    documented = re.findall(r"^\| `(\w+)` \| (\w+) ", tables.metrics(), re.MULTILINE)
    assert set(documented) == set(re.findall(r"^# TYPE (\w+) (\w+)$", page, re.MULTILINE))
    assert int(values["bftkit_certificate_days_left"]) == CERTIFICATE_DAYS - 1
    work = dict(re.findall(r'^bftkit_stage_worked_us_total\{.*stage="(\w+)"\} (\d+)$', page, re.MULTILINE))
    assert set(work) == {"member", "storage", "application"}
    assert all(int(microseconds) > 0 for microseconds in work.values())
