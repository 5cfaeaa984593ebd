"""Queues: in order, to one worker at a time, and until a job is acknowledged."""

import contextlib

import pytest
from hypothesis import given, strategies as st

from bftkit import Rejected
from bftkit.apps.replicated.batteries.queue import MAX_WORKER_BYTES, Job, Queue
from tests.apps.replicated.batteries.timed import Timed, at
from tests.apps.replicated.node.blocks import Blocks


def test_each_queue_delivers_its_own_jobs_in_order():
    queues = Timed(Queue)
    for queue, payload in ("a", "first"), ("ab", "other"), ("a", "second"):
        queues.call(Queue.push, queue, payload)
    assert [queues.call(Queue.take, "a", 5).payload for _ in range(2)] == ["first", "second"]
    assert (queues.call(Queue.take, "a", 5), queues.call(Queue.unfinished)) == (None, 3)


def test_a_job_is_delivered_again_after_the_time_of_its_worker_until_it_is_acknowledged():
    queues = Timed(Queue)
    number = queues.call(Queue.push, "a", "work")
    assert queues.call(Queue.take, "a", 5) == queues.call(Queue.peek, "a") == Job(number, "a", "work", at(5), 1)
    queues.seconds = 4.999
    assert queues.call(Queue.take, "a", 5) is None
    queues.seconds = 5
    assert queues.call(Queue.take, "a", 5) == Job(number, "a", "work", at(10), 2)
    assert (queues.call(Queue.ack, number), queues.call(Queue.ack, number)) == (True, False)
    queues.seconds = 60
    assert (queues.call(Queue.take, "a", 5), queues.call(Queue.peek, "a")) == (None, None)


@pytest.mark.full
@given(st.lists(st.sampled_from(["push", "take", "do", "wait"]), max_size=30))
def test_no_job_is_lost_and_none_comes_back_after_its_acknowledgement(steps):
    queues, pushed, done = Timed(Queue), [], []
    for step in steps:
        if step == "push":
            pushed.append(queues.call(Queue.push, "a", ""))
        elif step == "wait":
            queues.seconds += 1
        elif (job := queues.call(Queue.take, "a", 2)) and step == "do":
            assert queues.call(Queue.ack, job.number)
            done.append(job.number)
    queues.seconds += 2
    while job := queues.call(Queue.take, "a", 2):
        done.append(job.number)
    assert sorted(done) == pushed


@pytest.mark.parametrize("limit", ["max_row_bytes", "max_result_bytes"])
def test_the_longest_job_that_can_be_pushed_can_be_taken_and_redelivered(limit):
    chain, payload = Blocks(Queue, **{limit: 2_000}), "a" * 2_000
    while not chain.call(Queue.unfinished):
        with contextlib.suppress(Rejected):
            chain.call(Queue.push, "a", payload := payload[10:])
    for deliveries in (1, 2):
        job = chain.call(Queue.take, "a", 0.1, 0.1, str(deliveries) * MAX_WORKER_BYTES)
        assert (job.payload, job.deliveries) == (payload, deliveries)
        chain.now_ms += 100


def test_a_waiter_cannot_make_the_jobs_of_its_queue_too_long():
    with pytest.raises(Rejected, match="at most 255 bytes, got 256"):
        Timed(Queue).call(Queue.take, "a", 5, 0, "\u00e4" * 128, 1)
