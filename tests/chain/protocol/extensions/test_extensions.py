"""Vote extensions on simulated chains, by our own rules and by CometBFT's."""

from functools import partial
from itertools import pairwise, product

import pytest

from bftkit.chain import EngineChoice
from bftkit.chain.formats.extensions import cometbft_extension_bytes
from bftkit.chain.formats.messages import CODEC, Extended, FetchExtension, Vote
from bftkit.chain.protocol.events import Received, ValidateExtension
from bftkit.chain.protocol.health.status import status_of
from bftkit.errors import ApplicationError
from bftkit.testing.simulator.ledger import Ledger
from tests.chain.protocol.extensions.oracles import OracleLedger, OracleWorld, run_oracle
from tests.chain.protocol.health.test_health import link
from tests.chain.worlds import EXACT, engines, running

forms = pytest.mark.parametrize("as_cometbft", [False, True], ids=["own", "cometbft"])


def oracles(engine="pbft", powers=(1, 1, 1, 1), prepare=None, **rules) -> OracleWorld:
    world = OracleWorld(powers, engine, EXACT, **rules)
    if prepare is not None:
        prepare(world)
    world.set_busy(is_busy=True)
    world.start()
    world.expect_blocks(4)
    return world


def always_had_quorum(world) -> bool:
    return bool(world.given) and all(map(world.has_quorum, world.given))


def codes(world) -> set[str]:
    return {each.code for node in world.correct for each in node.reports}


@engines
@forms
def test_extensions_add_no_delay_and_a_pause_gets_those_of_all(engine, as_cometbft):
    def gaps(world):
        world.expect_blocks(8)
        return [later.time_ms - earlier.time_ms for earlier, later in pairwise(world.checks.blocks.values())][3:10]

    world = oracles(engine, as_cometbft=as_cometbft)
    assert gaps(world) == gaps(running(engine))
    assert always_had_quorum(world)
    world = oracles(engine, as_cometbft=as_cometbft, block_interval_ms=100)
    world.nodes[3].call_us["extend"] = 50_000
    world.given.clear()
    world.expect_blocks(5)
    assert {len(each.extensions) for each in world.given} == {4}


def test_an_application_without_the_methods_sends_and_logs_none():
    world, seen = running("pbft"), set()
    world.drops = lambda _, __, message: seen.add(type(message))
    world.expect_blocks(3)
    assert Vote in seen and seen.isdisjoint([Extended, FetchExtension])
    assert world.nodes[0].machine.extensions is world.nodes[0].machine.records.extending is None


@engines
@forms
@pytest.mark.parametrize("absence", ["cut off", "down"])
def test_a_validator_that_only_catches_up_makes_up_for_withheld_extensions(engine, as_cometbft, absence):
    world = oracles(engine, as_cometbft=as_cometbft, term_ms=300)
    link(world, 2, 0, 1, 3) if absence == "cut off" else world.nodes[2].crash()
    goal = world.checks.height + 5
    world.expect("blocks with Byzantine votes", lambda: world.checks.height >= goal)
    world.spoil(3, lambda _: [])
    world.nodes[3].ledger.lie = lambda: bytes(8)
    world.nodes[3].ledger.is_busy = False
    world.run(15_000)
    stuck = world.checks.height
    world.run(5_000)
    assert world.checks.height == stuck
    link(world, 2, 0, 1, 3, is_up=True) if absence == "cut off" else world.nodes[2].start()
    world.expect_blocks(10)
    assert always_had_quorum(world)


@engines
@forms
@pytest.mark.parametrize("collect_above", [2, 16])
def test_leaders_get_a_quorum_after_restarts_swaps_and_a_change_of_all_validators(engine, as_cometbft, collect_above):
    def with_signers(world):
        for instance in (1, 5):
            world.use_signer(instance)

    world = oracles(engine, (1,) * 4 + (0,) * 4, with_signers, as_cometbft=as_cometbft, collect_above=collect_above)
    for node in world.nodes:
        node.crash(down_us=50_000)
    world.run(100)
    world.expect_blocks(3)
    other = EngineChoice("pbft" if engine != "pbft" else "hotstuff")
    for node in world.nodes:
        node.configure(other)
    world.expect("the swap", lambda: world.checks.engine == other)
    world.changes = lambda _: (world.stakes((0,) * 4 + (1,) * 4), None)
    world.expect_blocks(8)
    world.nodes[world.keys.index(world.nodes[4].machine.ordering.leader)].crash()
    world.expect_blocks(3)
    assert always_had_quorum(world)


