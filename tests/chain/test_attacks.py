"""Attacks on the progress and the bounds of a chain that need no fork, each as a scripted scenario."""

from collections import Counter
from hashlib import sha256
from random import Random
from types import SimpleNamespace
from typing import Any, Literal
from unittest.mock import patch

import pytest
from msgspec import defstruct, msgpack
from msgspec.structs import replace

from bftkit.chain import Block, Certificate, EngineChoice, Evidence, Genesis, Header, ValidatorSet
from bftkit.chain.protocol import events
from bftkit.chain.protocol.block import FinalBlock
from bftkit.chain.protocol.context import MempoolRules
from bftkit.chain.protocol.engines import _leaders, check_usable
from bftkit.chain.protocol.ingress import Ingress
from bftkit.chain.protocol.mempool.intake import run_check
from bftkit.chain.protocol.mempool.pool import Admission, _sequence_problem
from bftkit.chain.protocol.messages import CODEC, Blocks, EngineMessage, FetchBlocks, Status, Transactions, has_type
from bftkit.chain.protocol.peers import SERVING_TIMEOUTS
from bftkit.chain.protocol.state import MAX_DEPARTED, ChainState, Epoch
from bftkit.chain.protocol.turns import MAX_WAITS, Turns
from bftkit.errors import ApplicationError, EngineError
from bftkit.testing.engine_specs import spec_of
from bftkit.testing.simulator.byzantine import signed
from bftkit.testing.simulator.node import ChainNode
from bftkit.testing.simulator.world import ChainWorld
from tests.chain.lone import Lone
from tests.chain.parts import public_key
from tests.chain.test_costs import EXACT


def key(name) -> bytes:
    return sha256(str(name).encode()).digest()


def after(state: ChainState, genesis: Genesis, powers=None, evidence=()) -> ChainState:
    """Return the state after a block that names new validators."""
    validators, height = powers and ValidatorSet.of(powers), state.height + 1
    zero = bytes(32)
    header = Header("a", height, height, zero, zero, zero, zero, b"", zero, zero, state.epoch.engine, "1", validators)
    block = Block(header, b"", state.certificate, evidence)
    return state.after(FinalBlock(block, Certificate(height, block.hash, ())), genesis)


# --- Stake that moves ---


@pytest.mark.parametrize("has_new_keys", [False, True])
def test_moving_stake_between_keys_gains_no_turns(has_new_keys):
    random, honest, turns = Random(1), {key(n): 1_000 + 500 * n for n in range(5)}, Counter()

    def mine(height):
        keys = [key((n, height * has_new_keys * (n % 2))) for n in range(8)]
        return honest | dict.fromkeys(keys, 1) | {random.choice(keys): 2_493}

    state = ChainState.at(genesis := Genesis("a", mine(0)))
    for height in range(1, 401):
        turns[state.validators.keys[state.first_proposer] in honest] += 1
        options = [after(state, genesis, mine(height)) for _ in range(8)]
        state = next((each for each in options if each.validators.keys[each.first_proposer] not in honest), options[0])
    assert turns[False] <= 400 * 0.2 + 3


def test_turns_are_in_proportion_to_power_whether_or_not_the_stakes_change():
    state = ChainState.at(genesis := Genesis("a", stakes := {key(n): 100 * n for n in (1, 2, 7)}))
    turns = Counter()
    for height in range(200):
        turns[stakes[state.validators.keys[state.first_proposer]]] += 1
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
    assert state.admits_evidence(Evidence(key("heavy"), 1, "vote", (b"a", b""), (b"b", b"")), genesis)


def test_a_forgotten_key_that_returns_cannot_be_reported_for_the_same_offence():
    core, evidence = {key("core"): 10**6}, Evidence(key("light"), 1, "vote", (b"a", b""), (b"b", b""))
    state = ChainState.at(genesis := Genesis("a", core | {key("light"): 1}))
    state = after(state, genesis, core, (evidence,))
    for height in range(4):
        state = after(state, genesis, core | {key((height, n)): 2 for n in range(255)})
    assert key("light") not in {*state.departed, *state.offenders}
    assert not after(state, genesis, core | {key("light"): 1}).admits_evidence(evidence, genesis)


