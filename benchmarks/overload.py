"""Offer each interface three times its capacity: `python -m benchmarks.overload`.

Each interface gets a new chain of four real validators, whose blocks take a few calls and follow each other after a
pause. So the chain's rules limit the capacity, and neither the nodes' CPU time nor the callers' does. A closed loop
measures that capacity. Then calls arrive at one node at a fixed rate, whatever it answers, and none is repeated.
"""

import asyncio  # noqa: TID251 - aiohttp runs only on asyncio
import json
import shlex
import sys
import time
from base64 import b64encode
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from itertools import count
from statistics import median
from tempfile import NamedTemporaryFile
from typing import Any, Literal, NamedTuple

import aiohttp

from benchmarks.networks import DICT, ROOT, VALUE, new_chain
from benchmarks.options import series_parser
from benchmarks.publishing import origin, report
from benchmarks.tables import markdown, rounded
from bftkit import NotAccepted, OutcomeUnknown
from bftkit.apps.abci.home import AbciHome
from bftkit.apps.replicated.batteries import Dict
from bftkit.cli.applications.abci import AbciKind
from bftkit.cli.applications.clients import api_of, operator_token
from bftkit.cli.applications.replicated import ClassKind, node_of

VALIDATORS = 4
TIMEOUT_S = 10
"""How long each interface lets a call wait by default. Results count only after that time, once the queue is full."""

RESERVED_BYTES = 731 + 111 * VALIDATORS
"""The part of CometBFT's `block.max_bytes` that is not for the transactions."""

Outcome = Literal["result", "refused", "unknown"]
Call = Callable[[int], Awaitable[Outcome]]
"""Makes the call with a number."""


class Blocks(NamedTuple):
    """What limits the capacity."""

    calls: int
    interval_ms: int


class Answer(NamedTuple):
    outcome: Outcome
    began: float
    ended: float


def class_chain(blocks: Blocks) -> Any:
    application = {"class": DICT, "limits": {"max_calls_per_block": blocks.calls}}
    return new_chain(ClassKind(), application, validators=VALIDATORS, block_interval_ms=blocks.interval_ms)


def session_for(address: str, **headers: str) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(f"http://{address}", connector=aiohttp.TCPConnector(limit=0), headers=headers)


@asynccontextmanager
async def embedded(blocks: Blocks) -> AsyncIterator[Call]:
    """Run one of the validators in this process, as a program with a `Node` does."""

    async def call(_: int) -> Outcome:
        try:
            await node.call(Dict.put, "key", VALUE)
        except NotAccepted:
            return "refused"
        except OutcomeUnknown:
            return "unknown"
        return "result"

    with class_chain(blocks) as chain:
        chain.start(*chain.homes[1:])
        async with node_of(chain.homes[0]) as node:
            yield call


@asynccontextmanager
async def http(blocks: Blocks) -> AsyncIterator[Call]:
    async def call(_: int) -> Outcome:
        async with session.post("/calls/put", json={"key": "key", "value": VALUE}) as response:
            code = json.loads(await response.read()).get("code")
        return "result" if response.ok else "refused" if code in ("busy", "not_accepted") else "unknown"

    with class_chain(blocks) as chain:
        chain.start()
        home = chain.homes[0]
        async with session_for(api_of(home).listen, Authorization=f"Bearer {operator_token(home)}") as session:
            yield call


@asynccontextmanager
async def rpc(blocks: Blocks) -> AsyncIterator[Call]:
    def transaction(number: int) -> bytes:
        return b"key=%0124d" % number

    async def call(number: int) -> Outcome:
        request = {"id": 1, "method": "broadcast_tx_commit", "params": [b64encode(transaction(number)).decode()]}
        async with session.post("/", json=request) as response:
            reply = await response.json()
        if "result" in reply:
            return "result"
        is_refused = response.status == 503 or reply["error"]["data"].startswith("mempool is full")
        return "refused" if is_refused else "unknown"

    max_bytes = RESERVED_BYTES + blocks.calls * (len(transaction(0)) + 3)  # each has a tag and a length
    document = {
        "chain_id": "overload",
        "genesis_time": "2026-01-01T00:00:00Z",
        "consensus_params": {"block": {"max_bytes": str(max_bytes), "max_gas": "-1"}},
        "bftkit": {"block_interval_ms": blocks.interval_ms},
    }
    command = shlex.join([sys.executable, str(ROOT / "examples/abci_app.py"), "{port}", "app", "--no-jail"])
    with NamedTemporaryFile("w", encoding="utf-8") as file:
        print(json.dumps(document), file=file, flush=True)
        with new_chain(AbciKind(), {"genesis_json": file.name, "command": command}, validators=VALIDATORS) as chain:
            chain.start()
            async with session_for(AbciHome(chain.homes[0].path).settings().rpc) as session:
                yield call


