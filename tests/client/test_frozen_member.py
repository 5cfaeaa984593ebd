"""A client leaves a frozen member as quickly after an outage as before it. Time is virtual."""

import anyio
import pytest

from bftkit.client.retry_policy import SessionPolicy
from tests.client.client_world import opened
from tests.long_links import Bank, LongLinks, on_long_links

POLICY = SessionPolicy(run_commands=1)


def wait_through(world, seconds: int, calls: int = 1) -> None:
    """Begin one call per second, and deliver nothing until `seconds` have passed."""
    for second in range(seconds):
        if second < calls:
            world.session.submit_one(b"x")
            world.flush()
        world.tick(1_000)
    world.settle()
    assert not world.session.pending


def call_ms(world) -> int:
    began, (run, _) = world.now, world.session.submit_one(b"x")
    world.flush()
    world.settle()
    while run.outcome is None:
        world.tick(100)
        world.settle()
    return world.now - began


@pytest.mark.parametrize("calls", [1, 40])
@pytest.mark.parametrize("seconds", [1, 4, 12, 40])
def test_a_frozen_contact_costs_one_shortest_timeout_after_any_outage(seconds, calls):
    world = opened(policy=POLICY)
    wait_through(world, seconds, calls)
    world.silent = {world.session.replicas.first(lambda _: True)}
    assert [call_ms(world) for _ in range(3)] == [POLICY.retry_after_ms, 0, 0]


def test_an_idle_session_forgets_that_the_cluster_was_slow():
    world = opened(policy=POLICY)
    for _ in range(3):
        wait_through(world, 6)
    world.tick(POLICY.confirm_after_ms)
    call_ms(world)
    world.silent = {world.session.replicas.first(lambda _: True)}
    assert call_ms(world) == POLICY.retry_after_ms


@pytest.mark.full
@pytest.mark.parametrize("kind", ["command", "read", "proof"])
def test_a_real_client_leaves_a_frozen_member_after_an_outage(kind):
    async def scenario(net: LongLinks) -> None:
        async def call() -> float:
            began = anyio.current_time()
            if kind == "proof":
                await client.prove(Bank.accounts, "eve", timeout=60)
            else:
                await client.within(60).call(Bank.deposit if kind == "command" else Bank.balance, "eve")
            return anyio.current_time() - began

        async with net.client(contact=3) as client:
            await net.in_sequence(client, Bank.deposit, 3)
            async with anyio.create_task_group() as tasks:
                with net.frozen_for_clients(0, 1, 2, 3):
                    tasks.start_soon(call)
                    await anyio.sleep(12)
            await anyio.sleep(5)
            with net.frozen_for_clients(client._runtime._sessions.next_session(0, 0).replicas.first(lambda _: True)):
                assert await call() < 3

    on_long_links("pbft", scenario, delay_s=0.005)
