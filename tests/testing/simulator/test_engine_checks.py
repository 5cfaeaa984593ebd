"""A schedule calls the invariants that an engine's package supplies."""

import pytest

from bftkit.testing.faults.profile import Profile
from bftkit.testing.simulator.run import run_schedule
from bftkit_hotstuff.invariants import HotStuffInvariants


@pytest.mark.parametrize("method", ["signs", "decided", "proved", "stepped"])
def test_a_broken_invariant_is_a_violation(monkeypatch, method):
    monkeypatch.setattr(HotStuffInvariants, method, lambda *arguments: f"{method} has failed")
    (violation,) = run_schedule(1, engine="hotstuff", profile="calm").violations
    assert violation.startswith(f"engine invariant: {method} has failed (member ")


def test_the_invariants_learn_of_restarts_within_an_epoch(monkeypatch):
    restarts, restarted = [], HotStuffInvariants.restarted
    monkeypatch.setattr(HotStuffInvariants, "restarted", lambda *each: restarts.append(restarted(*each)))
    assert run_schedule(1, engine="hotstuff", profile=Profile(power_cuts=2, duration_ms=1_000)).ok
    assert restarts
