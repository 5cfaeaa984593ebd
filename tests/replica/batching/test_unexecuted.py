"""Backpressure: while many commits wait for execution, requests stay in the fair queue."""

from __future__ import annotations

import pytest

from bftkit.core.batch import BatchBody
from bftkit.core.inputs import BatchesAvailable
from bftkit.replica.inputs import Executed
from tests.replica.parts import body_of, envelope, open_session, refusals
from tests.replica.test_replica import fresh


def made(host) -> int:
    """Batches that were sent to member 1."""
    return sum(isinstance(message, BatchBody) for to, message in host.sent if to == 1)


@pytest.mark.parametrize("limit", [{"unexecuted_bytes": 50}, {"unexecuted_commands": 0}])
def test_under_backpressure_one_batch_is_made_at_a_time(limit):
    host = fresh(**limit)
    host.request(open_session())
    host.commit(*host.engine.told(BatchesAvailable)[-1].refs)
    host.executing = False
    body = body_of("x" * 100)
    host.hear(1, body)
    host.commit(body)
    before, waiting = made(host), host.replica.mempool
    assert refusals(host.request(envelope((1, 0), 1, [b"a"]))) == []
    assert (made(host), waiting.waiting_requests) == (before + 1, 0), "or one that lies could keep all others from it"
    for first in (2, 3):
        assert refusals(host.request(envelope((1, 0), first, [b"a"]))) == []
    host.commit(*host.engine.told(BatchesAvailable)[-1].refs)
    assert (made(host), waiting.waiting_requests) == (before + 1, 2), "it is decided, and not executed"
    host.step(Executed(0, 3))
    assert (made(host), waiting.waiting_requests) == (before + 2, 0)


def test_a_batch_counts_with_no_more_commands_than_fit_into_it():
    host, body = fresh(), body_of("x" * 10, count=1_000_000)
    host.executing = False
    host.hear(1, body)
    host.commit(body)
    assert host.replica.commits.unreported == (body.ref.size // 2, body.ref.size)
    assert not host.replica.dissemination.execution_lags()


def test_unreported_bytes_are_those_of_unconfirmed_positions():
    host = fresh()
    host.executing = False
    bodies = [body_of("x" * size) for size in (10, 20, 30)]
    commits = host.replica.commits
    for body in bodies:
        host.hear(1, body)
        host.commit(body)
    assert commits.unreported == (3, sum(body.ref.size for body in bodies))
    host.step(Executed(0, 2))
    assert commits.unreported == (1, bodies[2].ref.size)
    host.step(Executed(0, 3))
    assert commits.unreported == (0, 0)
