"""Who runs the stateless check, and in which batches."""

from bftkit.chain.protocol.events import Admit, Worked
from bftkit.chain.protocol.mempool.checker import CHECKS_BESIDE_WORKERS, CHECKS_PER_TURN, JOB_SIZES
from bftkit.chain.protocol.tasks import MIN_ITEMS
from tests.chain.protocol.test_ingress import Rig, batch


def test_the_node_checks_a_share_only_when_its_worker_has_all_the_jobs_that_it_takes():
    rig = Rig(workers=1)
    rig.settle(rig.message(1, batch(sum(JOB_SIZES))))
    assert (tuple(len(job.tasks) for job in rig.jobs), rig.checked) == (JOB_SIZES, [])
    rig.turn(rig.message(2, batch(100, b"more")))
    assert (len(rig.jobs), len(rig.checked)) == (len(JOB_SIZES), CHECKS_BESIDE_WORKERS)


def test_slow_checks_are_left_to_the_worker_in_short_jobs():
    rig = Rig(workers=1)
    rig.settle(rig.message(1, batch(20)))
    rig.work(rig.jobs[0], seconds=0.1)
    rig.checked.clear()
    rig.settle(rig.message(2, batch(1, b"lone")))
    rig.settle(rig.message(1, batch(500, b"more")))
    assert ([len(job.tasks) for job in rig.jobs], rig.checked) == ([1, MIN_ITEMS, MIN_ITEMS], [])
    while rig.jobs:
        rig.work(rig.jobs[0], seconds=0.1)
    assert len(rig.admitted) == 521


def test_votes_do_not_wait_behind_a_workers_transactions():
    rig = Rig(workers=1)
    rig.settle(rig.message(1, batch(sum(JOB_SIZES))))
    block = rig.block()
    rig.turn(*[rig.message(peer, rig.vote(peer, block)) for peer in (1, 2)] * 4)
    assert list(rig.machine.votes.next.first) == rig.keys[1:3]


def test_the_jobs_of_a_dead_worker_do_not_lengthen_a_turn():
    rig = Rig(workers=1)
    rig.settle(rig.message(1, batch(sum(JOB_SIZES))))
    rig.turn(*(Worked(job.shard, []) for job in rig.jobs))
    assert len(rig.checked) == CHECKS_PER_TURN
    rig.settle()
    assert rig.admitted == list(batch(sum(JOB_SIZES)).transactions)


def test_a_batch_that_takes_several_turns_needs_one_stateful_check():
    rig = Rig()
    rig.settle(rig.message(1, batch(200)))
    assert [len(call.values) for call in rig.of_kind(Admit)] == [200]
