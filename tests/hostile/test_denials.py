"""A command never runs if its caller was told that it has no effect, whatever happens to its signed copies."""

from itertools import product

import anyio
import pytest

from bftkit import blocking
from bftkit.app.execution.requests import SignedCommands, decode_request
from bftkit.client.replies import ReplyHead, decode_reply
from bftkit.client.retry_policy import SessionPolicy
from bftkit.core.batch import make_batch
from bftkit.core.epoch import Limits
from bftkit.errors import ClientError, OutcomeUnknown
from tests.client.client_world import BAD, opened, outcome_of
from tests.client.test_client import make


def order(world, transmits):
    """Let a Byzantine member put envelopes that it has seen into one batch, without checking them."""
    requests = [(each.data, decode_request(each.data)) for each in transmits]
    counts = {data: request.count for data, request in requests if isinstance(request, SignedCommands)}
    world.log.append(make_batch(0, 0, list(counts), sum(counts.values())))


def test_no_replay_runs_a_rejected_command():
    seen = set()
    for seed in range(25):
        limits = Limits(session_reply_bytes=20 if seed % 2 else 10_000)
        world, places = opened(seed=seed, limits=limits, policy=SessionPolicy(run_commands=3)), {}
        for step in range(60):
            draw = world.random.random()
            if draw < 0.15:
                command = world.random.choice((BAD, b"good")) + b" %d" % step
                places[command] = world.session.submit_one(command)
            elif draw < 0.3:
                world.flush()
            elif draw < 0.35 and world.sent:
                order(world, world.random.choices(world.sent, k=2))
            else:
                world.scramble()
        world.heal()
        order(world, world.sent)
        world.settle()
        for command, place in places.items():
            outcome, offset = outcome_of(*place)
            seen.add(is_executed := isinstance(outcome.results[offset], bytes))
            assert world.diaries[1].entries.count(command) == is_executed, (seed, command)
    assert seen == {True, False}


async def interrupt(steps, command):
    """Close a client `steps` loop iterations after a call; return the errors of the call and of `resubmit`."""
    (client, _, world), errors = make(), []
    deliver = client._runtime.on_replies

    def lose_results(replica, payloads):
        deliver(replica, [each for each in payloads if not isinstance(decode_reply(each), ReplyHead)])

    client._runtime.on_replies = lose_results

    async def call():
        try:
            await client.submit(command)
        except ClientError as error:
            errors.append(error)

    async with anyio.create_task_group() as tasks, client:
        tasks.start_soon(call)
        for _ in range(steps):
            await anyio.lowlevel.checkpoint()
    if errors and isinstance(errors[0], OutcomeUnknown):
        with pytest.raises(ClientError) as raised:
            await client.resubmit(errors[0].command_id)
        errors.append(raised.value)
    return errors, world.diaries[0].entries


def test_no_moment_of_closing_denies_an_executed_command():
    for steps, command in product(range(8), (b"good", BAD)):
        errors, executed = anyio.run(interrupt, steps, command)
        assert not executed or all(isinstance(error, OutcomeUnknown) for error in errors), (steps, errors)


def test_a_closed_blocking_client_does_not_deny_a_command():
    with blocking.Client("this client", lambda: make()[0]) as client:
        receipt = client.submit(b"good", timeout=60)
    with pytest.raises(OutcomeUnknown):
        client.resubmit(receipt.command_id)
