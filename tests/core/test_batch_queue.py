"""Batches wait in the order of the offers."""

from hashlib import sha256

from hypothesis import given, strategies as st
from msgspec.structs import replace

from bftkit.core.batch import BatchRef
from bftkit.core.batch_queue import PendingBatches


def ref(number: int) -> BatchRef:
    return BatchRef(sha256(b"%d" % number).digest(), number % 4, 1, 1)


def queue_of(*numbers: int) -> PendingBatches:
    pending = PendingBatches()
    for number in numbers:
        pending.add(ref(number))
    return pending


@given(st.lists(st.integers(0, 20)), st.integers(1, 7))
def test_everything_is_taken_once_and_in_order(numbers, at_once):
    pending, unique = queue_of(*numbers), list(map(ref, dict.fromkeys(numbers)))
    assert (len(pending), list(pending)) == (len(unique), unique)
    taken = []
    while chunk := pending.take(at_once):
        assert len(chunk) <= at_once
        taken += chunk
    assert taken == unique
    assert not pending


def test_a_batch_is_discarded_from_anywhere():
    pending = queue_of(1, 2, 3)
    pending.discard(ref(2).digest)
    pending.discard(ref(2).digest)
    assert pending.take(5) == [ref(1), ref(3)]


def test_chosen_batches_stay_in_the_queue():
    pending = queue_of(1, 2, 3, 4)
    assert pending.choose(2, {ref(2).digest}) == [ref(1), ref(3)]
    assert len(pending) == 4


def test_a_reference_is_held_only_with_all_its_fields():
    assert queue_of(1).holds(ref(1))
    assert not queue_of(1).holds(replace(ref(1), number=7))
