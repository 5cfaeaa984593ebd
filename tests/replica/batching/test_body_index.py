"""The index of batch bodies: held, missing, offered, committed."""

from __future__ import annotations

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.replica.batching.body_index import (
    MAX_BODY_REQUESTS,
    MAX_OFFERED,
    RENEWED_BYTES,
    RETRY_EACH_BELOW,
    TICKS_WHILE_FLOWING,
    BodyIndex,
)
from bftkit.replica.messages import MAX_LISTED, FetchBodies
from bftkit.replica.outputs import SendBody
from tests.replica.parts import body_of

BODY, OTHER = body_of("one"), body_of("two")


def ref_of(number: int) -> BatchRef:
    return BatchRef(number.to_bytes(32, "big"), 1, 1, 10)


def asked(sends) -> list[tuple[int, tuple[bytes, ...]]]:
    return [(send.to, send.message.digests) for send in sends]


def held(payloads: BodyIndex, body=BODY, index: int = 1) -> None:
    payloads.store(body, index)


def test_a_body_is_held_once_it_is_stored():
    payloads = BodyIndex(0, 4)
    assert not payloads.holds(BODY.ref)
    payloads.store(BODY, 3)
    assert payloads.is_known(BODY.ref.digest)
    assert payloads.holds(BODY.ref)
    assert payloads.serve(1, (BODY.ref.digest, OTHER.ref.digest, BODY.ref.digest)) == [SendBody(1, BODY.ref)]
    assert payloads.lacks((BODY.ref.digest, OTHER.ref.digest))
    assert not payloads.lacks((BODY.ref.digest,))


def test_a_reference_that_does_not_match_its_body_is_not_held():
    payloads = BodyIndex(0, 4)
    held(payloads)
    for lie in ({"count": 2}, {"origin": 2}, {"size": 1}, {"control": True}):
        assert not payloads.holds(msgspec.structs.replace(BODY.ref, **lie))


def test_missing_bodies_are_asked_for_once_at_the_source():
    payloads = BodyIndex(0, 4)
    held(payloads)
    assert asked(payloads.want((BODY.ref, OTHER.ref), (0, 2))) == [(2, (OTHER.ref.digest,))]
    assert payloads.want((OTHER.ref,), (3,)) == []
    assert payloads.missing == (OTHER.ref,)


def test_repeated_requests_go_to_each_source_and_then_to_all_peers():
    payloads = BodyIndex(0, 4)
    first = asked(payloads.want((OTHER.ref,), (2,)))
    rounds = [asked(payloads.ask_again(0)) for _ in range(5)]
    assert [entry[0][0] for entry in (first, *rounds)] == [2, 1, 3, 2, 1, 3]
    payloads.want((OTHER.ref,), (3,))
    payloads.store(OTHER, 1)
    assert payloads.ask_again(0) == []


def test_without_a_source_all_peers_are_asked_in_turn():
    payloads = BodyIndex(1, 4)
    first = asked(payloads.want((OTHER.ref,), ()))
    assert [entry[0][0] for entry in (first, *(asked(payloads.ask_again(0)) for _ in range(3)))] == [0, 2, 3, 0]


def test_a_single_replica_sends_no_requests():
    payloads = BodyIndex(0, 1)
    assert payloads.want((OTHER.ref,), (0,)) == []
    assert payloads.ask_again(0) == []


def test_long_lists_are_divided():
    payloads = BodyIndex(0, 4)
    sends = payloads.want(tuple(ref_of(number) for number in range(MAX_LISTED + 1)), (1,))
    assert [len(send.message.digests) for send in sends] == [MAX_LISTED, 1]
    assert all(isinstance(send.message, FetchBodies) for send in sends)


def test_many_missing_bodies_are_not_requested_again_while_some_arrive():
    """Else each member sends all that was decided meanwhile, and has less time for what is to be decided now."""
    payloads = BodyIndex(1, 4)
    refs = [ref_of(number) for number in range(RETRY_EACH_BELOW + 1)]
    coming = [body_of(f"{number}") for number in range(TICKS_WHILE_FLOWING)]
    for ref in (*refs[1:], *(body.ref for body in coming)):
        payloads.record_commit(ref, 1)
    payloads.want((*refs, *(body.ref for body in coming)), (0, 2))
    for number, body in enumerate(coming[1:]):
        held(payloads, body, number)
        assert [digests for _, digests in asked(payloads.ask_again(0))] == [(refs[0].digest,)], "a vote may wait for it"
    held(payloads, coming[0])
    assert sum(len(digests) for _, digests in asked(payloads.ask_again(0))) == len(refs), "they may be lost"
    held(payloads, body_of("new"))
    assert sum(len(digests) for _, digests in asked(payloads.ask_again(0))) == len(refs), "nothing comes any more"


