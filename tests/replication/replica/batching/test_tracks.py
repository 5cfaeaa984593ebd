"""The rules of tracks, seen from outside a replica: take, open, name and make."""

import pytest
from msgspec.structs import replace

from bftkit.client.reconfigure import prepare
from bftkit.core.batch import BatchBody
from bftkit.core.inputs import SuspectLeader
from bftkit.core.outputs import FetchBatches
from bftkit.core.quorum import FaultModel
from bftkit.replication.replica.batching.dissemination import BATCH_TIMER, FETCH_TIMER
from bftkit.replication.replica.batching.pacing import MAX_GATHER_MS
from bftkit.replication.replica.batching.tracks import HOLD_MS, STORED_WINDOWS
from bftkit.replication.replica.inputs import Executed, OrderControlCommand
from tests.replication.replica.batching.engine_view import fetched, made, opened, settled
from tests.replication.replica.epochs.changes import OPERATOR, change_of, governed
from tests.replication.replica.parts import LIMITS, Host, body_of, open_session, scripted_spec, settings_of

PLACES = 2
STORED = STORED_WINDOWS * PLACES


def fresh(fault_model: FaultModel = FaultModel.BYZANTINE) -> Host:
    spec = replace(scripted_spec(fault_model, window=8), suspects_leaders=True)
    host = Host(settings_of(limits=replace(LIMITS, open_batches=PLACES), spec=spec))
    host.start()
    return host


def batch(number: int, version: str = "first", origin: int = 1) -> BatchBody:
    return body_of(version, origin, number=number)


def hearing(host: Host, *numbers: int) -> Host:
    for number in numbers:
        host.hear(1, batch(number))
    return host


def open_numbers(host: Host) -> list[int]:
    return [ref.number for ref in opened(host)]


def propose(host: Host, body: BatchBody, proposer: int | None = 3) -> None:
    host.do(FetchBatches((body.ref,), (3,), proposer))


# --- Take ------------------------------------------------------------------------------------------------------------


def test_the_first_version_of_a_number_is_stored_from_any_sender():
    host = fresh()
    host.hear(2, batch(1))
    host.hear(1, batch(1, "second"))
    assert host.replica.tracks.undecided == (batch(1).ref,)
    assert len(host.records) == 1


def test_an_origin_has_only_a_few_windows_of_batches_stored_and_takes_no_room_from_another():
    host = hearing(fresh(), *range(100, -1, -1))
    assert sorted(ref.number for ref in host.replica.tracks.undecided) == list(range(1, STORED + 1))
    host.commit(batch(1))
    hearing(host, STORED + 1, STORED + 2).hear(2, batch(1, origin=2))
    assert host.replica.tracks.undecided[-2:] == (batch(STORED + 1).ref, batch(1, origin=2).ref)


def test_no_batch_is_stored_with_a_used_number_or_of_another_epoch():
    host = hearing(fresh(), 2)
    host.commit(batch(2))
    for body in (batch(2, "second"), body_of("later", epoch=1)):
        host.hear(1, body)
    assert len(host.replica.bodies) == 1


def test_a_committed_batch_is_taken_however_far_ahead_it_is():
    host = fresh()
    host.commit(batch(100))
    assert hearing(host, 100).executor.height == 1
    assert not opened(host)


# --- Open ------------------------------------------------------------------------------------------------------------


def test_a_batch_keeps_its_place_until_it_is_executed():
    host = hearing(fresh(), 1, 2, 4, 3)
    host.executing = False
    host.commit(batch(1))
    host.commit(batch(2))
    assert open_numbers(host) == [1, 2]
    host.hear(2, batch(1, origin=2))
    assert opened(host)[-1].origin == 2, "each track has its own places"
    host.step(Executed(0, 1))
    assert open_numbers(host)[3:] == [3]
    host.step(Executed(0, 2))
    assert open_numbers(host)[3:] == [3, 4]


def test_a_slow_application_holds_a_place_only_for_a_while():
    host = hearing(fresh(), 1, 2, 3, 4)
    host.executing = False
    host.commit(batch(1))
    while len(opened(host)) == PLACES and host.now < 10 * HOLD_MS:
        host.fire(FETCH_TIMER)
    assert HOLD_MS <= host.now <= HOLD_MS + host.settings.tuning.fetch_retry_ms
    assert open_numbers(host) == [1, 2, 3]


def test_a_gap_stops_its_track_until_it_is_filled_and_needs_no_timer():
    host = hearing(fresh(), 2, 4, 3)
    host.commit(batch(2))
    host.fire(FETCH_TIMER)
    assert open_numbers(host) == [2]
    assert FETCH_TIMER not in host.timers
    hearing(host, 1).commit(batch(1))
    assert open_numbers(host) == [2, 1, 3, 4]


def test_where_members_trust_each_other_no_batch_waits_and_no_proposer_is_limited():
    host = hearing(fresh(FaultModel.CRASH), STORED)
    assert open_numbers(host) == [STORED]
    versions = [batch(100, version) for version in "ab"]
    for body in versions:
        propose(host, body)
    assert fetched(host) == [body.ref.digest for body in versions]


def test_a_restart_opens_no_more_batches():
    again = hearing(fresh(), 4, 3, 2, 1).restarted()
    again.start()
    assert open_numbers(again) == [1, 2]


