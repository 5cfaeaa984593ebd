"""Measure one caller's latency while another token floods the same node: `python -m benchmarks.flood`.

Each connection of the flood sends a request as soon as it has an answer, and ignores `Retry-After`. Every second
request is malformed. By default, there are more connections than a token may have requests. Prints JSON with the
caller's latency before and during the flood, the flood's answers by status, and the node's highest memory use.
"""

import asyncio  # noqa: TID251 - aiohttp runs only on asyncio
import json
import os
from collections import Counter
from itertools import cycle
from typing import Any

import aiohttp
import msgspec
import psutil

from benchmarks.networks import VALUE, network, puts
from benchmarks.options import parser_for
from bftkit.bench.results import Run
from bftkit.cli.applications.clients import api_of, token_file_of
from bftkit.ops import Home

BODIES = json.dumps({"key": "flood", "value": VALUE}), '{"key": ['


async def flood(session: aiohttp.ClientSession, answers: Counter[str]) -> None:
    for body in cycle(BODIES):
        try:
            async with session.post("/calls/put", data=body) as response:
                await response.read()
                answers[str(response.status)] += 1
        except aiohttp.ClientError:
            answers["disconnected"] += 1


async def phase(home: Home, token: str, connections: int, seconds: int) -> dict[str, Any]:
    """Measure the caller beside a number of flooding connections."""
    answers, memory, node = Counter[str](), 0, psutil.Process(home.pid())
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    url, connector = f"http://{api_of(home).listen}", aiohttp.TCPConnector(limit=0)
    async with aiohttp.ClientSession(url, connector=connector, headers=headers) as session:
        floods = [asyncio.create_task(flood(session, answers)) for _ in range(connections)]
        caller = asyncio.create_task(asyncio.to_thread(puts, home.path, seconds, callers=1))
        while not caller.done():
            memory = max(memory, node.memory_info().rss)
            await asyncio.wait([caller], timeout=0.1)
        for each in floods:
            each.cancel()
        await asyncio.gather(*floods, return_exceptions=True)
    run: Run = caller.result()
    return {
        "calls_per_s": run.throughput_tx_s,
        "latency_ms": msgspec.to_builtins(run.latency_ms),
        "warnings": run.warnings,
        "memory_mib": memory >> 20,
        "answers": answers,
    }


def main() -> None:
    parser = parser_for(__doc__, seconds=20)
    parser.add_argument("--engine", default="pbft")
    parser.add_argument("--connections", type=int, default=300)
    options, load = parser.parse_args(), os.getloadavg()[0]
    with network(engine=options.engine) as chain:
        tokens, account = token_file_of(home := chain.homes[0])
        token = tokens.add(account, "flood")
        quiet, flooded = (asyncio.run(phase(home, token, each, options.seconds)) for each in (0, options.connections))
    print(json.dumps({**vars(options), "load_before": round(load, 1), "quiet": quiet, "flooded": flooded}))


if __name__ == "__main__":
    main()
