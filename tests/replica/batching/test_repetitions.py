"""A leader has only a few decided batches executed again."""

from typing import Any
from unittest.mock import patch

import msgspec
import pytest

from bftkit.core.batch import BatchBody, BatchRef, make_batch
from bftkit.core.inputs import BatchesAvailable, SuspectLeader
from bftkit.core.outputs import FetchBatches
from bftkit.replica.batching.body_index import BodyIndex
from bftkit.replica.batching.repetitions import REPEATED_US_PER_MS, SAVED_MS, RepetitionAllowances
from bftkit.replica.message_cost import DEAREST_BATCH_US, batch_us
from bftkit.replica.outputs import Execute
from bftkit.testing import Profile, World
from bftkit.testing.byzantine.message_kinds import proposed_batches
from bftkit.testing.byzantine.mutation import with_value
from tests.replica.parts import Host, scripted_spec, settings_of

BUSY = Profile(clients=3, envelopes=40, think_ms=1, checkpoint_interval=512)
"""No batch is discarded, so the leader need not send it again."""
LONG = [make_batch(0, 1, [bytes(400_000)], 1, number=number) for number in range(20)]
AFFORDED = SAVED_MS * REPEATED_US_PER_MS // batch_us(LONG[0]) + 1


def with_decided(bodies: list[BatchBody]) -> Host:
    host = Host(settings_of(spec=msgspec.structs.replace(scripted_spec(), suspects_leaders=True)))
    host.start()
    for body in bodies:
        host.hear(1, body)
        host.commit(body)
    return host


def available(host: Host, proposer: int | None) -> int:
    """Return how many of the decided batches the engine gets for a proposal that names them all."""
    before = len(host.engine.told(BatchesAvailable))
    host.do(FetchBatches(tuple(body.ref for body in LONG), (1, 2, 3), proposer))
    return sum(len(event.refs) for event in host.engine.told(BatchesAvailable)[before:])


def test_a_leader_beyond_its_allowance_is_suspected_and_delays_no_other_one():
    host = with_decided(LONG)
    assert (available(host, 3), available(host, 3)) == (AFFORDED, 0)
    assert {event.member for event in host.engine.told(SuspectLeader)} == {3}
    assert available(host, 2) == AFFORDED
    host.now += 2 * SAVED_MS
    assert available(host, 3) == AFFORDED


@pytest.mark.parametrize("proposer", [None, 0], ids=["of an earlier view", "its own"])
def test_other_proposals_have_no_limit(proposer):
    host = with_decided(LONG)
    assert (available(host, proposer), host.engine.told(SuspectLeader)) == (len(LONG), [])


def test_in_the_long_run_a_leader_gets_its_rate():
    allowances = RepetitionAllowances()
    taken = sum(allowances.take(1, 10_000, now) for now in range(100_000))
    assert taken * 10_000 == pytest.approx((100_000 + SAVED_MS) * REPEATED_US_PER_MS, rel=0.01)


@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
def test_a_leader_has_a_batch_executed_only_a_few_times(engine):
    repeated, executed = list[BatchRef](), list[BatchRef]()

    def repeat(to: int, message: Any) -> list[tuple[int, Any]]:
        field, refs = proposed_batches(message)
        repeated.extend(refs[: not repeated])
        is_new = refs and repeated[0] not in refs
        return [(to, with_value(message, field, (*refs[1:], repeated[0])) if is_new else message)]

    world = World(1, BUSY, engine=engine, replicas=4, byzantine={0: repeat})
    executing = world.checkers.executing

    def note(member: int, execute: Execute) -> None:
        executed.extend(execute.refs * (member == 1))
        executing(member, execute)

    world.checkers.executing = note
    with patch.object(BodyIndex, "price_us", return_value=DEAREST_BATCH_US):
        world.start()
        assert world.events.run(20_000_000, lambda: all(client.done for client in world.clients))
    assert 1 <= executed.count(repeated[0]) <= 4