@forms
def test_a_leader_that_has_joined_from_a_snapshot_gets_a_quorum(as_cometbft):
    world = oracles(
        "pbft",
        (1, 1, 1, 1, 0),
        lambda world: setattr(world.nodes[4], "is_retired", True),
        as_cometbft=as_cometbft,
        term_ms=0,
    )
    world.expect_blocks(8)
    world.changes = lambda _: (world.stakes((1,) * 5), None)
    world.expect_blocks(3)
    joined = world.join(4)
    world.expect("its turn", lambda: world.given[-1].proposer == joined.key)
    assert joined.machine.first_block > 1
    assert always_had_quorum(world)


@engines
def test_at_a_greater_depth_they_are_those_of_the_last_certificate(engine):
    world = oracles(engine, depth=4)
    world.spoil(3, lambda _: [])
    world.expect_blocks(30)
    world.given = [each for each in world.given if each.last_certificate.height]
    assert always_had_quorum(world)
    assert max(each.height - each.last_certificate.height for each in world.given) > 1


@pytest.mark.parametrize("outputs", range(1, 16))
def test_a_crash_at_any_point_gives_no_second_extension(outputs):
    world = oracles(powers=(1, 1))  # the simulator checks `one_extension`, and this chain needs both
    world.nodes[1].crash_at_output = outputs
    world.run(3_000)
    world.expect_blocks(3)
    assert always_had_quorum(world) and world.environment.counters["crashes"] == 1


def time_judgements(world, took_ms):
    """Let each judgement take the time that a function returns for its extension."""

    def timed(node, perform, output, store):
        if isinstance(output, ValidateExtension):
            node.call_us["validate_extension"] = 1_000 * took_ms(output.extension)
        perform(output, store)

    for node in world.nodes:
        node._perform = partial(timed, node, node._perform)


def blocks_in(world, duration_ms) -> int:
    before = world.checks.height
    world.run(duration_ms)
    return world.checks.height - before


ONE_LEADER = {"block_interval_ms": 50, "term_ms": 600_000}


@forms
@pytest.mark.parametrize("attack", ["junk", "forged", "denied", "hangs", "slow", "long"])
def test_a_hostile_extension_costs_only_its_sender(attack, as_cometbft, monkeypatch):
    def prepare(world):
        liar = world.corrupt(3)
        liar.ledger.lie = lambda: {"junk": b"junk", "long": bytes(30_000)}.get(attack, bytes(8))
        if attack in ("forged", "denied"):
            world.spoil(3, lambda each: [Extended(each.height, None if attack == "denied" else (bytes(8), bytes(64)))])
        hostile_ms = {"hangs": 60_000, "slow": 240}.get(attack, 0)
        time_judgements(world, lambda each: hostile_ms * (each.validator == liar.key))
        world.nodes[2].call_us["extend"] = 5_000 * (attack == "long")

    if attack == "long":
        monkeypatch.setattr(OracleLedger, "validate_extension", lambda *_: True)
    world = oracles(prepare=prepare, as_cometbft=as_cometbft, max_payload_bytes=25_000, **ONE_LEADER)
    world.given.clear()
    assert blocks_in(world, 3_000) >= 0.9 * blocks_in(oracles(**ONE_LEADER), 3_000)
    assert {tuple(each.validator for each in context.extensions) for context in world.given} == {tuple(world.keys[:3])}


@forms
def test_a_slow_judgement_costs_a_needed_validator_nothing_and_the_next_in_line_no_blame(as_cometbft):
    world = oracles(as_cometbft=as_cometbft, **ONE_LEADER)
    world.nodes[3].crash()
    usual, delays = blocks_in(world, 2_000), [650, 900]
    time_judgements(world, lambda each: delays.pop() if delays and each.validator != world.keys[0] else 0)
    world.run(2_000)
    assert not delays and blocks_in(world, 2_000) >= usual - 1
    assert sum(map(world.nodes[0].machine.extensions.pool.costs.is_suspect, world.keys)) <= 1


