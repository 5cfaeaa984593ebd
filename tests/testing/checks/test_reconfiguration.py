"""The rules of every epoch transition, each broken once."""

from __future__ import annotations

import msgspec
import pytest

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.quorum import FaultModel
from bftkit.core.statement import statement_bytes
from bftkit.protocol.reconfig.change import Change, ChangeRequest
from bftkit.protocol.reconfig.commands import CancelChange, ChangeState, ChangeStateMachine, OpenChange, ProposeChange
from bftkit.testing.checks.reconfiguration import ChangeWatch, stray_batch, transition_problem
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import finish

replace = msgspec.structs.replace


@pytest.fixture(scope="module")
def changed():
    """A simulated group after an epoch transition."""
    world = World(2, Profile(swaps=1, duration_ms=1_500, clients=2, envelopes=12, think_ms=30))
    outcome = finish(world)
    assert outcome.ok
    assert outcome.swaps == 1
    return world


def doubt(world, link) -> str:
    return transition_problem(world.settings, link, world.signatures.verify) or ""


def first_signers(certificate: QuorumCertificate, count: int) -> QuorumCertificate:
    signed = dict(zip(certificate.signers, certificate.signatures, strict=True))
    return QuorumCertificate.of(certificate.statement, dict(list(signed.items())[:count]), 4)


def test_a_valid_transition_is_accepted(changed):
    assert doubt(changed, changed.nodes[0].replica.transitions[0]) == ""


def test_a_transition_needs_the_operators_and_a_quorum(changed):
    link = changed.nodes[0].replica.transitions[0]
    unsigned = QuorumCertificate.of(link.request.authorization.statement, {}, 1)
    assert "0 operators" in doubt(changed, replace(link, request=replace(link.request, authorization=unsigned)))
    assert "only 2 members" in doubt(changed, replace(link, certificate=first_signers(link.certificate, 2)))
    forged = replace(link.certificate, signatures=(bytes(64),) * len(link.certificate.signatures))
    assert "only 0 members" in doubt(changed, replace(link, certificate=forged))


def test_a_downgrade_needs_consent(changed):
    link = changed.nodes[0].replica.transitions[0]
    change = replace(link.request.change, allow_downgrade=False)
    change = replace(change, config=replace(change.config, fault_model=FaultModel.CRASH))
    public_key = changed.settings.genesis.config.operators.keys[0]
    signature = changed.signatures.sign(public_key, statement_bytes(changed.settings.domain, change.statement()))
    authorization = QuorumCertificate.of(change.statement(), {0: signature}, 1)
    assert "does not set allow_downgrade" in doubt(changed, replace(link, request=ChangeRequest(change, authorization)))


def under_way(changed, prepared_at: int, expires: int = 100, over: tuple[Change, ...] = ()) -> ChangeState:
    request = changed.nodes[0].replica.transitions[0].request
    request = replace(request, change=replace(request.change, expires=expires))
    return ChangeState(0, OpenChange(request, prepared_at), tuple((change.digest(), change.expires) for change in over))


def test_a_change_begins_once(changed):
    watch = ChangeWatch()
    assert watch.problem(0, under_way(changed, 5), 5) is None
    assert watch.problem(1, under_way(changed, 5), 6) is None
    assert "had already begun at 5" in (watch.problem(1, under_way(changed, 9), 9) or "")


def test_a_change_begins_when_the_one_before_is_over(changed):
    watch, first = ChangeWatch(), under_way(changed, 5)
    assert watch.problem(0, first, 5) is None
    assert watch.problem(0, under_way(changed, 9, 200, over=(first.open.change,)), 9) is None
    assert "is in progress" in (watch.problem(1, under_way(changed, 9, 200), 9) or "")


def test_a_cancelled_change_is_forgotten_once_it_has_expired(changed):
    request = changed.nodes[0].replica.transitions[0].request
    first, second, third = (replace(request.change, expires=expires) for expires in (20, 200, 300))
    log = {
        5: ProposeChange(0, replace(request, change=first)),
        6: CancelChange(0, first.digest(), None),
        9: ProposeChange(0, replace(request, change=second)),
        25: ProposeChange(0, replace(request, change=third)),  # follows the second, and replaces the first
    }
    watch, machine = ChangeWatch(), ChangeStateMachine()
    for height, command in log.items():
        machine.take(height, command)
        assert watch.problem(0, machine.state, height) is None
    assert not machine.is_closed(first.digest())
    assert machine.open.change == second


def test_an_epoch_has_one_end():
    watch = ChangeWatch()
    assert watch.ends(0, (12, 9)) is None
    assert watch.ends(1, (20, 15)) is None
    assert watch.ends(0, (12, 9)) is None
    assert "another member ended it at (12, 9)" in (watch.ends(0, (12, 10)) or "")


def test_no_undecided_batch_outlasts_its_epoch(changed, monkeypatch):
    replica = changed.nodes[0].replica
    assert stray_batch(replica) is None
    digest, _ = next(iter(replica.bodies.indices()))
    monkeypatch.delitem(replica.bodies._decided_at, digest)
    assert "of an epoch that has ended" in (stray_batch(replica) or "")
