"""A replicated class in a scripted world."""

from random import Random

from msgspec.msgpack import decode

from bftkit import Caller
from bftkit.apps.replicated import Change, Governance, Limits, encode_call
from bftkit.testing.simulator.classes.callers import PATIENT_MS, Callers
from bftkit.testing.simulator.classes.world import ACCOUNTS, ClassWorld
from bftkit.testing.simulator.clock import BEGINNING_MS
from tests.testing.simulator.classes.counters import Counters

ADD = encode_call(Counters.add, "x", 5)


def test_a_node_that_has_missed_an_upgrade_and_a_period_restores_the_result_of_a_call():
    limits = Limits(snapshot_interval_ms=60_000)
    world = ClassWorld(Counters, is_outdated=True, limits=limits, time_ms=BEGINNING_MS, block_interval_ms=1)
    callers, absent, others = Callers(world, Random(0)), world.nodes[3], world.nodes[:3]

    def result_of(call, account="acme"):
        results = []

        def process():
            results.append((yield from callers.call(Caller(account), call, called_us=0)))

        world.spawn(process())
        world.expect("a result", lambda: bool(results))
        return decode(results[0])

    for node in world.nodes:
        node.ledger.keep_blocks = 1
    world.start()
    result_of(world.new_call(ADD))
    absent.crash()
    assert result_of(repeated := world.new_call(ADD, lifetime_ms=PATIENT_MS)) == 10
    for node in others:
        node.ledger.owner = Counters
        node.crash(down_us=1_000)
    for account in ACCOUNTS:
        result_of(world.new_call(encode_call(Governance.approve, Change(version=2, without=[absent.key]))), account)
    world.expect("the upgrade", lambda: all(node.committed.program.version == 2 for node in others))
    for _ in range(5):
        world.skip(600_000)
        world.run(500)  # a leader trusts its clock once its peers have reported theirs
        result_of(world.new_call(ADD))
    absent.start()
    world.expect("the repair", lambda: absent.is_serving and absent.height == world.checks.height)
    assert world.environment.counters["state syncs"] == 1
    for node in others:
        node.crash()
    assert result_of(repeated) == 10
    world.history.check()
