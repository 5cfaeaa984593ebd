"""Attacks on the progress and the bounds of a chain that need no fork, each as a scripted scenario."""

from collections import Counter
from functools import partial
from hashlib import sha256
from random import Random
from typing import Any, Literal

import pytest
from msgspec import defstruct, msgpack
from msgspec.structs import replace

from bftkit.chain import Block, Certificate, EngineChoice, Evidence, Executed, Genesis, Header
from bftkit.chain.formats.block import FinalBlock
from bftkit.chain.formats.messages import CODEC, EngineMessage, FetchBlocks, Missing, Status, Transactions, has_type
from bftkit.chain.formats.state import MAX_DEPARTED, ChainState
from bftkit.chain.protocol import events
from bftkit.chain.protocol.ingress import Ingress
from bftkit.chain.protocol.mempool.check import run_check
from bftkit.chain.protocol.mempool.pool import Admission, _sequence_problem
from bftkit.chain.protocol.settings import MempoolRules
from bftkit.errors import ApplicationError
from bftkit.testing.engine_specs import spec_of
from bftkit.testing.simulator.ledger import split
from bftkit.testing.simulator.node import ChainNode
from bftkit.testing.simulator.world import ChainWorld
from tests.chain.lone import Lone
from tests.chain.worlds import EXACT


def key(name) -> bytes:
    return sha256(str(name).encode()).digest()


def after(state: ChainState, genesis: Genesis, powers=None, evidence=()) -> ChainState:
    """Return the state after a block that ends a term, and may name new validators."""
    height, zero = state.height + 1, bytes(32)
    header = Header("a", height, height, zero, zero, zero, zero, 0, zero, state.engine, "1", ends_term=True)
    block = Block(header, b"", state.certificate, evidence)
    result = state.result_of(block, Executed(height, validators=powers), genesis)
    return state.after(FinalBlock(block, Certificate(result, ())), genesis)


# --- Stake that moves ---


@pytest.mark.parametrize("has_new_keys", [False, True])
def test_moving_stake_between_keys_gains_no_turns(has_new_keys):
    random, honest, turns = Random(1), {key(n): 1_000 + 500 * n for n in range(5)}, Counter()

    def mine(height):
        keys = [key((n, height * has_new_keys * (n % 2))) for n in range(8)]
        return honest | dict.fromkeys(keys, 1) | {random.choice(keys): 2_493}

    state = ChainState.at(genesis := Genesis("a", mine(0)))
    for height in range(1, 401):
        turns[state.validators.keys[state.handoff.first_leader] in honest] += 1
        options = [after(state, genesis, mine(height)) for _ in range(8)]
        state = next(
            (each for each in options if each.validators.keys[each.handoff.first_leader] not in honest), options[0]
        )
    assert turns[False] <= 400 * 0.2 + 3


def test_turns_are_in_proportion_to_power_whether_or_not_the_stakes_change():
    state = ChainState.at(genesis := Genesis("a", stakes := {key(n): 100 * n for n in (1, 2, 7)}))
    turns = Counter()
    for height in range(200):
        turns[stakes[state.validators.keys[state.handoff.first_leader]]] += 1
        state = after(state, genesis, stakes | {key(1): 100 + height % 2} if height > 100 else None)
    assert turns == pytest.approx({100: 20, 200: 40, 700: 140}, abs=1)


def test_a_turnover_of_light_keys_neither_inflates_the_state_nor_hides_a_heavy_offender():
    core = {key("core"): 10**6}
    state = ChainState.at(genesis := Genesis("a", core | {key("heavy"): 1_000}))
    state = after(state, genesis, core | {key("heavy"): 1})
    for height in range(12):
        state = after(state, genesis, core | {key((height, n)): 2 for n in range(255)})
    assert len(state.departed) == MAX_DEPARTED
    assert len(msgpack.encode(state)) < 100_000
    assert state.admits_evidence(Evidence(key("heavy"), 1, (b"a", b""), (b"b", b"")), genesis)