def test_a_body_that_no_commit_needs_is_abandoned_in_the_end():
    payloads = BodyIndex(0, 4)
    payloads.want((ref_of(1), ref_of(2)), (1,))
    payloads.record_commit(ref_of(2), 9)
    for _ in range(MAX_BODY_REQUESTS):
        payloads.ask_again(0)
    assert payloads.missing == (ref_of(2),)
    assert payloads.want((ref_of(1),), (1,)) != [], "it may be wanted anew"


def test_a_body_is_not_requested_once_a_snapshot_contains_its_effect():
    payloads = BodyIndex(0, 4)
    payloads.want((ref_of(1),), (1,))
    payloads.record_commit(ref_of(1), 9)
    for _ in range(MAX_BODY_REQUESTS):
        payloads.ask_again(8)
    assert payloads.missing == (ref_of(1),)
    payloads.ask_again(9)
    assert payloads.missing == (), "a state that was taken over holds its effect"


def test_offered_bodies_are_bounded_per_member_and_abandoned_soon():
    payloads = BodyIndex(0, 4)
    refs = tuple(ref_of(number) for number in range(MAX_OFFERED + 5))
    assert len(payloads.want_offered(refs, 1)[0].message.digests) == MAX_OFFERED
    assert payloads.want_offered(refs[-5:], 1) == []
    assert asked(payloads.want_offered(refs[-1:], 2)) == [(2, (refs[-1].digest,))]
    for _ in range(4):
        payloads.ask_again(0)
    assert payloads.missing == ()
    assert len(payloads.want_offered(refs, 1)[0].message.digests) == MAX_OFFERED


def test_an_offered_body_is_requested_from_its_offerer_alone():
    payloads = BodyIndex(0, 4)
    payloads.want_offered((BODY.ref,), 2)
    assert [asked(payloads.ask_again(0)) for _ in range(3)] == [[(2, (BODY.ref.digest,))]] * 3


def test_a_late_answer_still_counts_as_requested():
    """A faulty leader could write a correct member's name into a batch, and answer just before that member does."""
    payloads = BodyIndex(0, 4)
    payloads.want((BODY.ref,), (3, 1))
    payloads.ask_again(0)
    payloads.want((OTHER.ref,), (3, 1))
    payloads.store(BODY, 1)
    payloads.store(OTHER, 2)
    assert (payloads.is_requested(BODY.ref.digest), payloads.is_requested(OTHER.ref.digest)) == (True, False)
    payloads.discard([BODY.ref])
    assert not payloads.is_requested(BODY.ref.digest)


def test_an_offer_that_arrives_or_is_proposed_makes_room_for_another():
    payloads = BodyIndex(0, 4)
    refs = [BODY.ref, *(ref_of(number) for number in range(MAX_OFFERED - 1))]
    payloads.want_offered(tuple(refs), 1)
    assert payloads.want_offered((ref_of(900),), 1) == []
    payloads.store(BODY, 1)
    assert payloads.want_offered((ref_of(900),), 1) != []
    assert payloads.want_offered((ref_of(901),), 1) == []
    payloads.want((ref_of(0),), (2,))
    assert payloads.want_offered((ref_of(901),), 1) != []
    for _ in range(8):
        payloads.ask_again(0)
    assert payloads.missing == (ref_of(0),), "what was proposed is asked for longer"


def test_committed_bodies_are_discarded_below_a_snapshot():
    payloads = BodyIndex(0, 4)
    held(payloads)
    payloads.store(OTHER, 2)
    payloads.want((ref_of(1),), ())
    for position, ref in enumerate((BODY.ref, OTHER.ref, ref_of(1)), 1):
        payloads.record_commit(ref, position)
    assert payloads.is_committed(BODY.ref.digest)
    assert payloads.committed_at(OTHER.ref.digest) == 2
    assert payloads.discard_through(2) == (BODY.ref.digest, OTHER.ref.digest)
    assert len(payloads) == 0
    assert payloads.missing == (ref_of(1),)
    assert payloads.discard_through(3) == (ref_of(1).digest,)
    assert payloads.missing == ()