def test_a_late_validator_does_not_slow_a_chain_by_cometbfts_rules():
    world = oracles(as_cometbft=True, block_interval_ms=250, term_ms=600_000)
    usual = blocks_in(world, 3_000)
    world.nodes[3].call_us["extend"] = 280_000
    assert blocks_in(world, 3_000) >= usual - 1


@forms
def test_a_denial_while_a_correct_validator_restarts_leaves_a_quorum(as_cometbft):
    world = oracles(as_cometbft=as_cometbft)
    world.spoil(3, lambda each: [Extended(each.height, None)])
    world.nodes[3].ledger.lie = lambda: bytes(8)
    world.nodes[2].crash(down_us=2_000_000)
    world.run(3_000)
    world.expect_blocks(3)
    assert always_had_quorum(world)


def test_by_cometbfts_rules_the_verdicts_outlast_a_restart():
    world = oracles(prepare=lambda world: setattr(world.corrupt(3).ledger, "lie", lambda: b"junk"), as_cometbft=True)
    world.set_busy(is_busy=False)
    world.run(1_000)
    for node in world.nodes[:3]:
        node._lose_results = lambda: None
        node.crash(down_us=1_000)
    world.run(1_000)
    world.set_busy(is_busy=True)
    world.expect_blocks(2)
    assert always_had_quorum(world) and all(each.data != b"junk" for given in world.given for each in given.extensions)


def test_a_flood_of_requests_gets_one_answer():
    world, answers = oracles(), []
    world.set_busy(is_busy=False)
    world.run(1_000)
    world.drops = lambda _, __, message: isinstance(message, Extended) and answers.append(message)
    for _ in range(20):
        world.nodes[0].submit(Received(world.keys[3], CODEC.encode(FetchExtension(world.checks.height))))
    world.run(200)
    assert len(answers) == 1


def test_a_verdict_that_is_no_bool_is_a_refusal(monkeypatch):
    monkeypatch.setattr(OracleLedger, "validate_extension", lambda _, each: each.data and len(each.data) == 8)
    world = oracles(prepare=lambda world: setattr(world.nodes[3].ledger, "lie", bytes), **ONE_LEADER)
    assert "must return True or False, not b''" in world.nodes[0].reports[-1].text and always_had_quorum(world)


@pytest.mark.parametrize(
    ("outcome", "as_cometbft"), [("error", False), ("hangs", False), *product(["too long", "text"], [False, True])]
)
def test_a_failing_extend_gives_an_empty_extension_and_the_chain_goes_on_even_if_all_fail(outcome, as_cometbft):
    def failing():
        if outcome == "error":
            raise ApplicationError("no price")
        return "text" if outcome == "text" else bytes(40_000)

    world = oracles(as_cometbft=as_cometbft)
    for node in world.nodes:
        node.ledger.lie = failing
        node.call_us["extend"] = 10**9 * (outcome == "hangs")
    world.expect_blocks(4)
    assert world.nodes[0].machine.records.extending.data == b""
    assert {"extension-failed", "few-extensions"} <= codes(world)


@pytest.mark.parametrize("absence", ["down", "withholds"])
def test_a_failing_feed_and_an_absent_validator_do_not_make_the_timeout_grow(absence):
    world = oracles(block_interval_ms=1_000)
    world.nodes[2].ledger.lacks_price = True
    world.nodes[3].crash() if absence == "down" else world.spoil(3, lambda _: [])
    world.expect_blocks(12)
    assert blocks_in(world, 10_000) >= 5
    assert all(node.machine.context.pace.timeout_ms < 3_000 for node in world.correct)
    world.nodes[2].ledger.lacks_price = False
    world.expect_blocks(3)
    assert world.checks.height in world.priced