def test_a_validator_cannot_report_itself_for_a_height_before_the_genesis():
    state = ChainState.at(genesis := Genesis("a", {key("core"): 1}, initial_height=10))
    offences = [Evidence(key("core"), height, (b"a", b""), (b"b", b"")) for height in (9, 10)]
    assert [state.admits_evidence(each, genesis) for each in offences] == [False, True]


def test_a_forgotten_key_that_returns_cannot_be_reported_for_the_same_offence():
    core, evidence = {key("core"): 10**6}, Evidence(key("light"), 1, (b"a", b""), (b"b", b""))
    state = ChainState.at(genesis := Genesis("a", core | {key("light"): 1}))
    state = after(state, genesis, core, (evidence,))
    for height in range(4):
        state = after(state, genesis, core | {key((height, n)): 2 for n in range(255)})
    assert key("light") not in {*state.departed, *state.offenders}
    assert not after(state, genesis, core | {key("light"): 1}).admits_evidence(evidence, genesis)


# --- Work that never ends ---


class SlowToFail(ChainNode):
    def _perform(self, output, store):
        if isinstance(output, events.Validate) and output.block.payload.startswith(b"bomb"):
            self._later(600_000, self.submit, events.Answered(None, ApplicationError("the last item is malformed")))
        else:
            super()._perform(output, store)


def test_blocks_whose_validation_is_slow_to_raise_do_not_keep_others_from_proposing():
    world = type("World", (ChainWorld,), {"node_type": SlowToFail})()
    liar = world.corrupt(0)
    liar.ledger.propose = lambda context: b"bomb %d" % context.time_ms
    liar._perform = partial(ChainNode._perform, liar)
    world.start()
    world.run(1_000)
    world.submit(b"honest", 1, 2, 3)
    world.expect_blocks(1, within_ms=10_000)
    assert world.checks.blocks[1].payload == b"honest"
    assert any("the last item is malformed" in report.text for report in world.nodes[1].reports)


def test_an_outage_does_not_lengthen_the_next_one():
    world = ChainWorld()
    world.start()
    for name, lost_ms in ((b"first", 90_000), (b"second", 3_000)):
        world.run(2_000)
        world.drops = lambda sender, receiver, message: 0 in (sender, receiver) and not isinstance(message, Status)
        world.submit(name, 1, 2, 3)
        world.run(lost_ms)
        world.drops = None
        world.expect("catch-up", lambda: world.nodes[0].height == world.checks.height, 2_000)


def test_a_level_validator_stops_asking_a_stranger_that_it_has_asked_before():
    lone = Lone()
    lone.hear(4, Status(10**9))
    lone.wait(100)
    for _ in range(5):
        lone.grow(1)
        lone.hear(1, Status(lone.state.height))
        lone.wait(50)
        lone.hear(4, Status(10**9))
        lone.hear(4, Missing(FetchBlocks(lone.state.height + 1)))
        lone.wait(400)  # longer than twice its reply time
    sent = (each for each in lone.outputs if isinstance(each, events.Send) and lone.keys[4] in (each.peers or ()))
    assert sum(has_type(each.data, FetchBlocks) for each in sent) == 1


class NarrowLinks(ChainWorld):
    """Each link is a queue that carries 256 KiB a second."""

    def _send(self, instance, peers, data):
        clock = self.environment.events
        for node in self.nodes:
            if node.instance != instance and (peers is None or node.key in peers):
                link = instance, node.instance
                self.free_at[link] = max(clock.now_us, self.free_at[link]) + len(data) * 10**6 // (256 << 10)
                clock.after(self.free_at[link] - clock.now_us, self.network.send, *link, data)


@pytest.mark.full
def test_gossip_does_not_congest_narrow_links_for_good():
    world = NarrowLinks((1, 1, 1, 1), "pbft", EXACT, block_interval_ms=1_000, max_payload_bytes=140_000)
    world.free_at = Counter()
    world.use_mempools(16 << 20)
    world.start()
    world.run(2_000)
    for node in range(4):
        for number in range(16):
            world.submit(bytes([65 + node, 65 + number]).ljust(65_000, b"x"), node)
    world.run(1_000)
    world.expect("empty pools", lambda: not any(node.machine.intake.pool.entries for node in world.nodes), 90_000)


