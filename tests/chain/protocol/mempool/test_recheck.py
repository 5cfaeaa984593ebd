"""The recheck after a block is bounded, reaches every transaction, and holds up neither blocks nor the rotation."""

from functools import partial

import pytest

from bftkit.chain import Admission
from bftkit.chain.protocol.events import Admit, Propose, Submitted
from bftkit.chain.protocol.mempool.intake import RECHECK_BYTES
from bftkit.chain.protocol.mempool.recheck import RECHECK_BATCH
from bftkit.chain.protocol.mempool.selector import MIN_WINDOW
from bftkit.errors import EngineError
from bftkit.testing.simulator.ledger import OMITTED
from bftkit.testing.simulator.node import ChainNode
from tests.chain.lone import TICK, TIMEOUT
from tests.chain.protocol.mempool.test_selector import (
    HONEST,
    Leader,
    admit,
    final,
    join,
    reason,
    submit,
    world_with,
)
from tests.chain.protocol.test_ingress import Rig


def backlog(number: int) -> Leader:
    transactions = (b"honest %d" % each for each in range(number))
    return Leader(*transactions, propose=lambda context: join(context.transactions[:2]), max_payload_bytes=1 << 20)


def stop_proposing(rig: Rig) -> None:
    """Leave a validator without its engine. Like a full node, it then makes no selections."""
    rig.machine.epochs.fail(EngineError("it was stopped"))


def test_the_recheck_after_a_block_is_bounded_and_reaches_all():
    rig, rechecked = backlog(1_000), set()
    for _ in range(16):
        rig.admitted = []
        rig.finish()
        assert len(rig.admitted) <= 4 * MIN_WINDOW
        rechecked.update(rig.admitted)
    assert rechecked >= {each.data for each in rig.machine.intake.pool.entries.values()}


def test_a_cancelled_recheck_drops_only_the_transaction_that_has_hung():
    rig = Rig()
    rig.settle(*map(Submitted, HONEST))
    stop_proposing(rig)
    rig.ledger.admit = lambda values: [Admission(), "it hangs"]
    rig.grow()
    assert [each.data for each in rig.machine.intake.pool.entries.values()] == HONEST[:1] + HONEST[2:]


def test_a_cancelled_recheck_of_a_whole_batch_finds_the_transaction_that_hangs():
    class Node(ChainNode):
        def _perform(self, output, store) -> None:
            hangs = isinstance(output, Admit) and self.ledger.height and waiting[5] in output.values
            self.call_us = {"admit": 10**12} if hangs else {}
            super()._perform(output, store)

    world, waiting = world_with(), [OMITTED + b"%d" % each for each in range(40)]
    world.nodes[1].__class__ = Node
    submit(world, *waiting, HONEST[0])
    world.expect("the refusal", lambda: world.checks.height and reason(world, waiting[5]), 30_000)
    assert [each for each in waiting if reason(world, each)] == [waiting[5]]


def test_a_cancelled_recheck_is_divided_until_one_transaction_hangs_alone():
    rig, transactions = Rig(), [b"%d" % each for each in range(40)]
    rig.settle(*map(Submitted, transactions))
    stop_proposing(rig)
    rig.ledger.admit = lambda values: [] if b"5" in values else rig.admit(values)
    rig.grow()
    rig.wait(2 * TIMEOUT)
    assert [each.data for each in rig.machine.intake.pool.entries.values()] == transactions[:5] + transactions[6:]


def with_slow_recheck() -> Leader:
    """Return a validator that is about to lead, with thousands of stale transactions, of which the honest are first."""

    def slow(values):
        rig.now += len(values) * TICK // (2 * RECHECK_BATCH)
        return admit(values)

    rig = Leader(max_payload_bytes=1 << 20)
    rig.change_view(leader=1)
    rig.submit(*(b"honest %d" % each for each in range(200)), *(b"dear %d" % each for each in range(2_000)))
    rig.ledger.admit = slow
    rig.grow()
    return rig


def test_a_slow_recheck_ends_in_time_and_leaves_the_rotation_its_place():
    rig = with_slow_recheck()
    began = rig.now
    rig.change_view(leader=0)
    assert rig.open and rig.now - began < 3 * TICK
    first, second = rig.finish(), rig.finish()
    assert RECHECK_BATCH <= len(first) < 1_000 and second[0].startswith(b"honest")


def test_spent_transactions_do_not_use_up_the_place_of_the_rotation():
    def admit_unspent(values):
        return ["spent" if each.startswith(b"honest, spent") else admit([each])[0] for each in values]

    spent = (b"honest, spent %d" % each for each in range(1_000))
    dear = (b"dear %d" % each for each in range(100))
    rig = Leader(*spent, HONEST[0], *dear, propose=lambda context: join(context.transactions[:2]))
    rig.ledger.admit = admit_unspent
    assert HONEST[0] in rig.finish() + rig.finish()


def test_a_slow_recheck_of_a_full_pool_does_not_keep_propose_from_running():
    def admit_after_gap(values):
        return [Admission(sender=each, sequence=int(each not in HONEST), next_sequence=0) for each in values]

    world = world_with(max_payload_bytes=1 << 20, block_interval_ms=1_000)
    for node in world.nodes:
        node.ledger.admit = admit_after_gap
    submit(world, *(b"waiting %d" % each for each in range(2_000)))
    world.run(2_000)
    for node in world.nodes:
        node.call_us = {"admit": 1_000 * TICK + 1_000}
    for each in HONEST[:3]:
        submit(world, each)
        world.expect("the transaction", partial(lambda one: one in final(world), each), 5_000)


def test_an_idle_node_goes_on_with_the_recheck_a_bounded_size_at_a_time():
    rig, transactions = Rig(), [bytes([65 + number]) * 100_000 for number in range(12)]
    rig.settle(*map(Submitted, transactions))
    rig.admitted = []
    stop_proposing(rig)
    rig.grow()
    assert 0 < 2 * sum(map(len, rig.admitted[:-1])) < 64 * RECHECK_BYTES
    rig.wait(2 * TIMEOUT)
    assert rig.admitted == transactions


@pytest.mark.parametrize("valid_from", [10, 900])
def test_no_transaction_that_a_block_has_invalidated_is_selected(valid_from):
    rig = backlog(1_000)
    rig.ledger.admit = lambda values: [Admission() if int(each[7:]) >= valid_from else "spent" for each in values]
    rig.outputs = [each for each in rig.outputs if not isinstance(each, Propose)]
    rig.finish()
    assert min(int(each[7:]) for call in rig.of_kind(Propose) for each in call.context.transactions) == valid_from
    assert rig.finish()[0] == b"honest %d" % valid_from