# --- Name ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_here", [True, False])
def test_a_proposal_gets_no_vote_and_no_fetch_before_its_batch_has_a_place(is_here):
    host = hearing(fresh(), 1, *[3] * is_here)
    propose(host, batch(3))
    assert (open_numbers(host), settled(host), fetched(host)) == ([1], [], [])
    host.commit(batch(1))
    assert fetched(host) == [batch(3).ref.digest] * (not is_here)
    assert open_numbers(hearing(host, 3)) == [1, 3]


@pytest.mark.parametrize("proposer", [None, 0], ids=["of an earlier view", "of this member"])
def test_other_proposals_wait_for_no_place(proposer):
    host = fresh()
    propose(host, batch(100), proposer)
    assert settled(hearing(host, 100)) == [batch(100).ref]


def test_a_further_version_is_for_votes_alone_and_the_decided_one_voids_the_others():
    host, second = hearing(fresh(), 1), batch(1, "second")
    propose(host, second)
    host.hear(3, second)
    assert (opened(host), settled(host)) == ([batch(1).ref], [second.ref])
    host.commit(second)
    assert settled(host)[1:] == [batch(1).ref], "else the engine would blame the leader for not ordering it"
    assert (set(host.bodies), host.replica.tracks.undecided) == ({second.ref.digest}, ())


def test_a_proposer_that_names_two_missing_versions_is_suspected_and_delays_no_other_one():
    host, first, second = fresh(), batch(1), batch(1, "second")
    for body in (first, first, second):
        propose(host, body)
    assert fetched(host) == [first.ref.digest]
    assert [event.member for event in host.engine.told(SuspectLeader)] == [3]
    propose(host, second, proposer=2)
    assert fetched(host) == [first.ref.digest, second.ref.digest]


def test_a_false_reference_with_a_place_gets_no_batch_stored_that_has_none():
    """The leader could do that for every number that opens, and the batches would stay until the epoch ends."""
    host, far = hearing(fresh(), 5), batch(5, "second")
    for ref in (replace(far.ref, number=1), far.ref):
        host.do(FetchBatches((ref,), (3,), 3))
    host.hear(3, far)
    assert not host.replica.bodies.is_known(far.ref.digest)


def test_a_void_reference_gets_its_vote_without_a_body():
    host, waiting, late = hearing(fresh(), 1), batch(1, "second"), batch(1, "third")
    propose(host, waiting)
    host.commit(batch(1))
    propose(host, late)
    assert (settled(host), fetched(host)) == ([waiting.ref, late.ref], [waiting.ref.digest])
    host.hear(3, waiting)
    assert not host.replica.bodies.is_known(waiting.ref.digest)


def test_a_leader_cannot_make_the_engine_forget_a_batch_by_naming_it_with_a_used_number():
    host = hearing(fresh(), 1, 2)
    host.commit(batch(1))
    host.do(FetchBatches((replace(batch(2).ref, number=1),), (3,), 3))
    assert not settled(host)


# --- Make ------------------------------------------------------------------------------------------------------------


def request(host: Host, *nonces: int) -> Host:
    for nonce in nonces:
        host.request(open_session(nonce=bytes([nonce]) * 16))
    return host


def made_numbers(host: Host) -> list[int]:
    return [body.ref.number for body in made(host)]


def test_requests_wait_in_the_mempool_until_an_own_batch_is_executed():
    host = request(fresh(), 1, 2, 3, 4)
    host.executing = False
    host.commit(made(host)[0])
    host.now += MAX_GATHER_MS
    host.fire(BATCH_TIMER)
    assert (made_numbers(host), host.replica.mempool.unbatched.count) == ([1, 2], 2)
    host.step(Executed(0, 1))
    assert (made_numbers(host), host.replica.mempool.unbatched.count) == ([1, 2, 3], 0)


def test_an_origin_fills_the_gap_in_its_own_track():
    host, old = fresh(), batch(2, origin=0)
    host.hear(1, old)
    host.commit(old)
    assert made_numbers(request(host, 1, 2)) == [1]
    host.commit(made(host)[0])
    assert made_numbers(host) == [1, 3]


def test_after_a_restart_an_origin_goes_on_behind_the_batches_in_its_log():
    again = request(fresh(), 1).restarted()
    again.start()
    assert made_numbers(request(again, 2)) == [2]


def test_a_number_that_is_used_twice_after_a_crash_loses_no_request():
    """The first batch has left the member before it was durable."""
    host = request(fresh(), 1)
    again = host.restarted(0)
    again.start()
    (old,), (new,) = made(host), made(request(again, 2))
    assert old.ref.number == new.ref.number
    again.commit(old)
    again.hear(1, old)
    assert [(body.ref.number, body.blob) for body in made(again)[1:]] == [(2, new.blob)]
    again.commit(made(again)[1])
    assert (len(again.answers), again.replica.mempool.known_requests) == (2, 0)


def test_commands_of_operators_get_a_few_numbers_although_clients_have_taken_all_places():
    host, genesis = request(fresh(), 1, 2, 3), governed()
    for expires in range(10):
        command = prepare(genesis, change_of(genesis, expires=1_000 + expires), [OPERATOR])
        host.step(OrderControlCommand(0, command))
    assert [body.ref.control for body in made(host)] == [False] * PLACES + [True] * PLACES
