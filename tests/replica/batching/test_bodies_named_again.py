"""Batches that are proposed again after their commit, by a slow member or a Byzantine leader."""

from __future__ import annotations

from msgspec.structs import replace

from bftkit.core.batch import Flaw
from bftkit.core.inputs import BatchesAvailable
from bftkit.core.outputs import FetchBatches
from bftkit.replica.messages import OfferBodies, StableCheckpoint
from bftkit.replica.settings import ReplicaTuning
from tests.replica.parts import Host, body_of, certified, scripted_spec, settings_of


def test_the_engine_is_informed_of_a_committed_body_only_if_it_requested_it():
    asked, other = body_of("asked"), body_of("other")
    host = Host(settings_of())
    host.start()
    host.do(FetchBatches((asked.ref,), (1,)))
    host.commit(asked, other)
    host.hear(1, other)
    host.hear(1, asked)
    assert [(event.refs, event.decided) for event in host.engine.told(BatchesAvailable)] == [((asked.ref,), True)]


def test_a_body_whose_commit_is_discarded_counts_as_new():
    late = body_of("late")
    host = Host(settings_of())
    host.start()
    host.do(FetchBatches((late.ref,), (1,)))
    host.commit(late)
    host.replica.bodies.discard_through(host.replica.commits.position)
    host.hear(late.ref.origin, late)
    assert [(event.refs, event.decided) for event in host.engine.told(BatchesAvailable)] == [((late.ref,), False)]
    assert host.replica.mempool.uncommitted == (late.ref,), "the engine sees to it that it is settled"


def test_bodies_are_kept_a_window_longer_than_their_commit():
    host = Host(settings_of(tuning=ReplicaTuning(snapshot_positions=4), spec=scripted_spec(window=8)))
    host.start()
    body = body_of("early")
    host.hear(1, body)
    host.commit(body)
    for number in range(11):
        other = body_of(f"other {number}")
        host.hear(1, other)
        host.commit(other)
    for position, kept in ((4, True), (8, True), (12, False)):
        own = host.replica.checkpoints.own_checkpoint(position)
        assert own is not None
        host.hear(2, StableCheckpoint(certified(own)))
        assert host.replica.bodies.holds(body.ref) is kept


def host_with_an_invalid_batch(flaw=Flaw.EVIDENT):
    """Return a replica whose window is 8 positions, and an invalid batch that it has fetched for a proposal."""
    host = Host(settings_of(tuning=ReplicaTuning(snapshot_positions=4), spec=scripted_spec(window=8)))
    host.start()
    body = body_of("invalid")
    host.do(FetchBatches((body.ref,), (1,)))
    host.hear(1, replace(body, flaw=flaw))
    return host, body


def test_an_invalid_batch_is_there_for_its_proposal_and_is_not_ordered_otherwise():
    host, body = host_with_an_invalid_batch()
    host.hear(1, OfferBodies((body.ref,), 99))
    assert [(event.refs, event.decided) for event in host.engine.told(BatchesAvailable)] == [((body.ref,), True)]
    assert host.replica.mempool.idle
    host.commit(body)
    assert host.replica.commits.executed == 1


def test_an_invalid_batch_is_ordered_for_a_member_that_may_not_have_seen_its_flaw():
    host, body = host_with_an_invalid_batch(Flaw.IN_SESSION)
    assert host.replica.mempool.idle
    host.hear(2, OfferBodies((body.ref,), 99))
    assert host.replica.mempool.uncommitted == (body.ref,)


def test_an_invalid_batch_is_discarded_once_its_proposal_cannot_be_committed_any_more():
    host, body = host_with_an_invalid_batch()
    for number in range(16):
        other = body_of(f"other {number}")
        host.hear(1, other)
        host.commit(other)
        if number % 4 == 3:
            host.hear(2, StableCheckpoint(certified(host.replica.checkpoints.own_checkpoint(number + 1))))
        assert host.replica.bodies.holds(body.ref) is (number < 15)