Interface = Callable[[Blocks], AbstractAsyncContextManager[Call]]
INTERFACES: dict[str, tuple[str, Interface]] = {
    "node": ("an embedded `Node`", embedded),
    "http": ("HTTP", http),
    "rpc": ("`broadcast_tx_commit`", rpc),
}


class Callers:
    """The load on one interface."""

    def __init__(self, call: Call) -> None:
        self._call, self._numbers = call, count()
        self.answers: list[Answer] = []

    async def _one(self) -> None:
        began = time.monotonic()
        try:
            outcome = await self._call(next(self._numbers))
        except aiohttp.ClientError:  # a lost connection does not say whether the call was accepted
            outcome = "unknown"
        self.answers.append(Answer(outcome, began, time.monotonic()))

    async def capacity(self, blocks: Blocks) -> float:
        """Return the results a second of a closed loop that fills 16 blocks, without the first and last two."""

        async def repeat() -> None:
            for _ in range(5):
                await self._one()

        await self._one()
        self.answers.clear()
        await asyncio.gather(*(repeat() for _ in range(4 * blocks.calls)))
        ends = [each.ended for each in self.answers if each.outcome == "result"][2 * blocks.calls : -blocks.calls]
        self.answers.clear()
        return (len(ends) - blocks.calls) / (ends[-blocks.calls] - ends[0])

    async def offer(self, rate: float, seconds: float) -> None:
        """Begin calls at a fixed rate, and then abandon those that are open."""
        began, calls = time.monotonic(), []
        async with asyncio.TaskGroup() as tasks:
            for number in range(round(rate * seconds)):
                await asyncio.sleep(began + number / rate - time.monotonic())
                calls.append(tasks.create_task(self._one()))
            for each in calls:
                each.cancel()


async def measure(interface: Interface, blocks: Blocks, load: float, seconds: int) -> list[float]:
    """Return the figures of a row."""
    async with interface(blocks) as call:
        callers = Callers(call)
        capacity = await callers.capacity(blocks)
        counted_from = time.monotonic() + TIMEOUT_S
        await callers.offer(load * capacity, TIMEOUT_S + seconds)
    counted = [each for each in callers.answers if 0 <= each.ended - counted_from < seconds]
    results, refusals = (
        [each.ended - each.began for each in counted if each.outcome == outcome] for outcome in ("result", "refused")
    )
    rate, unknown = len(results) / seconds, sum(each.outcome == "unknown" for each in callers.answers)
    return [capacity, rate, 100 * rate / capacity, median(results or [0]), 1_000 * median(refusals or [0]), unknown]


def main() -> None:
    parser = series_parser(__doc__, seconds=15)
    parser.set_defaults(repeat=1)
    parser.add_argument("--interfaces", nargs="+", choices=INTERFACES, default=list(INTERFACES))
    parser.add_argument("--load", type=float, default=3, help="the offered rate, as a multiple of the capacity")
    parser.add_argument("--block-calls", type=int, default=10)
    parser.add_argument("--block-interval-ms", type=int, default=200)
    options = parser.parse_args()
    blocks = Blocks(options.block_calls, options.block_interval_ms)
    titles, interfaces = zip(*(INTERFACES[name] for name in options.interfaces), strict=True)
    rounds = [
        [asyncio.run(measure(each, blocks, options.load, options.seconds)) for each in interfaces]
        for _ in range(options.repeat)
    ]
    rows = [
        [title, *(rounded(median(figure)) for figure in zip(*runs, strict=True))]
        for title, *runs in zip(titles, *rounds, strict=True)
    ]
    head = [f"{options.load:g} times the capacity", "capacity a second", "results a second", "% of the capacity"]
    head += ["median s for a result", "median ms for a refusal", "unknown outcomes"]
    report("overload", markdown(head, rows), origin(options.repeat), publish=options.publish)


if __name__ == "__main__":
    main()
