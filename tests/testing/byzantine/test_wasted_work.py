"""Byzantine members that waste the CPU time of others: clients are served all the same."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import msgspec
import pytest

from bftkit.app.execution.executor import Executor
from bftkit.app.execution.requests import OpenSession, SignedCommands, decode_batch
from bftkit.core.batch import make_batch
from bftkit.core.ids import canonical
from bftkit.plugins import load_engine
from bftkit.replication.replica.batching import dissemination
from bftkit.testing.byzantine import unsolicited
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.world import World
from tests.replication.replica.parts import CLIENT

BUSY = Profile(clients=3, envelopes=10, think_ms=1)


def served_after_ms(engine: str, behaviour: str) -> int:
    """Return when all clients have their answers, in virtual time."""
    world = World(1, BUSY, engine=load_engine(engine), byzantine={2: behaviour})
    world.start()
    assert world.events.run(20_000_000, lambda: all(client.done for client in world.clients))
    return world.events.now_us // 1_000


@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
def test_wrongly_signed_batches_do_not_delay_clients(engine):
    with patch.object(unsolicited, "FLOOD_OF_BODIES", 60):
        assert served_after_ms(engine, "flooding wrong signatures") < 200


def serve_clients(world):
    world.start()
    assert world.events.run(60_000_000, lambda: all(client.done for client in world.clients))


@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
@pytest.mark.parametrize("behaviour", ["flooding certificates", "withholding states"])
def test_other_waste_does_not_delay_clients(engine, behaviour):
    assert served_after_ms(engine, behaviour) < 200


@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
@pytest.mark.quick("pbft")
def test_clients_whose_requests_a_member_puts_into_invalid_batches_are_served_by_others(monkeypatch, engine):
    forged, spoiled = canonical(OpenSession(CLIENT.public_key, bytes(16), bytes(64))), list[bytes]()

    def spoil(epoch, origin, requests, count, **more):
        body = make_batch(epoch, origin, requests, count, **more)
        if origin != 2 or not any(isinstance(request, SignedCommands) for request in decode_batch(body.blob)):
            return body
        spoiled.extend(requests)
        return make_batch(epoch, origin, [*requests, forged], count + 1, **more)

    monkeypatch.setattr(dissemination, "make_batch", spoil)
    honest: Any = {2: lambda to, message: [(to, message)]}
    for seed in range(3):  # not in each of them has a client chosen that member
        serve_clients(World(seed, Profile(clients=12, envelopes=4), engine=load_engine(engine), byzantine=honest))
    assert spoiled


@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
def test_commands_forged_for_future_sessions_are_not_executed(engine):
    commands = msgspec.Raw(canonical([b"forged"]))
    forged = [canonical(SignedCommands((height, 0), 1, 1, 0, commands, bytes(64))) for height in range(1, 9)]

    def spoil(epoch, origin, requests, count, **more):
        added = forged if origin == 2 else []
        return make_batch(epoch, origin, [*requests, *added], count + len(added), **more)

    profile, byzantine = Profile(clients=12, envelopes=1), {2: lambda to, message: [(to, message)]}
    with patch.object(dissemination, "make_batch", spoil):
        for seed in range(3):  # the simulator raises if a command is executed that no client has submitted
            serve_clients(World(seed, profile, engine=load_engine(engine), byzantine=byzantine))


@pytest.mark.parametrize(("engine", "verifies"), [("raft", False), ("pbft", True)])
def test_only_distrusting_members_verify_again(engine, verifies):
    world = World(1, BUSY, engine=load_engine(engine))
    with patch.object(Executor, "execute", autospec=True, side_effect=Executor.execute) as execute:
        world.start()
        assert world.events.run(20_000_000, lambda: all(client.done for client in world.clients))
    executors = [node.executor for node in world.nodes]
    assert {not call.kwargs["is_verified"] for call in execute.call_args_list if call.args[0] in executors} == {
        verifies
    }
