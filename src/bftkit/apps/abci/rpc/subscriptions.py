"""The events of blocks and transactions. They are read from the disk, so a slow subscriber needs no buffer."""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import cache, partial

import anyio
import msgspec

from bftkit.apps.abci.client import Version
from bftkit.apps.abci.rpc import documents
from bftkit.apps.abci.rpc.arguments import RpcError
from bftkit.apps.abci.rpc.documents import Document
from bftkit.apps.abci.rpc.methods import Methods
from bftkit.apps.abci.rpc.query import Query
from bftkit.apps.abci.state import State
from bftkit.apps.abci.store import Execution

KINDS = ("NewBlock", "NewBlockHeader", "Tx")
"""The supported values of `tm.event`."""

PORTION_BYTES = 256 << 10
"""The size of the events that a subscriber takes at once, so that one that is behind rarely reads a block again."""

CACHED_HEIGHTS = 2
"""Number of blocks whose events all subscribers share."""


def parse_subscription(written: str) -> Query:
    """Parse a query, and refuse one for events that never happen here."""
    query = Query.parse(written)
    if any(key == "tm.event" and value not in KINDS for key, value in query.equal):
        raise RpcError(f"only the events {', '.join(KINDS)} are supported")
    return query


class _BlockEvents:
    """The events of one block, numbered, and indexed by their attributes."""

    def __init__(self, block: Document, after: State, execution: Execution, version: Version) -> None:
        own = (*execution.opening.events, *execution.closing.events)
        self._keys = [documents.flattened(own, {"tm.event": [kind]}) for kind in KINDS[:2]]
        values = [partial(_block_event, kind, block, after, execution, version) for kind in KINDS[:2]]
        for index, (data, result) in enumerate(zip(execution.transactions, execution.results, strict=True)):
            keys = {"tm.event": ["Tx"], "tx.hash": [documents.hash_of(data)], "tx.height": [str(after.height)]}
            self._keys.append(documents.flattened(result.events, keys))
            values.append(partial(_tx_event, after.height, index, execution, version))
        self._height = after.height
        self._encoded: Callable[[int], bytes] = cache(lambda number: msgspec.json.encode(values[number]()))
        self._numbers: dict[tuple[str, str], list[int]] = {}
        for number, keys in enumerate(self._keys):
            for key, listed in keys.items():
                for value in listed:
                    self._numbers.setdefault((key, value), []).append(number)

    def find(self, query: Query, first: int) -> list[tuple[int, Document]]:
        """Return the next matching events from a number on, each with its number."""
        if query.heights is not None and self._height not in query.heights:
            return []
        lists: list[Sequence[int]] = [self._numbers.get(condition, ()) for condition in query.equal]
        candidates, found, room = (
            min([*lists, range(len(self._keys))], key=len),
            list[tuple[int, Document]](),
            PORTION_BYTES,
        )
        for place in range(bisect_left(candidates, first), len(candidates)):
            if query.matches(keys := self._keys[number := candidates[place]]):
                if (room := room - len(value := self._encoded(number))) < 0 and found:
                    break
                data = {"type": f"tendermint/event/{keys['tm.event'][0]}", "value": msgspec.Raw(value)}
                found.append((number, {"data": data, "events": keys}))
        return found


class Events:
    """Finds events for all subscribers, one at a time."""

    def __init__(self, methods: Methods) -> None:
        self._methods = methods
        self._cache: dict[int, _BlockEvents] = {}

    async def find(self, query: Query, height: int, first: int) -> list[tuple[int, Document]]:
        """Return a committed block's next matching events from a number on, each with its number."""
        if height not in self._cache:
            methods = self._methods
            parts = await methods.block(height), await methods.state_after(height), await methods.execution_at(height)
            kept = list(self._cache.items())[1 - CACHED_HEIGHTS :]
            events = await anyio.to_thread.run_sync(_BlockEvents, *parts, methods.version)
            self._cache = dict([*kept, (height, events)])
        return await anyio.to_thread.run_sync(self._cache[height].find, query, first)


def _tx_event(height: int, index: int, execution: Execution, version: Version) -> Document:
    result = documents.tx_result(execution.results[index], version)
    return {"TxResult": {"height": str(height), "index": index, "tx": execution.transactions[index], "result": result}}


def _block_event(kind: str, block: Document, after: State, execution: Execution, version: Version) -> Document:
    value = dict(block) if kind == "NewBlock" else {"header": block["block"]["header"]}
    closing = documents.updates(execution.closing, version)
    closing["events"] = documents.events(execution.closing.events, version)
    if version == "0.34":
        value.pop("block_id", None)
        value |= {} if kind == "NewBlock" else {"num_txs": str(len(execution.transactions))}
        opening = {"events": documents.events(execution.opening.events, version)}
        return value | {"result_begin_block": opening, "result_end_block": closing}
    if kind == "NewBlock":
        results = documents.tx_results(execution.results, version)
        value["result_finalize_block"] = closing | {"tx_results": results, "app_hash": after.app_hash}
    return value
