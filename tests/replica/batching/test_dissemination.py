"""Batch bodies: the quota that they count against, and bodies that no peer has."""

from bftkit.core.inputs import BatchesAvailable
from bftkit.core.outputs import FetchBatches
from bftkit.replica.batching.body_index import MAX_BODY_REQUESTS
from bftkit.replica.batching.dissemination import FETCH_TIMER
from bftkit.replica.inputs import Executed, PauseBatches, Submission, Submitted
from bftkit.replica.messages import FetchBodies, OfferBodies
from bftkit.replica.reports import QuotaFullReport
from bftkit.replica.settings import ReplicaTuning
from tests.replica.parts import Host, body_of, settings_of

TUNING = ReplicaTuning(origin_batches=4)


def host_with_small_quotas() -> Host:
    host = Host(settings_of(0, tuning=TUNING))
    host.start()
    return host


def test_a_byzantine_member_cannot_fill_the_quota_of_an_honest_origin():
    host = host_with_small_quotas()
    forged = [body_of(f"forged {number}", origin=1) for number in range(8)]
    host.hear(3, OfferBodies(tuple(body.ref for body in forged), 99))
    for body in forged:
        host.hear(3, body)
    honest = body_of("honest", origin=1)
    host.hear(1, honest)
    assert host.replica.bodies.is_known(honest.ref.digest)
    assert honest.ref in host.replica.mempool.uncommitted


def test_an_offered_body_counts_against_the_quota_of_the_offering_member():
    host = host_with_small_quotas()
    bodies = [body_of(f"batch {number}", origin=1) for number in range(8)]
    for body in bodies:
        host.hear(3, OfferBodies((body.ref,), 99))
        host.hear(3, body)
    held = [ref for ref in host.replica.mempool.uncommitted if host.replica.bodies.is_known(ref.digest)]
    assert len(held) == TUNING.origin_batches
    asked = [digest for _, message in host.messages(FetchBodies) for digest in message.digests]
    assert len(asked) == TUNING.origin_batches


def test_several_offered_bodies_count_against_the_quota_of_the_offering_member():
    host = host_with_small_quotas()
    bodies = [body_of(f"batch {number}", origin=1) for number in range(8)]
    host.hear(3, OfferBodies(tuple(body.ref for body in bodies), 99))
    for body in bodies:
        host.hear(3, body)
    assert len(host.replica.mempool.uncommitted) == TUNING.origin_batches
    assert not host.replica.bodies.missing, "what found no room is not asked for again"
    host.hear(1, bodies[-1])
    assert len(host.replica.mempool.uncommitted) == TUNING.origin_batches + 1, "its maker has room of its own"


def test_a_member_that_offers_a_body_first_cannot_keep_it_from_being_fetched_from_another():
    host, body = host_with_small_quotas(), body_of("withheld", origin=1)
    host.hear(3, OfferBodies((body.ref,), 99))
    for number in range(TUNING.origin_batches):
        host.hear(3, body_of(f"fills its quota {number}", origin=3))
    for _ in range(2):
        host.hear(2, OfferBodies((body.ref,), 99))
    assert [to for to, _ in host.messages(FetchBodies)] == [3, 2]
    host.hear(3, body)
    host.hear(2, body)
    assert host.replica.mempool.batches_by_member == (0, 0, 1, TUNING.origin_batches)


def test_a_requeued_batch_counts_against_the_quota_of_the_offering_member():
    host = host_with_small_quotas()
    bodies = [body_of(f"batch {number}", origin=1) for number in range(8)]
    for body in bodies:
        host.hear(1, body)
        host.commit(body)
    host.replica.commits.trim(len(bodies))
    host.hear(3, OfferBodies(tuple(body.ref for body in bodies), 99))
    assert len(host.replica.mempool.uncommitted) == TUNING.origin_batches


def test_a_body_that_no_peer_has_is_forgotten_at_the_next_stable_checkpoint():
    host = host_with_small_quotas()
    invented = body_of("invented", origin=2)
    host.do(FetchBatches((invented.ref,), (3,)))
    assert invented.ref.digest in host.replica.dissemination.requested
    for _ in range(MAX_BODY_REQUESTS + 1):
        if FETCH_TIMER in host.timers:
            host.fire(FETCH_TIMER)
    assert not host.replica.bodies.is_wanted(invented.ref.digest)
    host.replica.dissemination.forget_abandoned_fetches()
    assert invented.ref.digest not in host.replica.dissemination.requested


def test_a_body_that_is_being_fetched_is_not_forgotten():
    host = host_with_small_quotas()
    missing = body_of("missing", origin=2)
    host.do(FetchBatches((missing.ref,), (3,)))
    host.replica.dissemination.forget_abandoned_fetches()
    host.hear(3, missing)
    assert host.engine.told(BatchesAvailable)[-1].refs == (missing.ref,)


def test_after_a_restart_a_body_counts_against_the_origin_that_it_names_and_what_a_proposal_names_is_fetched_anyway():
    """The log does not say who brought what."""
    host = host_with_small_quotas()
    forged = [body_of(f"forged {number}", origin=1) for number in range(TUNING.origin_batches)]
    for body in forged:
        host.hear(3, OfferBodies((body.ref,), 99))
        host.hear(3, body)
    assert host.replica.mempool.batches_by_member == (0, 0, 0, TUNING.origin_batches)
    again = host.restarted()
    again.start()
    assert again.replica.mempool.batches_by_member == (0, TUNING.origin_batches, 0, 0)
    refused, wanted = body_of("sent", origin=1), body_of("proposed", origin=1)
    again.hear(1, refused)
    assert not again.replica.bodies.is_known(refused.ref.digest)
    again.do(FetchBatches((wanted.ref,), (1,)))
    again.hear(1, wanted)
    assert again.replica.bodies.is_known(wanted.ref.digest)
    again.commit(forged[0])
    again.hear(1, refused)
    assert again.replica.bodies.is_known(refused.ref.digest), "there is room again once one is decided"


def test_a_member_beyond_its_quota_is_reported_once_until_it_has_room():
    host = host_with_small_quotas()
    refused = []
    for number in range(12):
        host.hear(1, body_of(f"batch {number}", origin=1))
        refused.append(len(host.of(QuotaFullReport)))
    assert refused[-1] == 1
    host.commit(body_of("batch 0", origin=1))
    host.hear(1, body_of("one more", origin=1))
    host.hear(1, body_of("too many again", origin=1))
    assert len(host.of(QuotaFullReport)) == 2


def test_own_batches_follow_the_speed_of_execution():
    host = Host(settings_of(0))
    host.start()
    host.executing = False
    body = body_of("first", origin=1)
    host.hear(1, body)
    host.commit(body)
    host.step(Executed(0, 1, quick_commands=600))
    host.step(Submitted(0, tuple(Submission(number, b"%d" % number, b"\xc0", 300) for number in range(4))))
    assert [ref.count for ref in host.replica.mempool.uncommitted] == [600, 600]


def test_requests_wait_in_the_mempool_while_batches_are_paused():
    host = host_with_small_quotas()
    host.replica.step(PauseBatches(host.now, is_paused=True))
    host.replica.step(Submitted(host.now, (Submission(1, b"key", b"\xc4\x01x", 1),)))
    assert (host.replica.mempool.waiting_requests, host.replica.mempool.in_flight) == (1, 0)
    host.replica.step(PauseBatches(host.now, is_paused=False))
    assert (host.replica.mempool.waiting_requests, host.replica.mempool.in_flight) == (0, 1)
