"""A Byzantine validator sends every single-field mutation of every type of message, also with a new signature."""

from collections import Counter
from contextlib import suppress
from random import Random
from typing import Any, get_args

import pytest
from msgspec.structs import replace

from bftkit.chain import EngineChoice
from bftkit.chain.formats.messages import (
    Blocks,
    Copy,
    EngineMessage,
    Extended,
    FetchVoucher,
    Message,
    Proposal,
    Reply,
    Vote,
    Voucher,
)
from bftkit.chain.protocol.events import Received
from bftkit.chain.protocol.machine import Machine
from bftkit.core.ids import DECODE_ERRORS, canonical
from bftkit.core.statement import SignedMessage, statement_bytes
from bftkit.testing.adversary.mutation import mutations, with_value
from bftkit.testing.faults.disk import SimulatedDisk
from bftkit.testing.simulator.byzantine import signed
from bftkit.testing.simulator.rot import Rot
from bftkit.testing.simulator.world import ChainWorld
from tests.chain.protocol.extensions.oracles import OracleWorld
from tests.chain.worlds import EXACT

ATTACKER, NEWCOMER = 3, 4
ALL = 10**6


class Sweep:
    """Sends the mutations that it has not tried yet just before a genuine message, while the receiver expects it."""

    def __init__(self) -> None:
        self.burst = 1
        self.tried: set[tuple[Any, ...]] = set()
        self._exhausted: set[tuple[type, int]] = set()

    def untried(self, message: Any) -> list[Any]:
        """Return the next mutations. Items of a tuple after the second are like the second."""
        shape, found, ordinals = (type(message), len(canonical(message)) // 32), [], Counter()
        if shape in self._exhausted:
            return []
        for path, value in mutations(message):
            ordinals[path] += 1
            name = (
                type(message),
                tuple(min(step, 1) if isinstance(step, int) else step for step in path),
                ordinals[path],
            )
            if name not in self.tried:
                self.tried.add(name)
                found.append(with_value(message, path, value))
                if len(found) == self.burst:
                    return found
        self._exhausted.add(shape)
        return found

    def send(self, machine: Machine, random: object, message: Any) -> list[Any]:
        found, ordering = self.untried(message), machine.ordering
        if isinstance(message, EngineMessage) and ordering is not None and message.epoch == ordering.epoch:
            for inner in self.untried(ordering.codec.decode(message.data)):
                found.append(replace(message, data=canonical(signed_again(machine, inner, None))))
        valid = [again for each in found if (again := signed_again(machine, each, message)) is not each]
        return [*found, *valid, message]


def signed_again(machine: Machine, changed: Any, genuine: Any) -> Any:
    context = machine.context
    with suppress(*DECODE_ERRORS, AttributeError, OverflowError, TypeError):  # too malformed to be signed
        if (
            isinstance(changed, Proposal)
            and changed.block != genuine.block
            and genuine.block.proposer == context.settings.key
        ):
            return signed(machine, changed.block)
        if isinstance(changed, Vote) and changed.result != genuine.result:
            return Vote(changed.result, context.signing.signature(changed.result.signed_bytes()))
        if isinstance(changed, SignedMessage):
            signature = context.signing.signature(statement_bytes(machine.ordering.domain, changed.statement()))
            return with_value(changed, ("signature",), signature)
    return changed


def run(engine: str, sweep: Sweep, **limits: int) -> None:
    """Take a chain through most of its protocol under attack."""
    rules = {"block_interval_ms": 100, "term_ms": 300, "checkpoint_interval": 2, "timeout_ms": 400, **limits}
    world, seen = ChainWorld((4, 4, 4, 3, 0), engine, EXACT, **rules), {}
    world.changes = lambda height: (world.stakes((5, 4, 4, 3, 0)) if height == 9 else None, None)
    attacker, only_attacker_until_ms = world.corrupt(ATTACKER, sweep.send), 0
    gets_proposals = True

    def overhear(sender, receiver, message) -> bool:
        if sender == ATTACKER:
            return False
        seen[type(message)] = message
        if isinstance(message, Proposal):
            return receiver == ATTACKER and not gets_proposals
        return isinstance(message, Reply) and world.now_ms < only_attacker_until_ms

    world.drops, world.nodes[NEWCOMER].is_retired = overhear, True
    world.use_mempools()
    world.set_busy(is_busy=True)
    world.start()
    world.expect_blocks(6)
    for node in (attacker, world.nodes[0]):
        world.submit(b"a transaction of %d" % node.instance, node.instance)
        node.barrier()
    gets_proposals = False
    world.run(600)
    gets_proposals = True
    for node in (world.nodes[1], attacker):  # each needs vouchers, and then has to catch up
        node.ledger.accepts = lambda block: False
        world.nodes[2].crash(down_us=800_000)
        world.run(900)
        node.ledger.accepts = lambda block: True
        node.crash()
        world.expect_blocks(3)
        only_attacker_until_ms = world.now_ms + 1_000
        node.start()
        world.expect_blocks(1)
    only_attacker_until_ms = world.now_ms + 1_000
    world.join(NEWCOMER, back=world.checks.height - 4)
    world.expect_blocks(1)
    for node in world.nodes:
        node.configure(EngineChoice("hotstuff" if engine == "pbft" else "pbft"))
    world.expect("the swap", lambda: world.checks.engine.name != engine)
    if sweep.burst == ALL:  # the attacker has had no occasion for some types, so it changes the messages of others
        last = world.checks.blocks[world.checks.height].hash
        for message in (*seen.values(), FetchVoucher(last), Voucher(last)):
            for changed in sweep.send(attacker.machine, None, message)[:-1]:
                world.nodes[0].submit(Received(attacker.key, canonical(changed)))
                world.run(1)
    world.expect_blocks(2)


def run_with_shards_extensions_and_repairs(engine: str, sweep: Sweep) -> None:
    """Give the attacker occasions for the messages that a plain chain does not need."""
    world = OracleWorld((4, 4, 4, 3), engine, EXACT, block_interval_ms=100, term_ms=300, coded_above_bytes=0)
    attacker, only_attacker_until_ms = world.corrupt(ATTACKER, sweep.send), 0

    def drops(sender, receiver, message) -> bool:
        if isinstance(message, Extended):
            return receiver == ATTACKER and message.height % 2 == 0  # so it has to ask
        return isinstance(message, Copy) and sender != ATTACKER and world.now_ms < only_attacker_until_ms

    world.drops = drops
    world.set_busy(is_busy=True)
    world.start()
    world.expect_blocks(20)
    for node in (world.nodes[0], attacker):
        only_attacker_until_ms = world.now_ms + 3_000
        rot = Rot(world, node, Random(0))
        rot.damage(2)
        rot.expect_repair()
    world.expect_blocks(2)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
def test_no_single_field_breaks_an_invariant_or_stalls_the_chain(engine):
    """One mutation may hide the next from the receiver, so the bursts grow only as far as is needed to try all."""
    sweep = Sweep()
    small = {"inline_bytes": 8, "collect_above": 2}
    for sweep.burst, limits in ((1, {}), (8, small), (ALL, {}), (ALL, small)):
        run(engine, sweep, **limits)
    for sweep.burst in (1, 8, ALL):
        run_with_shards_extensions_and_repairs(engine, sweep)
    assert set(get_args(Message)) <= {kind for kind, *_ in sweep.tried}


@pytest.mark.slow
def test_no_single_field_of_fetched_blocks_deceives_a_new_node():
    """A false reply ends its request, so each mutation gets a new node, whose only peer is the attacker."""
    world, sweep, replies = ChainWorld((1, 1, 1, 1, 0), "pbft", EXACT, block_interval_ms=100), Sweep(), []
    newcomer, world.nodes[NEWCOMER].is_retired = world.nodes[NEWCOMER], True
    world.set_busy(is_busy=True)
    world.start()
    world.expect_blocks(2)
    for node in world.nodes[:ATTACKER]:
        node.crash()

    def answer(machine: Machine, random: object, message: Any) -> list[Any]:
        if not isinstance(message, Blocks):
            return [message]
        replies.append(sweep.untried(message))
        return replies[-1] or [message]

    world.corrupt(ATTACKER, answer)
    while not replies or replies[-1]:
        newcomer.crash()
        del newcomer.ledger.results[1:]
        newcomer.disk, newcomer.is_retired, count = SimulatedDisk(Random(0)), False, len(replies)
        newcomer.start()
        world.expect("a reply", lambda: len(replies) > count)
        world.run(15)
    assert len(replies) > 100 and newcomer.height >= 2