@pytest.mark.full
def test_a_backlog_is_offered_again_only_as_far_as_the_next_block_can_take_it():
    world, repeated = ChainWorld((1, 1, 1, 1), "pbft", EXACT, max_payload_bytes=3_300), set()
    world.use_mempools(1 << 20)
    world.start()
    world.drops = lambda _, __, message: isinstance(message, EngineMessage)
    for number in range(20):
        world.submit(bytes([65 + number]).ljust(1_000, b"x"), 0)
    world.run(3_000)

    def drops(_, __, message):
        repeated.update(message.transactions if isinstance(message, Transactions) else ())
        return isinstance(message, EngineMessage)

    world.drops = drops
    world.run(10_000)
    assert len(repeated) == 3


@pytest.mark.full
def test_checks_that_all_have_one_shard_fit_into_its_channel():
    lone = Lone(mempool=MempoolRules(bytes, split, 1 << 24, 4_096))
    ingress, same_shard = Ingress(lone.machine, 64, lambda *signed: None), []
    for number in range(10**6):
        same_shard += [b"%d" % number] * (sha256(b"%d" % number).digest()[0] == 0)
    batches = (Transactions(1, tuple(same_shard[at : at + 1_000])) for at in range(0, 3_000, 1_000))
    inputs: list[Any] = [events.Received(lone.keys[at], CODEC.encode(batch)) for at, batch in enumerate(batches, 1)]
    for _ in range(200):
        outputs = ingress.turn(inputs, lone.now, lone.now)
        lone.perform_outputs(outputs)
        inputs = [events.Worked(each.shard, []) for each in outputs if isinstance(each, events.Work)]
    assert len(lone.machine.intake.pool.entries) == 3_000


# --- Values that cannot be printed ---


@pytest.mark.parametrize("error", [KeyError(1 << 20_000), type("Panic", (BaseException,), {})()], ids=["huge", "panic"])
def test_any_failure_of_the_check_is_a_refusal(error):
    def check(data):
        raise error

    assert run_check(check, b"").problem.startswith(type(error).__name__)


def test_a_huge_sequence_number_is_refused():
    assert "has been used" in str(_sequence_problem(Admission(sender="a", sequence=-(1 << 20_000), next_sequence=0)))


# --- Upgrades ---


def test_another_version_of_the_running_engine_is_refused_and_loses_nothing():
    world = ChainWorld()
    node = world.nodes[0]
    world.start()
    world.set_busy(is_busy=True)
    world.expect_blocks(3)
    node.crash()
    node.plugins["pbft"] = replace(spec_of("pbft"), version="newer")
    node.start()
    world.run(600)
    assert "of pbft, but version newer is installed" in str(node.machine.epochs.error)
    node.crash()
    node.plugins.clear()
    node.start()
    world.nodes[1].crash()
    world.expect_blocks(3)


def test_the_version_of_the_engine_outlasts_a_change_of_stakes():
    world = ChainWorld()
    world.changes = lambda height: (world.stakes((10, 10, 10, 11)) if height == 1 else None, None)
    upgraded = world.nodes[:2]
    world.start()
    world.submit(b"first", 0, 1, 2, 3)
    world.run(3000)
    assert upgraded[0].machine.state.epoch == world.checks.height  # the new epoch has no records yet
    for version in ("newer", spec_of("pbft").version):
        for node in upgraded:
            node.plugins["pbft"] = replace(spec_of("pbft"), version=version)
            node.crash()
            node.start()
            world.run(600)
            assert (node.machine.epochs.error is None) == (version != "newer")
    world.set_busy(is_busy=True)
    world.expect_blocks(3)


