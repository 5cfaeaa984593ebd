"""Check after a benchmark that no command was lost or duplicated and that all replicas have the same state.

The check uses linearizable queries, whose results are confirmed by enough replicas and include every acknowledged
command.
"""

from collections.abc import Sequence
from typing import Any

import anyio
import msgspec

from bftkit.bench.load.workload import Stream, expected_root
from bftkit.client.client import Client
from bftkit.client.status.node_status import NodeStatus, SilentNode

POLL_S = 0.1
"""The polling interval while waiting for the replicas' states to converge, in seconds."""
CONCURRENT_QUERIES = 64


class Verdict(msgspec.Struct, frozen=True):
    """The result of the safety check after a run."""

    lost: int
    """The number of commands that were acknowledged but are not reflected in the state."""
    duplicated: int
    """The number of duplicate command executions."""
    equal_state: bool
    """Whether every member has the same height and the same state root."""
    unknown: int
    """The number of commands whose outcome is unknown because the generator received no reply."""
    agreeing: int
    """The number of members that share the most common height and state root."""


async def judge(client: Client, streams: Sequence[Stream], unknown: set[int], settle_s: float) -> Verdict:
    """Count lost and duplicated commands once the replicas have converged, or after `settle_s` seconds.

    `settle_s` is also the query timeout. `unknown` identifies the streams whose last envelope has an unknown outcome.
    """
    states = await settled_states(client, settle_s)
    agreeing = max((states.count(state) for state in states if state is not None), default=0)
    equal = agreeing == len(states)
    envelope = len(streams[0].commands) if streams else 0
    root = expected_root(streams).hex()
    # The root of the expected state proves that nothing is missing, without a query per stream.
    if equal and not unknown and states[0] is not None and states[0][1] == root:
        return Verdict(0, 0, equal, 0, agreeing)
    lost, duplicated = await _count(client, streams, unknown, settle_s)
    return Verdict(lost, duplicated, equal, len(unknown) * envelope, agreeing)


def joint_verdict(parts: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Combine the verdicts from several benchmark runs, preserving every violation.

    A value of None in the result means that the property could not be checked.
    """
    counts = [name for name in ("lost", "duplicated", "unknown", "agreeing", "wrong_answers") if name in parts[0]]
    sums = {name: None if parts[0][name] is None else sum(part[name] for part in parts) for name in counts}
    equal = {part["equal_state"] for part in parts}
    return sums | {"equal_state": next(each for each in (False, None, True) if each in equal)}


async def compare_states(client: Client, settle_s: float) -> bool | None:
    """Return whether all replicas have the same state, or None if that cannot be determined within `settle_s`.

    State roots are compared height by height, because a replica may be down and other clients may keep writing.
    """
    roots: dict[int, dict[str, str]] = {}
    with anyio.move_on_after(settle_s):
        while True:
            statuses = await client.admin.status(timeout=settle_s)
            answering = [status for status in statuses if isinstance(status, NodeStatus) and status.state_root]
            if any(status.different_states or (status.frozen and not status.frozen.forgot) for status in answering):
                return False
            for status in answering:
                roots.setdefault(status.applied, {})[status.id] = status.state_root
            if any(len(set(by_member.values())) > 1 for by_member in roots.values()):
                return False
            silent = sum(isinstance(status, SilentNode) for status in statuses)
            if any(len(by_member) >= len(statuses) - silent for by_member in roots.values()):
                return None if silent else True
            await anyio.sleep(POLL_S)
    return None


async def settled_states(client: Client, settle_s: float) -> list[tuple[int, str] | None]:
    """Return each member's height and state root, once all are equal or after `settle_s` seconds."""
    states: list[tuple[int, str] | None] = []
    with anyio.move_on_after(settle_s):
        while True:
            states = [_state(status) for status in await client.admin.status(timeout=settle_s)]
            if None not in states and len(set(states)) == 1:
                break
            await anyio.sleep(POLL_S)
    return states or [None] * len(client.admin.names)


def _state(status: NodeStatus | SilentNode) -> tuple[int, str] | None:
    return (status.applied, status.state_root) if isinstance(status, NodeStatus) else None


async def _count(client: Client, streams: Sequence[Stream], unknown: set[int], timeout: float) -> tuple[int, int]:
    """Return the numbers of lost and duplicated commands, by querying each stream's counts."""
    lost = duplicated = 0
    waiting = list(streams)

    async def work() -> None:
        nonlocal lost, duplicated
        while waiting:
            stream = waiting.pop()
            answer = await client.query(msgspec.msgpack.encode(stream.keys), timeout=timeout)
            most = stream.executed + (stream.number in unknown)  # the unknown envelope may have been executed
            for count in msgspec.msgpack.decode(answer, type=list[int]):
                lost += max(0, stream.executed - count)
                duplicated += max(0, count - most)

    async with anyio.create_task_group() as tasks:
        for _ in range(min(CONCURRENT_QUERIES, len(waiting))):
            tasks.start_soon(work)
    return lost, duplicated
