"""The events of blocks and transactions. They are read from the disk, so a slow subscriber needs no buffer."""

import time
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial

import anyio
import msgspec

from bftkit.apps.abci.client import Version
from bftkit.apps.abci.messages import Message
from bftkit.apps.abci.rpc import documents
from bftkit.apps.abci.rpc.arguments import RpcError
from bftkit.apps.abci.rpc.documents import Document
from bftkit.apps.abci.rpc.methods import Methods
from bftkit.apps.abci.rpc.query import Query
from bftkit.apps.abci.state import State
from bftkit.apps.abci.store import Execution

ROUND_EVENTS = (
    *("NewRound", "NewRoundStep", "CompleteProposal", "ValidBlock", "Vote", "Polka", "Lock", "Relock", "Unlock"),
    *("TimeoutPropose", "TimeoutWait"),
)
"""The values of `tm.event` that belong to CometBFT's own consensus protocol."""

PORTION_BYTES = 256 << 10
"""The size of the events that a subscriber takes at once, so that one that is behind rarely reads a block again."""

MATCHING_S = 1.0
"""The CPU time after which the search for a subscriber's next event ends the subscription."""

CACHED_HEIGHTS = 2
"""Number of blocks whose events all subscribers share."""


def check_events(query: Query) -> None:
    """Raise RpcError if a query asks for events that never happen here."""
    if any(key == "tm.event" and value in ROUND_EVENTS for key, value in query.equal):
        raise RpcError("this chain has no events of CometBFT's rounds and votes; subscribe to NewBlock")


class _BlockEvents:
    """The events of one block, numbered, and indexed by their attributes."""

    def __init__(self, block: Document, after: State, execution: Execution, version: Version) -> None:
        own, height = (*execution.opening.events, *execution.closing.events), str(after.height)
        self._version: Version = version
        self._keys: list[dict[str, list[str]]] = []
        values: list[Callable[[], Document]] = []

        def add(kind: str, events: Iterable[Message], value: Callable[[], Document], **keys: list[str]) -> None:
            self._keys.append(documents.flattened(events, {"tm.event": [kind], **keys}))
            values.append(value)

        for kind in ("NewBlock", "NewBlockHeader", "NewBlockEvents")[: 3 if version == "0.38" else 2]:
            events = () if (kind, version) == ("NewBlockHeader", "0.38") else own
            add(kind, events, partial(_block_event, kind, block, after, execution, version))
        for evidence in block["block"]["evidence"]["evidence"]:
            add("NewEvidence", (), partial(dict, height=height, evidence=evidence))
        for index, (data, result) in enumerate(zip(execution.transactions, execution.results, strict=True)):
            keys = {"tx.hash": [documents.hash_of(data)], "tx.height": [height]}
            add("Tx", result.events, partial(_tx_event, after.height, index, execution, version), **keys)
        if updates := [each for each in execution.closing.validator_updates if each.pub_key.ed25519]:
            add("ValidatorSetUpdates", (), partial(_validators_event, updates))
        self._encoded: Callable[[int], bytes] = cache(lambda number: msgspec.json.encode(values[number]()))
        self._numbers: dict[tuple[str, str], list[int]] = {}
        for number, keys in enumerate(self._keys):
            for key, listed in keys.items():
                for value in listed:
                    self._numbers.setdefault((key, value), []).append(number)

    def find(self, query: Query, first: int) -> list[tuple[int, Document]]:
        """Return the next matching events from a number on, each with its number."""
        lists: list[Sequence[int]] = [self._numbers.get(condition, ()) for condition in query.equal]
        candidates = min([*lists, range(len(self._keys))], key=len)
        found, room = list[tuple[int, Document]](), PORTION_BYTES
        deadline = time.thread_time() + MATCHING_S
        for place in range(bisect_left(candidates, first), len(candidates)):
            if time.thread_time() > deadline:
                if found:
                    break
                raise RpcError("the query takes too long; add a condition such as key='value'")
            if query.matches(keys := self._keys[number := candidates[place]], self._version):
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


def _without_defaults(response: Document) -> Document:
    """Leave out the fields that are zero or empty, as CometBFT does in events, but not in the results of methods."""
    return {
        name: value
        for name, value in response.items()
        if name == "validator_updates" or (value != "0" if name.startswith("gas_") else value)
    }


def _tx_event(height: int, index: int, execution: Execution, version: Version) -> Document:
    result = _without_defaults(documents.tx_result(execution.results[index], version))
    place = _without_defaults({"height": str(height), "index": index, "tx": execution.transactions[index]})
    return {"TxResult": place | {"result": result}}


def _validators_event(updates: Iterable[Message]) -> Document:
    listed = [documents.validator_info(each.pub_key.ed25519, each.power) for each in updates]
    return {"validator_updates": [each | {"proposer_priority": "0"} for each in listed]}


def _block_event(kind: str, block: Document, after: State, execution: Execution, version: Version) -> Document:
    value = dict(block) if kind == "NewBlock" else {"header": block["block"]["header"]}
    closing = documents.updates(execution.closing, version)
    closing["events"] = documents.events(execution.closing.events, version)
    if kind == "NewBlockEvents":
        count = str(len(execution.transactions))
        return {"height": str(after.height), "events": closing["events"] or None, "num_txs": count}
    if version == "0.34":
        value.pop("block_id", None)
        value |= {} if kind == "NewBlock" else {"num_txs": str(len(execution.transactions))}
        opening = {"events": documents.events(execution.opening.events, version)}
        return value | {
            "result_begin_block": _without_defaults(opening),
            "result_end_block": _without_defaults(closing),
        }
    if kind == "NewBlock":
        results = documents.tx_results(execution.results, version)
        value["result_finalize_block"] = _without_defaults(
            closing | {"tx_results": results, "app_hash": after.app_hash}
        )
    return value
