"""Bodies that are fetched and offered, and requests whose batch is lost."""

import pytest
from msgspec.structs import replace

from bftkit.core.inputs import BatchesAvailable, CaughtUp
from bftkit.core.outputs import FetchBatches, ForwardBatches
from bftkit.replication.replica.batching.dissemination import FETCH_TIMER, REQUEST_TICKS
from bftkit.replication.replica.inputs import Executed, Submission
from bftkit.replication.replica.messages import FetchBodies, OfferBodies, StableCheckpoint
from bftkit.replication.replica.outputs import InstallSnapshot
from bftkit.replication.replica.settings import ReplicaTuning
from tests.replication.replica.batching.engine_view import fetched, made, opened, settled
from tests.replication.replica.epochs.changes import Journey
from tests.replication.replica.parts import (
    Host,
    Net,
    body_of,
    certified,
    open_session,
    refusals,
    scripted_spec,
    settings_of,
)

BODY = body_of("one")


def fresh(own: int = 0, window: int = 0) -> Host:
    host = Host(settings_of(own, tuning=ReplicaTuning(snapshot_positions=4), spec=scripted_spec(window=window)))
    host.start()
    return host


def make_stable(host: Host, position: int) -> None:
    own = host.replica.checkpoints.own_checkpoint(position)
    assert own is not None
    host.hear(3, StableCheckpoint(certified(own)))


def test_the_engine_is_informed_of_a_committed_body_only_if_it_requested_it():
    host, other = fresh(), body_of("other", number=2)
    host.do(FetchBatches((BODY.ref,), (1,)))
    host.commit(BODY, other)
    host.hear(1, other)
    host.hear(1, BODY)
    assert (opened(host), settled(host), host.executor.height) == ([], [BODY.ref], 2)


def test_a_body_that_no_peer_has_is_given_up_and_can_be_requested_again():
    host = fresh()
    host.do(FetchBatches((BODY.ref,), (3,), 3))
    for _ in range(REQUEST_TICKS):
        host.fire(FETCH_TIMER)
    assert FETCH_TIMER not in host.timers
    assert not (host.replica.dissemination.requested or host.replica.bodies.missing)
    host.sent.clear()
    host.do(FetchBatches((BODY.ref,), (3,), 3))
    assert fetched(host) == [BODY.ref.digest]


def test_a_proposer_is_asked_at_once_for_a_body_that_another_one_withholds():
    host = fresh()
    for proposer in (3, 3, 2, 2):
        host.do(FetchBatches((BODY.ref,), (proposer,), proposer))
    assert [to for to, _ in host.messages(FetchBodies)] == [3, 2]


def test_a_member_that_offers_a_body_first_cannot_keep_it_from_being_fetched_from_another():
    host = fresh()
    for sender in (3, 2):
        host.hear(sender, OfferBodies((BODY.ref,)))
    assert [to for to, _ in host.messages(FetchBodies)] == [3, 2]


def test_an_offer_of_batches_that_would_not_be_stored_causes_nothing():
    host = fresh()
    host.hear(1, BODY)
    host.commit(BODY)
    useless = BODY, body_of("rival"), body_of("far", number=1_000), body_of("later", number=2, epoch=1)
    assert host.hear(3, OfferBodies(tuple(body.ref for body in useless))) == []


def test_a_void_batch_that_the_engine_forwards_is_settled_and_not_offered():
    host, rival, waiting = fresh(), body_of("rival"), body_of("waiting", number=2)
    host.commit(BODY)
    host.do(ForwardBatches((rival.ref, waiting.ref), 1))
    assert (settled(host), host.messages(OfferBodies)) == ([rival.ref], [(1, OfferBodies((waiting.ref,)))])


def test_bodies_are_kept_a_window_longer_than_their_commit():
    host = fresh(window=8)
    host.hear(1, BODY)
    host.commit(BODY)
    for _ in range(11):
        host.commit()
    for position, is_kept in ((4, True), (8, True), (12, False)):
        make_stable(host, position)
        assert host.replica.bodies.holds(BODY.ref) is is_kept
    host.hear(1, BODY)
    assert not host.replica.bodies.holds(BODY.ref), "its number stays used"


def test_own_batches_follow_the_speed_of_execution():
    host = fresh()
    host.executing = False
    host.commit()
    host.step(Executed(0, 1, quick_commands=600))
    host.submit(*(Submission(number, b"%d" % number, b"\xc0", 300) for number in range(4)))
    assert [body.ref.count for body in made(host)] == [600, 600]


@pytest.mark.parametrize("is_executed", [True, False])
def test_requests_whose_number_a_snapshot_has_used_are_batched_again_and_executed_once(is_executed):
    ahead, behind = fresh(), fresh(2)
    behind.request(open_session(), token=7)
    (own,) = made(behind)
    decided = own if is_executed else body_of("from before a crash", origin=2)
    ahead.hear(2, decided)
    for bodies in ((decided,), (), (), ()):
        ahead.commit(*bodies)
    make_stable(ahead, 4)
    for host in (ahead, behind):
        host.sent.clear()
    Net([ahead, behind]).connect().tick(12)
    assert behind.of(InstallSnapshot)
    assert own.ref in behind.engine.told(CaughtUp)[-1].refs, "the engine must not wait for it"
    (again,) = made(behind)[1:]
    assert (again.ref.number, again.blob) == (2, own.blob)
    behind.commit(again)
    assert [answer.reply.session for answer in behind.answers] == [(1 if is_executed else 2, 0)]
    assert not refusals(behind.outputs)


@pytest.mark.parametrize("is_cut_off", [True, False], ids=["behind the seal", "undecided"])
def test_batches_end_with_their_epoch_and_their_origin_batches_the_requests_again(is_cut_off):
    net = Journey()
    net.ask()
    seal = net.control()
    net[2].request(open_session(), token=7)
    net.run()
    (old,) = (body for body in made(net[2]) if not body.ref.control)
    net.decide(seal, *[old] * is_cut_off)
    new = made(net[2])[-1]
    assert (net.epochs, new.ref.epoch, new.ref.number, new.blob) == ([1] * 4, 1, 1, old.blob)
    for host in net.travellers:
        host.hear(2, net[2].wrap(old))
        host.do(FetchBatches((old.ref,), (2,)))
        assert old.ref.digest not in host.bodies
        assert [event.refs for event in host.engine.told(BatchesAvailable)] == [(new.ref,)]
        assert host.restarted().uncommitted == (new.ref,)
    net.decide(new)
    assert (net.agree(), len(net[2].answers), refusals(net[2].outputs)) == (True, 1, [])


def test_a_reference_of_an_earlier_epoch_gets_no_vote_although_its_body_is_here():
    net = Journey()
    old = net.fill("old")
    net.change()
    assert net[0].replica.bodies.holds(old.ref)
    net[0].do(FetchBatches((old.ref, replace(old.ref, epoch=1)), (1,), 1))
    assert not net[0].engine.told(BatchesAvailable)