def test_a_few_recent_voters_do_not_lead_all_first_views():
    validators = ValidatorSet.of(dict.fromkeys(map(key, range(4)), 1))
    leaders = _leaders(Epoch(1, bytes(32), validators, Genesis("a", validators.powers).engine_choice, (key(0),)))
    assert len({leaders.leader(view) for view in range(4)}) == 4


# --- Work that never ends ---


class SlowToFail(ChainNode):
    def _perform(self, output, store):
        if isinstance(output, events.Validate) and output.block.payload.startswith(b"bomb"):
            self._later(600_000, self.submit, events.Answered(None, ApplicationError("the last item is malformed")))
        else:
            super()._perform(output, store)


def test_blocks_whose_validation_is_slow_to_raise_do_not_keep_others_from_proposing():
    world = type("World", (ChainWorld,), {"node_type": SlowToFail})()
    world.start()
    world.submit(b"first", 0, 1, 2, 3)
    world.expect_blocks(1)
    world.run(2_000)
    liar = world.corrupt(3).machine
    state, context = liar.state, liar.context
    start = "simulated", state.height + 1, context.wall_ms, context.key, state.certificate.block_hash
    header = Header(
        *start, bytes(32), bytes(32), liar.result.app_hash, state.validators.hash, state.hash(), state.epoch.engine, "1"
    )
    one, two = (signed(liar, Block(header, payload, state.certificate)) for payload in (b"bomb 1", b"bomb 2"))
    for node in world.nodes[:3]:
        for message in (one, Status(state.height, two.block.hash), two):
            node.submit(events.Received(context.key, CODEC.encode(message)))
    world.nodes[3].crash()
    world.run(1_000)
    world.submit(b"honest", 0, 1, 2)
    world.expect_blocks(1, within_ms=10_000)


def test_an_outage_does_not_lengthen_the_next_one():
    world = ChainWorld()
    world.start()
    for name, lost_ms in ((b"first", 90_000), (b"second", 3_000)):
        world.run(2_000)
        world.drops = lambda sender, receiver, message: 0 in (sender, receiver) and not isinstance(message, Status)
        world.submit(name, 1, 2, 3)
        world.run(lost_ms)
        world.drops = None
        world.expect("catch-up", lambda: world.nodes[0].height == world.checks.height, 2 * SERVING_TIMEOUTS * 500)


def test_a_level_validator_stops_asking_a_stranger_that_it_has_asked_before():
    lone = Lone()
    lone.hear(4, Status(10**9))
    lone.wait(100)
    for _ in range(5):
        lone.grow(1)
        lone.hear(1, Status(lone.state.height))
        lone.hear(1, Blocks(()))
        lone.wait(50)
        lone.hear(4, Status(10**9))
        lone.hear(4, Blocks(()))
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
    lone = Lone(mempool=MempoolRules(bytes, 1 << 24, 4_096))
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

    assert run_check(check, b"")[1].startswith(type(error).__name__)


def test_a_huge_sequence_number_is_refused():
    assert "has been used" in str(_sequence_problem(Admission(sender="a", sequence=-(1 << 20_000), next_sequence=0)))


def test_many_light_keys_that_stay_silent_delay_a_block_by_a_bounded_time():
    world, random = ChainWorld((10_000,) * 4), Random(1)
    silent = {random.randbytes(32): 1 for _ in range(40)}
    world.changes = lambda height: ({**world.stakes((10_000,) * 4), **silent} if height == 1 else None, None)
    world.start()
    world.set_busy(is_busy=True)
    world.expect_blocks(3)
    node = world.nodes[0].machine
    turns, timeout = node.height.turns, node.context.timeout_ms
    # An attacker can choose keys that come first, and keep them from being away by sending statuses.
    turns.proposers = (*silent, *(key for key in turns.proposers if key not in silent))
    turns._peers = SimpleNamespace(is_away=lambda _: False, status_at=lambda *_: None)
    node.context.now += MAX_WAITS * timeout
    assert turns.has_begun(turns.proposers[-1])


# --- Upgrades ---


