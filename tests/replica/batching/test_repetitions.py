"""A leader has only a few decided batches executed again."""

from collections import Counter
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

from bftkit.core.batch import BatchBody, BatchRef, Flaw, make_batch
from bftkit.core.inputs import BatchesAvailable, SuspectLeader
from bftkit.core.outputs import FetchBatches
from bftkit.replica.batching.body_index import BodyIndex
from bftkit.replica.batching.repetitions import REPEATED_US_PER_MS, SAVED_MS, RepetitionAllowances
from bftkit.replica.message_cost import DEAREST_BATCH_US, batch_us
from bftkit.replica.messages import OfferBodies
from bftkit.replica.outputs import Execute
from bftkit.testing import Profile, World
from bftkit.testing.byzantine.message_kinds import proposed_batches
from bftkit.testing.byzantine.mutation import with_value
from bftkit_hotstuff.messages import Proposal, block_of
from tests.replica.parts import Host, body_of, scripted_spec, settings_of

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


def test_no_member_inherits_a_debt_with_its_index_in_the_next_epoch():
    host = with_decided(LONG)
    assert (available(host, 3), available(host, 3)) == (AFFORDED, 0)
    host.replica.dissemination.enter_epoch()
    assert available(host, 3) == AFFORDED


@pytest.mark.parametrize("proposer", [None, 0], ids=["of an earlier view", "its own"])
def test_other_proposals_have_no_limit(proposer):
    host = with_decided(LONG)
    assert (available(host, proposer), host.engine.told(SuspectLeader)) == (len(LONG), [])


def test_offers_have_a_leader_repeat_only_half_of_what_it_can_pay_for():
    host = Host(settings_of())
    host.start()
    for body in LONG:
        host.do(FetchBatches((body.ref,), (1,)))
        host.hear(1, msgspec.structs.replace(body, flaw=Flaw.IN_SESSION))
    host.hear(3, OfferBodies(tuple(body.ref for body in LONG), 99))
    assert len(host.replica.mempool.uncommitted) == AFFORDED // 2


def test_short_batches_from_before_a_restart_are_cheap():
    body = body_of("short")
    assert with_decided([body]).restarted().replica.bodies.price_us(body.ref.digest) == batch_us(body)


def test_in_the_long_run_a_leader_gets_its_rate():
    allowances = RepetitionAllowances()
    taken = sum(allowances.take(1, 10_000, now) for now in range(100_000))
    assert taken * 10_000 == pytest.approx((100_000 + SAVED_MS) * REPEATED_US_PER_MS, rel=0.01)


def most_executions(world: World) -> int:
    """Serve all clients; return how often a correct member has executed the batch that it has executed most often."""
    executed, executing = Counter[bytes](), world.checkers.executing

    def note(member: int, execute: Execute) -> None:
        executed.update(ref.digest for ref in execute.refs if member == 1)
        executing(member, execute)

    world.checkers.executing = note
    world.start()
    assert world.events.run(20_000_000, lambda: all(client.done for client in world.clients))
    return max(executed.values())


@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
def test_a_leader_has_a_batch_executed_only_a_few_times(engine):
    repeated = list[BatchRef]()

    def repeat(to: int, message: Any) -> list[tuple[int, Any]]:
        field, refs = proposed_batches(message)
        repeated.extend(() if repeated else refs[:1])
        is_new = refs and repeated[0] not in refs
        return [(to, with_value(message, field, (*refs[1:], repeated[0])) if is_new else message)]

    with patch.object(BodyIndex, "price_us", return_value=DEAREST_BATCH_US):
        assert most_executions(World(1, BUSY, engine=engine, replicas=4, byzantine={0: repeat})) <= 3


def test_a_hotstuff_leader_cannot_repeat_the_batches_of_the_block_before():
    def repeat(to: int, message: Any) -> list[tuple[int, Any]]:
        tree = world.nodes[0].replica.engine.state.tree
        parent = tree.nodes.get(block_of(message.block.justify)) if isinstance(message, Proposal) else None
        if parent is None or not parent.block.refs:
            return [(to, message)]
        return [(to, with_value(message, proposed_batches(message)[0], parent.block.refs))]

    world = World(1, BUSY, engine="hotstuff", replicas=4, byzantine={0: repeat})
    assert most_executions(world) == 1