def test_a_denial_does_not_leave_a_slow_validator_behind_for_good():
    world = oracles(block_interval_ms=1_000)
    world.spoil(3, lambda each: [Extended(each.height, None)])
    world.nodes[3].ledger.lie = lambda: bytes(8)
    world.nodes[2].call_us["execute"] = 1_800_000
    world.nodes[2].crash(down_us=15_000_000)
    world.run(75_000)
    world.given.clear()
    world.expect_blocks(5)
    assert always_had_quorum(world)


@pytest.mark.parametrize("collect_above", [2, 16])
@pytest.mark.parametrize("trouble", ["two feeds", "one feed and a withholder"])
def test_by_cometbfts_rules_no_block_lacks_a_quorum_for_feeds_that_come_back(trouble, collect_above):
    world = oracles(as_cometbft=True, term_ms=0, collect_above=collect_above)
    failing = world.nodes[2:] if trouble == "two feeds" else world.nodes[2:3]
    if len(failing) == 1:
        world.spoil(3, lambda _: [])
        world.nodes[3].ledger.lie = lambda: bytes(8)
    for node in failing:
        node.ledger.lacks_price = True
    world.run(5_000)
    for node in failing:
        node.ledger.lacks_price = False
    world.expect_blocks(4)
    assert always_had_quorum(world) and "extension-failed" in codes(world)


@pytest.mark.parametrize("collect_above", [2, 16])
def test_by_cometbfts_rules_a_validator_without_a_feed_follows_and_leads(collect_above):
    world = oracles(as_cometbft=True, term_ms=0, collect_above=collect_above)
    world.nodes[2].ledger.lacks_price = True
    world.given.clear()
    world.expect_blocks(12)
    assert always_had_quorum(world) and sum(each.proposer == world.keys[2] for each in world.given) >= 3
    assert not any(node.machine.watchdog.suspected for node in world.nodes)


class MoodyLedger(OracleLedger):
    """Refuses the others' extensions or all blocks when told to, and may insist on a quorum like the Cosmos SDK."""

    insists_for: tuple[bytes, ...] = ()
    """The proposers whose blocks it refuses unless a correct leader has made them with a quorum."""
    refuses_extensions = refuses_blocks = False
    prunes = False
    """Whether it leaves junk out before it counts a quorum, as CometBFT's specification advises."""

    def validate_extension(self, extension):
        return not (self.refuses_extensions and extension.signature) and super().validate_extension(extension)

    def validate(self, block, pending):
        made = [each for each in self.world.given if (each.proposer, each.time_ms) == (block.proposer, block.time_ms)]
        lacks_quorum = block.proposer in self.insists_for and not (made and self._has_quorum(made[-1]))
        return not (self.refuses_blocks or lacks_quorum) and super().validate(block, pending)

    def _has_quorum(self, context):
        kept = [each.validator for each in context.extensions if not (self.prunes and each.data == b"junk")]
        return context.extensions.validators.is_quorum(kept)


def moody(validators=4, **rules) -> OracleWorld:
    def prepare(world):
        for node in world.nodes:
            node.ledger.__class__ = MoodyLedger

    return oracles("pbft", (1,) * validators, prepare, as_cometbft=True, term_ms=0, block_interval_ms=1_000, **rules)


def insisting(validators, liars, **rules) -> OracleWorld:
    """Return a chain that needs a quorum of extensions for each block, and whose liars send junk."""
    world = moody(validators, **rules)
    for node in world.nodes:
        node.ledger.insists_for = tuple(world.keys)
    for instance in liars:
        world.corrupt(instance).ledger.lie = lambda: b"junk"
    return world


def was_given(world, data) -> bool:
    return any(each.data == data for context in world.given for each in context.extensions)


def run_with(world, mood, duration_ms):
    for node in world.nodes:
        setattr(node.ledger, mood, True)
    world.run(duration_ms)
    for node in world.nodes:
        setattr(node.ledger, mood, False)


