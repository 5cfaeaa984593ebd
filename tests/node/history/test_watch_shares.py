"""Expensive watches delay other watches, but stop neither them nor the application's thread. Time is virtual."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import anyio
import pytest
import trio
from trio.testing import MockClock

from bftkit.client.admin_messages import AdminResponse, AwaitChange
from bftkit.node.history import watches as watching
from bftkit.node.history.waiting import WAIT_S, Waiter
from bftkit.protocol.state.rows import Rows

HORIZON_S = 100


def contend(hostile: list[bytes], cost_s: float, honest: bytes) -> tuple[float, float]:
    """Return the longest wait of a cheap watch among expensive ones, and the time that the expensive ones used."""
    clock, costs, noticed_at = MockClock(autojump_threshold=0), [], [0.0]

    async def call(function: Any, *arguments: Any) -> Any:
        return function(*arguments)

    def run_query(executor: object, request: AwaitChange) -> None:
        if request.query:
            costs.append(cost_s)
            clock.jump(cost_s)

    async def follow(watches: watching.Watches) -> None:
        send, receive = trio.open_memory_channel[AdminResponse](1)
        while True:
            await anyio.sleep(1)
            watches.add(AwaitChange(b"", bytes(32)), Waiter(1, send.send_nowait, honest))
            if (await receive.receive()).refusal is None:
                noticed_at.append(anyio.current_time())

    async def scenario() -> None:
        executor = SimpleNamespace(rows=Rows(), height=0, runner=SimpleNamespace(pauses_queries=False))
        application: Any = SimpleNamespace(executor=executor, call=call)
        watches = watching.Watches(application)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(watches.run)
            tasks.start_soon(watches.waiting.run)
            tasks.start_soon(follow, watches)
            while anyio.current_time() < HORIZON_S:
                for holder in hostile * 3:
                    watches.add(AwaitChange(b"slow", bytes(32)), Waiter(1, lambda response: None, holder))
                await anyio.sleep(1)
            tasks.cancel_scope.cancel()

    with patch.multiple(watching, _sources_of=run_query, perf_counter=clock.current_time):
        trio.run(scenario, clock=clock)
    waits = [later - earlier for earlier, later in zip(noticed_at, [*noticed_at[1:], HORIZON_S], strict=True)]
    return max(waits), sum(costs)


@pytest.mark.parametrize(("authorities", "names", "cost_s"), [(1, 1, 5), (3, 2, 1), (3, 20, 0.1)])
def test_expensive_watches_leave_turns_to_other_authorities(authorities: int, names: int, cost_s: float):
    hostile = [b"evil%d/%d" % (authority, name) for authority in range(authorities) for name in range(names)]
    waited_s, used_s = contend(hostile, cost_s, b"good/shop")
    assert waited_s <= 1.1 + (authorities + 2) * (cost_s + watching.LONGEST_PAUSE_S)
    if cost_s <= 0.1:
        assert round(used_s, 6) <= HORIZON_S / 10 + cost_s


def test_a_holder_with_older_watches_does_not_starve_the_others_of_its_authority():
    waited_s, _ = contend([b"acme/evil"], 0.5, b"acme/shop")
    assert waited_s <= 10


def test_a_watch_whose_turn_does_not_come_in_time_tells_its_client_to_read():
    for _ in range(3):  # trio shuffles its tasks, so one run may give the watch a lucky place
        waited_s, _ = contend([b"acme/gateway"] * 10, 0.5, b"acme/gateway")
        assert waited_s <= 2 + WAIT_S