def test_another_version_of_the_running_engine_is_refused_and_loses_nothing():
    world = ChainWorld()
    node = world.nodes[0]
    world.start()
    world.set_busy(is_busy=True)
    world.expect_blocks(3)
    node.crash()
    node.plugins["pbft"] = replace(spec_of("pbft"), version="2")
    node.start()
    assert "runs version 1 of pbft, but version 2 is installed" in str(node.machine.engine_error)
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
    assert upgraded[0].machine.state.epoch.number == world.checks.height  # the new epoch has no records yet
    for version in ("2", "1"):
        for node in upgraded:
            node.plugins["pbft"] = replace(spec_of("pbft"), version=version)
            node.crash()
            node.start()
            assert (node.machine.engine_error is None) == (version == "1")
    world.set_busy(is_busy=True)
    world.expect_blocks(3)


def test_a_new_validator_learns_the_version_of_the_engine_from_the_blocks():
    world = ChainWorld((1, 1, 1, 1, 0))
    world.changes = lambda height: (world.stakes((9, 9, 9, 9, 1)) if height == 2 else None, None)
    node = world.nodes[4]
    node.plugins["pbft"] = replace(spec_of("pbft"), version="2")
    world.set_busy(is_busy=True)
    world.start()
    world.expect_blocks(5)
    assert "runs version 1 of pbft, but version 2 is installed" in str(node.machine.engine_error)


def test_a_swap_by_the_application_waits_until_the_versions_agree():
    world = ChainWorld()
    world.checks.reported, newer = lambda _: None, replace(spec_of("hotstuff"), version="2")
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
    options = defstruct("Options", [("batches_per_proposal", int, 8)], bases=(spec.options_type,), frozen=True)
    world.set_busy(is_busy=True)
    world.start()
    for node in world.nodes:
        world.expect_blocks(3)
        node.plugins["pbft"] = replace(spec, options_type=options)
        node.crash()
        node.start()
    world.expect_blocks(3)


def test_a_validator_with_another_plugin_follows_a_change_of_stakes():
    world = ChainWorld(engine_options={"batches_per_proposal": 8})
    world.checks.reported, node = lambda _: None, world.nodes[0]
    world.changes = lambda height: (world.stakes((10, 10, 10, 11 + height % 2)), None)
    world.set_busy(is_busy=True)
    world.start()
    world.expect_blocks(3)
    node.may_halt = True
    fields = [("batches_per_proposal", Literal[16], 16)]
    narrower = defstruct("Options", fields, bases=(spec_of("pbft").options_type,), frozen=True)
    node.plugins["pbft"] = replace(spec_of("pbft"), version="2", options_type=narrower)
    node.engine = EngineChoice("pbft")
    node.crash()
    node.start()
    height = node.height + 5
    world.expect("further blocks", lambda: node.height >= height)


def test_options_that_a_change_of_stakes_could_make_unusable_are_refused():
    equal = ValidatorSet.of({public_key(number): 1 for number in range(1, 6)})
    choice = EngineChoice.of("hotstuff", {"rules": "three_chain", "timeout_cap_factor": 1, "retransmit_ms": 1_000})
    with pytest.raises(EngineError, match="with unequal voting powers"):
        check_usable(spec_of("hotstuff"), choice, equal)


class SlowRecheck(ChainNode):
    """A correct node needs more than a turn to check its pool again."""

    def _perform(self, output, store) -> None:
        if isinstance(output, events.Admit) and self.machine.intake.is_rechecking:
            return self._later(1_500_000, self._call, output, store)
        return super()._perform(output, store)


class SlowWorld(ChainWorld):
    node_type = SlowRecheck


def test_a_proposer_that_skips_the_recheck_of_its_pool_gains_no_turns():
    def admit(transactions):
        return [Admission(sender=each, sequence=5 * (each == b"gap"), next_sequence=0) for each in transactions]

    world = SlowWorld((1, 1, 1, 1), "pbft", EXACT)
    world.use_mempools(1 << 18)
    liar, is_own_turn = world.corrupt(3), Turns.is_own_turn
    liar.mempool, liar.ledger.propose = None, lambda context: b""
    for node in world.nodes:
        node.ledger.admit = admit
    with patch.object(Turns, "is_own_turn", lambda turns: turns._context.key == liar.key or is_own_turn(turns)):
        world.start()
        for node in world.correct:  # it waits for a sequence number that never comes
            node.submit(events.Received(liar.key, CODEC.encode(Transactions(1, (b"gap",)))))
        world.run(3_000)
        world.submit(b"honest \xff", 0)
        blocks = world.checks.blocks
        world.expect("a correct block", lambda: any(b"honest" in each.payload for each in blocks.values()), 12_000)