@pytest.mark.parametrize("variant", ["plain", "withholder", "leader accepts its own block"])
def test_by_cometbfts_rules_a_brief_refusal_of_all_does_not_halt_the_chain(variant):
    world = moody()
    for node in world.nodes:
        exempt = node.key if variant == "leader accepts its own block" else None
        node.ledger.insists_for = tuple(key for key in world.keys if key != exempt)
    if variant == "withholder":
        world.spoil(3, lambda _: [])
        world.nodes[3].ledger.lie = lambda: bytes(8)
        world.nodes[3].ledger.is_busy = False
    run_with(world, "refuses_extensions", 1_500)
    world.expect_blocks(4)
    assert "refused-extension" in codes(world) and world.has_quorum(world.given[-1])


def test_by_cometbfts_rules_an_application_that_needs_no_quorum_gets_no_refused_extension():
    world = moody()
    first = world.checks.height + 2
    run_with(world, "refuses_extensions", 8_000)
    assert {len(each.extensions) for each in world.given if each.height > first} == {1}


def test_by_cometbfts_rules_a_failed_block_adds_no_refused_extension_to_a_quorum():
    world = moody()
    world.corrupt(3).ledger.lie = lambda: b"junk"
    world.expect_blocks(2)
    run_with(world, "refuses_blocks", 3_000)
    world.expect_blocks(2)
    assert {"refused-extension", "refused-own-block"} <= codes(world)
    assert not was_given(world, b"junk")


def test_by_cometbfts_rules_junk_does_not_stand_in_for_a_slow_validator():
    world = insisting(4, liars=[3])
    world.nodes[2].call_us["extend"] = 12_000_000
    world.expect_blocks(3)
    assert "refused-own-block" in codes(world) and not was_given(world, b"junk")


@pytest.mark.parametrize("error", [b"", b"down"])
def test_by_cometbfts_rules_junk_does_not_stand_in_for_a_validator_without_a_feed(error):
    world = insisting(4, liars=[3])
    world.nodes[3].ledger.lie = lambda: bytes(8)
    world.nodes[2].ledger.oracle.extend = lambda _: error

    def junk_for_the_others(sender, receiver, message):
        if sender != 3 or receiver == 2 or not isinstance(message, Extended):
            return False
        signature = world.nodes[3].sign(cometbft_extension_bytes(world.genesis.chain_id, message.height, b"junk"))
        junk = Extended(message.height, (b"junk", signature))
        world.nodes[receiver].submit(Received(world.keys[3], CODEC.encode(junk)))
        return True

    world.drops = junk_for_the_others
    world.expect_blocks(2)
    assert "refused-own-block" in codes(world) and not was_given(world, b"junk")


@pytest.mark.slow
@pytest.mark.parametrize("rules", [{}, {"max_payload_bytes": 1_700}], ids=["much room", "little room"])
def test_by_cometbfts_rules_late_junk_does_not_displace_extensions_that_were_lost(rules):
    world = insisting(7, liars=[5, 6], **rules)
    height, losers = world.checks.height + 2, [3, 4]
    for node in world.nodes:
        node.ledger.prunes = True

    def is_lost_or_early(sender, receiver, message):
        if not isinstance(message, Extended) or message.height != height:
            return False
        return sender in losers or (sender >= 5 and world.nodes[receiver].ledger.height < height)

    world.drops = is_lost_or_early
    world.expect("late junk at all", lambda: len(leaders_with_junk(world)) == 5, within_ms=120_000)
    losers.clear()
    world.expect_blocks(1)


class CarryingLedger(OracleLedger):
    """Accepts any extension, and fails to propose unless it gets a quorum of them that fits into the payload."""

    def validate_extension(self, _):
        return True

    def propose(self, context):
        if (given := context.extensions) is not None:
            is_quorum = given.validators.is_quorum(each.validator for each in given)
            if not is_quorum or 2 * len(given.encode()) > context.max_payload_bytes:  # as hexadecimal digits
                raise ApplicationError("no quorum fits")
        return super().propose(context)