def test_a_new_validator_learns_the_version_of_the_engine_from_the_blocks():
    world = ChainWorld((1, 1, 1, 1, 0))
    world.changes = lambda height: (world.stakes((9, 9, 9, 9, 1)) if height == 2 else None, None)
    node = world.nodes[4]
    node.plugins["pbft"] = replace(spec_of("pbft"), version="newer")
    world.set_busy(is_busy=True)
    world.start()
    world.expect_blocks(5)
    assert "of pbft, but version newer is installed" in str(node.machine.epochs.error)


def test_a_swap_by_the_application_waits_until_the_versions_agree():
    world = ChainWorld()
    world.checks.reported, newer = lambda _: None, replace(spec_of("hotstuff"), version="newer")
    world.changes = lambda height: (None, ("hotstuff", {}) if height == 3 else None)
    world.nodes[0].plugins["hotstuff"] = world.nodes[1].plugins["hotstuff"] = newer
    world.set_busy(is_busy=True)
    world.start()
    world.run(10_000)
    assert world.checks.height == 3
    for node in world.nodes[2:]:
        node.plugins["hotstuff"] = newer
        node.crash()
        node.start()
    world.expect_blocks(3)
    assert world.checks.engine.name == "hotstuff"


def test_a_release_may_change_the_default_of_an_option():
    world, spec = ChainWorld(), spec_of("pbft")
    options = defstruct("Options", [("retransmit_ms", int, 200)], bases=(spec.options_type,), frozen=True)
    world.set_busy(is_busy=True)
    world.start()
    for node in world.nodes:
        world.expect_blocks(3)
        node.plugins["pbft"] = replace(spec, options_type=options)
        node.crash()
        node.start()
    world.expect_blocks(3)


def test_a_validator_with_another_plugin_follows_a_change_of_stakes():
    world = ChainWorld(engine_options={"retransmit_ms": 200})
    world.checks.reported, node = lambda _: None, world.nodes[0]
    world.changes = lambda height: (world.stakes((10, 10, 10, 11 + height % 2)), None)
    world.set_busy(is_busy=True)
    world.start()
    world.expect_blocks(3)
    node.may_halt = True
    fields = [("retransmit_ms", Literal[250], 250)]
    narrower = defstruct("Options", fields, bases=(spec_of("pbft").options_type,), frozen=True)
    node.plugins["pbft"] = replace(spec_of("pbft"), version="newer", options_type=narrower)
    node.engine = EngineChoice("pbft")
    node.crash()
    node.start()
    height = node.height + 5
    world.expect("further blocks", lambda: node.height >= height)


class SlowRecheck(ChainNode):
    """A correct node needs more than a timeout to check its pool again."""

    admitted: frozenset[bytes] = frozenset()

    def _perform(self, output, store) -> None:
        if isinstance(output, events.Admit):
            is_recheck = not self.admitted.isdisjoint(output.values)
            self.admitted = self.admitted.union(output.values)
            self.call_us = {"admit": 1_500_000} if is_recheck else {}
        super()._perform(output, store)


class SlowWorld(ChainWorld):
    node_type = SlowRecheck


def test_a_proposer_that_skips_the_recheck_of_its_pool_gains_no_turns():
    def admit(transactions):
        return [Admission(sender=each, sequence=5 * (each == b"gap"), next_sequence=0) for each in transactions]

    world = SlowWorld((1, 1, 1, 1), "pbft", EXACT)
    world.use_mempools(1 << 18)
    liar = world.corrupt(0)
    liar.mempool, liar.ledger.propose = None, lambda context: b""
    for node in world.nodes:
        node.ledger.admit = admit
    world.start()
    for node in world.correct:  # it waits for a sequence number that never comes
        node.submit(events.Received(liar.key, CODEC.encode(Transactions(1, (b"gap",)))))
    world.run(3_000)
    world.submit(b"honest \xff", 1)
    blocks = world.checks.blocks
    world.expect("a correct block", lambda: any(b"honest" in each.payload for each in blocks.values()), 12_000)
