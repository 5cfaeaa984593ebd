"""The index of batch bodies: held, missing, committed."""

from __future__ import annotations

import msgspec

from bftkit.core.batch import BatchBody, BatchRef
from bftkit.replication.replica.batching.body_index import (
    RENEWED_BYTES,
    RETRY_EACH_BELOW,
    TICKS_WHILE_FLOWING,
    BodyIndex,
)
from bftkit.replication.replica.messages import MAX_LISTED, FetchBodies
from bftkit.replication.replica.outputs import SendBody
from tests.replication.replica.parts import body_of, settings_of

BODY, OTHER = body_of("one"), body_of("two")


def ref_of(number: int) -> BatchRef:
    return BatchRef(number.to_bytes(32, "big"), 1, 1, 10)


def asked(sends) -> list[tuple[int, tuple[bytes, ...]]]:
    return [(send.to, send.message.digests) for send in sends]


def held(payloads: BodyIndex, body=BODY, index: int = 1) -> None:
    payloads.store(body, index)


def test_a_body_is_held_once_it_is_stored():
    payloads = BodyIndex(settings_of())
    assert not payloads.holds(BODY.ref)
    payloads.store(BODY, 3)
    assert payloads.is_known(BODY.ref.digest)
    assert payloads.holds(BODY.ref)
    assert payloads.serve(1, (BODY.ref.digest, OTHER.ref.digest, BODY.ref.digest)) == [SendBody(1, BODY.ref)]


def test_a_reference_that_does_not_match_its_body_is_not_held():
    payloads = BodyIndex(settings_of())
    held(payloads)
    for lie in ({"count": 2}, {"origin": 2}, {"size": 1}, {"control": True}):
        assert not payloads.holds(msgspec.structs.replace(BODY.ref, **lie))


def test_missing_bodies_are_asked_for_at_the_source():
    payloads = BodyIndex(settings_of())
    held(payloads)
    assert asked(payloads.want((BODY.ref, OTHER.ref), (0, 2))) == [(2, (OTHER.ref.digest,))]
    assert payloads.missing == (OTHER.ref.digest,)


def test_repeated_requests_go_to_each_source_and_then_to_all_peers():
    payloads = BodyIndex(settings_of())
    first = asked(payloads.want((OTHER.ref,), (2,)))
    rounds = [asked(payloads.ask_again(0, payloads.missing)) for _ in range(5)]
    assert [entry[0][0] for entry in (first, *rounds)] == [2, 1, 3, 2, 1, 3]
    payloads.want((OTHER.ref,), (3,))
    payloads.store(OTHER, 1)
    assert payloads.ask_again(0, payloads.missing) == []


def test_without_a_source_all_peers_are_asked_in_turn():
    payloads = BodyIndex(settings_of(1))
    first = asked(payloads.want((OTHER.ref,), ()))
    assert [entry[0][0] for entry in (first, *(asked(payloads.ask_again(0, payloads.missing)) for _ in range(3)))] == [
        0,
        2,
        3,
        0,
    ]


def test_a_single_replica_sends_no_requests():
    payloads = BodyIndex(settings_of(0, 1))
    assert payloads.want((OTHER.ref,), (0,)) == []
    assert payloads.ask_again(0, payloads.missing) == []


def test_long_lists_are_divided():
    payloads = BodyIndex(settings_of())
    sends = payloads.want(tuple(ref_of(number) for number in range(MAX_LISTED + 1)), (1,))
    assert [len(send.message.digests) for send in sends] == [MAX_LISTED, 1]
    assert all(isinstance(send.message, FetchBodies) for send in sends)


def test_many_missing_bodies_are_not_requested_again_while_some_arrive():
    """Else each member sends all that was decided meanwhile, and has less time for what is to be decided now."""
    payloads = BodyIndex(settings_of(1))
    refs = [ref_of(number) for number in range(RETRY_EACH_BELOW + 1)]
    coming = [body_of(f"{number}") for number in range(TICKS_WHILE_FLOWING)]
    for ref in (*refs[1:], *(body.ref for body in coming)):
        payloads.record_commits([ref], 1)
    payloads.want((*refs, *(body.ref for body in coming)), (0, 2))
    for number, body in enumerate(coming[1:]):
        held(payloads, body, number)
        assert [digests for _, digests in asked(payloads.ask_again(0, payloads.missing))] == [(refs[0].digest,)], (
            "a vote may wait for it"
        )
    held(payloads, coming[0])
    assert sum(len(digests) for _, digests in asked(payloads.ask_again(0, payloads.missing))) == len(refs), (
        "they may be lost"
    )
    held(payloads, body_of("new"))
    assert sum(len(digests) for _, digests in asked(payloads.ask_again(0, payloads.missing))) == len(refs), (
        "nothing comes any more"
    )


def test_a_body_is_requested_only_while_the_engine_or_an_unexecuted_position_needs_it():
    payloads = BodyIndex(settings_of())
    refs = [ref_of(number) for number in range(3)]
    payloads.want(refs, (1,))
    payloads.record_commits(refs[:1], 9)
    payloads.ask_again(8, {refs[1].digest})
    assert payloads.missing == (refs[0].digest, refs[1].digest)
    payloads.ask_again(9, ())
    assert not payloads.is_fetching, "a state that was taken over holds its effect"


def test_committed_bodies_are_discarded_below_a_snapshot():
    payloads = BodyIndex(settings_of())
    held(payloads)
    payloads.store(OTHER, 2)
    payloads.want((ref_of(1),), ())
    for position, ref in enumerate((BODY.ref, OTHER.ref, ref_of(1)), 1):
        payloads.record_commits([ref], position)
    assert payloads.is_committed(BODY.ref.digest)
    assert payloads.discard_through(2) == (BODY.ref.digest, OTHER.ref.digest)
    assert len(payloads) == 0
    assert payloads.missing == (ref_of(1).digest,)
    assert payloads.discard_through(3) == ()
    assert payloads.missing == ()


def test_the_oldest_index_is_the_lowest_one_even_where_a_body_was_stored_twice():
    payloads = BodyIndex(settings_of())
    assert payloads.oldest_index is None
    for index, body in [(3, BODY), (5, OTHER), (8, BODY)]:
        payloads.store(body, index)
    assert payloads.oldest_index == 5
    assert list(payloads.indices()) == [(OTHER.ref.digest, 5), (BODY.ref.digest, 8)]


def test_a_batch_behind_the_end_of_its_epoch_is_discarded_with_the_undecided_ones():
    payloads = BodyIndex(settings_of())
    held(payloads)
    payloads.record_commits([BODY.ref], 1)
    payloads.forget_commits([BODY.ref])
    assert not payloads.is_committed(BODY.ref.digest)
    assert payloads.enter_epoch(settings_of()) == (BODY.ref.digest,)


def test_old_bodies_are_rewritten_a_few_at_a_time():
    payloads = BodyIndex(settings_of())
    large = [BatchRef(number.to_bytes(32, "big"), 1, 1, RENEWED_BYTES // 2) for number in range(1, 5)]
    for index, ref in enumerate(large, 1):
        payloads.store(BatchBody(ref, b"", b""), index)
    assert payloads.stale_bodies() == (), "everything else was needed from the beginning until now"
    payloads.note_needed(100)
    assert payloads.stale_bodies() == tuple(large[:2])
    for index, ref in enumerate(large[:2], 200):
        payloads.rewritten(ref.digest, index)
    assert payloads.oldest_index == 3
    payloads.note_needed(200)
    assert payloads.stale_bodies() == tuple(large[2:])
