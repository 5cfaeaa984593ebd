"""Queues: in order, to one worker at a time, and until a job is acknowledged."""

import pytest
from hypothesis import given, strategies as st

from bftkit.apps.replicated.batteries.queue import Job, Queue
from tests.apps.replicated.batteries.timed import Timed, at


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