@pytest.mark.parametrize("long_one", ["verified", "late"])
def test_by_cometbfts_rules_a_long_extension_gives_way_to_a_late_one(long_one):
    def prepare(world):
        for node in world.nodes:
            node.ledger.__class__ = CarryingLedger

    world = oracles(prepare=prepare, as_cometbft=True, max_payload_bytes=25_000, **ONE_LEADER)
    height, lost_links = world.checks.height + 2, [(1, 0), (2, 1), (0, 2)]
    world.corrupt(3).ledger.lie = lambda: bytes(15_000)

    def is_lost_or_early(sender, receiver, message):
        if not isinstance(message, Extended) or message.height != height:
            return False
        is_early = long_one == "late" and sender == 3 and world.nodes[receiver].ledger.height < height
        return is_early or receiver == 3 or (sender, receiver) in lost_links

    def all_have_failed():
        return all(any(each.code == "proposal-failed" for each in node.reports) for node in world.correct)

    world.drops = is_lost_or_early
    world.expect("a failure of each leader", all_have_failed)
    lost_links.clear()
    world.expect_blocks(1)


@forms
def test_light_keys_do_not_displace_longer_extensions_that_would_fit(as_cometbft, monkeypatch):
    def prepare(world):
        for node in world.nodes:
            node.ledger.size = 3_001 if node.instance < 2 else 3_000

    monkeypatch.setattr(OracleLedger, "extend", lambda ledger, _: bytes(ledger.size))
    monkeypatch.setattr(OracleLedger, "validate_extension", lambda *_: True)
    rules = {"max_payload_bytes": 10_000, "block_interval_ms": 100}
    world = oracles("pbft", (6, 3, 1, 1, 1, 1), prepare, as_cometbft=as_cometbft, **rules)
    assert {tuple(each.validator for each in context.extensions) for context in world.given} == {tuple(world.keys[:2])}


def leaders_with_junk(world) -> set[bytes]:
    return {context.proposer for context in world.given for each in context.extensions if each.data == b"junk"}


@pytest.mark.parametrize("upgraded", [1, 2, 4])
def test_a_chain_whose_application_gains_the_methods_goes_on(upgraded):
    def without_methods(world):
        for node in world.nodes:
            node.ledger.__class__ = Ledger

    world = oracles(prepare=without_methods)
    world.set_busy(is_busy=False)
    world.run(500)
    for node in world.nodes[:upgraded]:
        node.ledger.__class__ = OracleLedger
        node.crash()
    world.start()
    world.set_busy(is_busy=True)
    world.expect_blocks(20, within_ms=2_000)
    assert bool(world.priced) == (upgraded == 4)


@forms
@pytest.mark.parametrize("has_signer", [False, True], ids=["key file", "signer"])
def test_a_validator_that_was_down_for_its_removal_makes_up_for_a_withheld_extension(has_signer, as_cometbft):
    prepare = (lambda world: world.use_signer(2)) if has_signer else None
    world = oracles("pbft", (1, 1, 1, 1, 0), prepare, as_cometbft=as_cometbft, **ONE_LEADER)
    last = world.checks.height + 3
    world.nodes[2].crash()
    decided = last - 1 if as_cometbft else last  # a deferred result lags by a block
    world.changes = lambda height: (world.stakes((1, 1, 0, 1, 1)) if height == decided else None, None)
    world.spoil(3, lambda each: [each] if each.height < last else [])
    world.expect("the removal", lambda: world.checks.height == last)
    world.nodes[3].crash()
    world.nodes[2].start()
    world.expect_blocks(1)
    assert always_had_quorum(world)


def test_validators_that_leave_with_their_extensions_only_delay_the_chain():
    def waits():
        return any("vote extensions" in status_of(node.machine).waiting_for for node in world.nodes)

    world = oracles(powers=(1, 1, 1, 0, 0, 0))
    last = world.checks.height + 3
    world.drops = lambda sender, _, message: isinstance(message, Extended) and sender < 3 and message.height >= last
    world.changes = lambda height: (world.stakes((0, 0, 0, 1, 1, 1)) if height == last else None, None)
    world.expect("the wait", lambda: world.checks.height == last and waits())
    world.expect_blocks(3)
    assert last + 1 not in world.priced and last + 2 in world.priced


@pytest.mark.slow
@engines
def test_the_price_stays_between_those_of_the_correct_validators(engine):
    priced = 0
    for seed in range(3):
        schedule, outcome = run_oracle(engine, seed)
        assert outcome.violations == ()
        priced += len(schedule.world.priced)
    assert priced
