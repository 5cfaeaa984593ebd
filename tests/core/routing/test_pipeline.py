"""The worker pipeline routes by key, runs one job per worker, and never leaves a ticket pending."""

from bftkit.core import ShardRouter, WorkerPipeline


def test_items_go_to_the_shard_of_their_key_in_order():
    pipeline, keys = WorkerPipeline(3, [100], 100, 10), [bytes([number % 20]) for number in range(60)]
    pipeline.submit((key, 0, key) for key in keys)
    expected = {shard: [key for key in keys if ShardRouter(3).shard_of(key) == shard] for shard in range(3)}
    assert pipeline.dispatch(0) == expected
    assert pipeline.routed == list(map(len, expected.values()))


def test_a_worker_runs_one_job_at_a_time_and_overflow_is_skipped():
    pipeline = WorkerPipeline(1, [3], 2, 10)
    ticket = pipeline.submit((b"", 0, item) for item in "abcd")
    assert (pipeline.dispatch(0), pipeline.dispatch(1), ticket.pending) == ({0: ["a", "b"]}, {}, 3)
    pipeline.complete(0)
    assert (pipeline.dispatch(2), ticket.pending, pipeline.routed) == ({0: ["c"]}, 1, [3])


def test_a_worker_that_timed_out_is_skipped_until_it_answers():
    pipeline = WorkerPipeline(1, [3], 1, 10)
    ticket = pipeline.submit((b"", 0, item) for item in "abc")
    pipeline.dispatch(5)
    assert (pipeline.expire(14), ticket.pending) == (15, 3)
    assert (pipeline.expire(15), ticket.pending, pipeline.depth) == (None, 0, 0)
    assert pipeline.submit([(b"", 0, "d")]).pending == 0
    pipeline.complete(0)
    assert (pipeline.submit([(b"", 0, "e")]).pending, ticket.pending) == (1, 0)