def test_a_batch_that_was_decided_twice_stays_for_the_later_position():
    payloads = BodyIndex(0, 4)
    held(payloads)
    payloads.record_commit(BODY.ref, 1)
    payloads.record_commit(BODY.ref, 9)
    assert payloads.discard_through(5) == ()
    assert payloads.holds(BODY.ref)


def test_the_oldest_index_is_the_lowest_one_even_where_a_body_was_stored_twice():
    payloads = BodyIndex(0, 4)
    assert payloads.oldest_index is None
    for index, body in [(3, BODY), (5, OTHER), (8, BODY)]:
        payloads.recovered(body.ref, index)
    assert payloads.oldest_index == 5
    assert list(payloads.indices()) == [(OTHER.ref.digest, 5), (BODY.ref.digest, 8)]


def test_a_batch_that_is_named_again_outlives_its_first_decision():
    payloads = BodyIndex(0, 4)
    held(payloads)
    payloads.retain_through(BODY.ref, 9)
    payloads.record_commit(BODY.ref, 1)
    payloads.retain_through(BODY.ref, 9)
    assert payloads.committed_at(BODY.ref.digest) == 1
    assert payloads.discard_through(8) == ()
    assert payloads.holds(BODY.ref)
    assert payloads.discard_through(9) == (BODY.ref.digest,)


def test_a_batch_that_waits_for_a_second_commit_is_kept():
    payloads = BodyIndex(0, 4)
    held(payloads)
    payloads.record_commit(BODY.ref, 1)
    payloads.forget_commit(BODY.ref)
    assert not payloads.is_committed(BODY.ref.digest)
    assert payloads.discard_through(99) == ()


def test_old_bodies_are_rewritten_a_few_at_a_time_and_none_while_everything_is_kept():
    payloads = BodyIndex(0, 4)
    large = [BatchRef(number.to_bytes(32, "big"), 1, 1, RENEWED_BYTES // 2) for number in range(1, 5)]
    for index, ref in enumerate(large, 1):
        payloads.recovered(ref, index)
    assert payloads.stale_bodies(100) == (), "everything else was needed from the beginning until now"
    assert payloads.stale_bodies(200) == tuple(large[:2])
    for index, ref in enumerate(large[:2], 200):
        payloads.rewritten(ref.digest, index)
    assert payloads.oldest_index == 3
    assert payloads.stale_bodies(300) == tuple(large[2:])
    payloads.keep_decided(50)
    assert payloads.stale_bodies(300) == ()
    payloads.discard_through(50)
    assert payloads.stale_bodies(300) == tuple(large[2:])


def test_a_proposer_is_asked_at_once_for_a_body_that_another_member_withholds():
    offered, proposed = BodyIndex(0, 4), BodyIndex(0, 4)
    offered.want_offered((BODY.ref,), 3)
    proposed.want((BODY.ref,), (3, 1, 2), 3)
    for bodies in (offered, proposed):
        assert asked(bodies.want((BODY.ref,), (2, 3, 1), 2)) == [(2, (BODY.ref.digest,))]
        assert (bodies.want((BODY.ref,), (2, 3, 1), 2), bodies.named_by(BODY.ref.digest)) == ([], 2)


def test_the_answer_of_a_member_that_has_relayed_a_proposal_is_not_taken_for_its_own_broadcast():
    bodies = BodyIndex(0, 4)
    assert asked(bodies.want((BODY.ref,), (1, 2, 3), 3)) == [(1, (BODY.ref.digest,))]
    assert (bodies.named_by(BODY.ref.digest), bodies.is_requested_again(BODY.ref.digest)) == (3, True)


def test_no_member_pays_for_the_bodies_of_this_replicas_own_proposal():
    bodies = BodyIndex(0, 4)
    assert bodies.want((BODY.ref,), (1, 2, 3), 0)
    assert bodies.named_by(BODY.ref.digest) is None
