"""The CPU time of four ABCI nodes for each `broadcast_tx_commit`: `python -m benchmarks.abci CALLERS SECONDS`.

Each caller has its own connection, and waits for its result before it calls again. Blocks follow each other at once,
unless a third argument gives their interval in milliseconds. The applications only count, and are not measured.
"""

import asyncio
import json
import statistics
import subprocess
import sys
import tempfile
import time
from base64 import b64encode
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count
from typing import Any

import psutil

from bftkit.apps.abci import Request, Response
from bftkit.apps.abci.client import frame, take_frame
from bftkit.apps.abci.home import AbciHome, host_and_port
from bftkit.cli.applications.abci import AbciKind
from bftkit.ops import create_testnet
from tests.ports import choose_ports


async def serve(counted: list[int], reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    buffer = bytearray()
    with suppress(ConnectionError, asyncio.CancelledError):
        while data := await reader.read(1 << 16):
            buffer += data
            responses = []
            while (message := take_frame(buffer, "0.38")) is not None:
                request = Request.FromString(message)
                fields = {"prepare_proposal": {"txs": request.prepare_proposal.txs}, "process_proposal": {"status": 1}}
                if (method := request.WhichOneof("value")) == "finalize_block":
                    counted[0] += (size := len(request.finalize_block.txs))
                    fields[method] = {"tx_results": [{}] * size, "app_hash": counted[0].to_bytes(8)}
                responses.append(frame(Response(**{method: fields.get(method, {})}), "0.38"))
            writer.write(b"".join(responses))


async def call(home: AbciHome, numbers: count, times: list[float]) -> None:
    while True:
        with suppress(OSError):
            reader, writer = await asyncio.open_connection(*host_and_port(home.settings().rpc))
            break
        await asyncio.sleep(0.2)
    while True:
        start, transaction = time.monotonic(), b64encode(b"%128d" % next(numbers)).decode()
        body = json.dumps({"id": 1, "method": "broadcast_tx_commit", "params": {"tx": transaction}}).encode()
        writer.write(b"POST / HTTP/1.1\r\nhost: node\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))
        head = await reader.readuntil(b"\r\n\r\n")
        reply = json.loads(await reader.readexactly(int(head.partition(b"content-length:")[2].split()[0])))
        assert int(reply["result"]["height"]) > 0, reply
        times.append(time.monotonic() - start)


async def measure(homes: list[AbciHome], nodes: list[psutil.Process], callers: int, seconds: float) -> None:
    for home in homes:
        await asyncio.start_server(partial(serve, [0]), *home.settings().application_address())
    times, numbers = list[float](), count()
    tasks = [asyncio.create_task(call(homes[index % 4], numbers, times)) for index in range(callers)]
    while len(times) < 3 * callers:
        await asyncio.sleep(0.5)
    times.clear()
    before = sum(sum(node.cpu_times()[:2]) for node in nodes)
    failed, _ = await asyncio.wait(tasks, timeout=seconds, return_when=asyncio.FIRST_EXCEPTION)
    used = sum(sum(node.cpu_times()[:2]) for node in nodes) - before
    for task in failed:
        task.result()
    figures = {
        "per_s": len(times) / seconds,
        "median_ms": statistics.median(times) * 1e3,
        "cpu_ms": used * 1e3 / len(times),
    }
    print(json.dumps({name: round(value, 3) for name, value in figures.items()}))


def main(callers: str, seconds: str, interval_ms: str = "0") -> None:
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        pace: dict[str, Any] = {"block_interval_ms": int(interval_ms), "empty_block_interval_ms": None}
        created = create_testnet(directory, AbciKind(), {}, first_port=choose_ports(16).start, **pace)
        homes, nodes = [AbciHome(home.path) for home in created], []
        for home in homes:
            command = [sys.executable, "-m", "bftkit", "node", "run", home.path]
            nodes.append(stack.enter_context(psutil.Popen(command, stderr=subprocess.DEVNULL)))
            stack.callback(nodes[-1].kill)
        asyncio.run(measure(homes, nodes, int(callers), float(seconds)))


if __name__ == "__main__":
    main(*sys.argv[1:])
