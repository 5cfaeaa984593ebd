"""Byzantine members that waste the processor time of others: clients are served all the same."""

from __future__ import annotations

import pytest

from bftkit.plugins import load_engine
from bftkit.testing.byzantine import unsolicited
from bftkit.testing.checks import invalid_batches
from bftkit.testing.faults.profile import Profile
from bftkit.testing.simulation import make_world

BUSY = Profile(clients=3, envelopes=10, think_ms=1)


def served_after_ms(engine: str, behaviour: str) -> int:
    """Return when all clients have their answers, in virtual time."""
    world = make_world(1, load_engine(engine), 4, BUSY, byzantine={2: behaviour})
    world.start()
    assert world.events.run(20_000_000, lambda: all(client.done for client in world.clients))
    return world.events.now_us // 1_000


def verify_all(settings, verify, sender, body, *, bodies, claims_in):
    """Verify every signature in a batch, and accept it: what replicas must not do."""
    for claim in claims_in(body.blob):
        verify(*claim)
    return body


@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
def test_wrongly_signed_batches_delay_clients_unless_the_first_invalid_signature_ends_the_check(monkeypatch, engine):
    monkeypatch.setattr(unsolicited, "FLOOD_OF_BODIES", 60)
    assert served_after_ms(engine, "flooding wrong signatures") < 200
    monkeypatch.setattr(invalid_batches, "validate_requests", verify_all)
    assert served_after_ms(engine, "flooding wrong signatures") > 300


@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
@pytest.mark.parametrize("behaviour", ["flooding certificates", "withholding states", "flooding offers"])
def test_other_waste_does_not_delay_clients(engine, behaviour):
    assert served_after_ms(engine, behaviour) < 200
