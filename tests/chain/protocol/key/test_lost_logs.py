"""A key whose data was emptied or set back by hand signs nothing twice. The simulator checks each signature."""

from dataclasses import replace as changed
from random import Random

import pytest
from msgspec.structs import replace

from bftkit.chain.formats.block import FinalBlock, vote_bytes
from bftkit.chain.formats.messages import (
    CODEC,
    Blocks,
    Certified,
    Changes,
    FetchHeight,
    FetchLastVote,
    Handicap,
    LastVote,
    SeenVote,
    SignedHeight,
    Status,
    Vote,
)
from bftkit.chain.formats.records import LostLog
from bftkit.chain.protocol.events import Connected, Received
from bftkit.chain.protocol.health.status import status_of
from bftkit.chain.protocol.health.trouble import TroubleCode
from bftkit.chain.protocol.key.inquiry import SILENCE_MS, UNPROVED_MS
from bftkit.chain.storage.store import ChainStore
from bftkit.errors import LogLost
from bftkit.testing.simulator.engine_checks import EngineChecks
from bftkit.testing.simulator.lost_data import DataLoss
from bftkit.testing.simulator.world import ChainWorld
from tests.chain.lone import OTHER, Lone
from tests.chain.protocol.health.test_health import link
from tests.chain.worlds import EXACT, engines


def chain(engine="pbft", powers=(1, 1, 1, 1), *, homes: bool, **rules) -> ChainWorld:
    world = ChainWorld(powers, engine, EXACT, **{"block_interval_ms": 50, "term_ms": 2_000} | rules)
    world.checks.engines = EngineChecks()
    for node in world.nodes if homes else ():
        world.use_home(node.instance)
    world.set_busy(is_busy=True)
    return world


def running(*arguments, **options) -> ChainWorld:
    world = chain(*arguments, **options)
    world.start()
    world.expect_blocks(3)
    return world


def loss_of(world: ChainWorld, instance: int, kind: str = "emptied") -> DataLoss:
    loss = DataLoss(world, world.nodes[instance], Random(0))
    if kind == "set back":
        loss.take_copy()
        world.expect_blocks(3)
    return loss


def leader(world: ChainWorld) -> int:
    return world.keys.index(world.nodes[0].machine.ordering.leader)


def expect_needed(world: ChainWorld, instance: int) -> None:
    """Wait until a validator runs its engine, and then let the chain depend on it."""
    world.expect("the return", lambda: world.nodes[instance].machine.ordering is not None)
    world.nodes[(instance + 1) % 4].crash()
    world.expect_blocks(3)


@engines
@pytest.mark.parametrize("kind", ["emptied", "set back"])
@pytest.mark.parametrize("homes", [True, False], ids=["home", "no home"])
def test_the_leader_comes_back_by_itself_in_a_later_epoch(engine, kind, homes):
    world = running(engine, homes=homes)
    node = world.nodes[leader(world)]
    loss = loss_of(world, node.instance, kind)
    epoch = world.checks.state.epoch
    loss.strike()
    expect_needed(world, node.instance)
    assert node.machine.abstention.lost_height > epoch
    assert homes or "lost-log" in {each.code for each in node.reports}


@pytest.mark.parametrize("homes", [True, False], ids=["home", "no home"])
def test_a_node_never_shows_the_full_margin_while_it_abstains(homes):
    world = running(homes=homes)
    node, margins = world.nodes[0], []
    loss_of(world, 0).strike()

    def has_returned() -> bool:
        if node.machine is not None and node.machine.abstention.is_lost(node.machine.state):
            margins.append(status_of(node.machine).crash_margin)
        return bool(margins) and node.machine.ordering is not None

    world.expect("the return", has_returned)
    assert max(margins) == 0


def test_a_peer_counts_a_lost_log_against_the_margin_at_its_next_tick():
    world = running(homes=True)
    node, peer = world.nodes[0], world.nodes[1].machine
    loss_of(world, 0).strike()
    world.expect("the news", lambda: node.machine and node.machine.health.vitals.handicap is Handicap.LOST_LOG)
    world.run(2 * peer.context.settings.tick_ms)
    assert (TroubleCode.RESTORED, world.keys[0]) in peer.health.troubles
    assert status_of(peer).crash_margin == 0


@pytest.mark.parametrize("stakes", [(1, 1, 1, 1), (0, 1, 1, 1)], ids=["joined", "removed"])
@pytest.mark.quick("joined")
@pytest.mark.full
def test_an_emptied_founder_learns_of_its_votes_from_peers_that_have_pruned_them(stakes):
    world = chain(powers=(1, 0, 0, 0), homes=False)
    founder = world.nodes[0]
    list_peers(founder)
    world.changes = lambda height: (world.stakes(stakes) if height == 2 else None, None)
    for node in world.nodes:
        node.ledger.retained = 4
    world.start()
    world.expect_blocks(6)
    founder.crash()
    world.expect_blocks(20)
    world.set_busy(is_busy=False)
    world.run(2_000)
    for node in world.nodes[1:]:
        node.crash()
        node.start()
    assert world.nodes[1].machine.first_block > 2
    loss_of(world, 0).strike()
    world.expect("the proof", lambda: "lost-log" in {each.code for each in founder.reports}, within_ms=5_000)
    world.run(2 * UNPROVED_MS)
    assert founder.machine.ordering is None


@pytest.mark.parametrize("obstacle", ["seeks a snapshot", "no vote in the first change"])
@pytest.mark.full
def test_a_founder_that_is_set_back_finds_its_vote_in_any_changes_that_it_gets(obstacle):
    world = chain(powers=(1, 0, 0, 0), homes=False)
    founder = world.nodes[0]
    list_peers(founder)
    stakes = {10: (9, 1, 1, 0), 12: (0, 1, 1, 1)}
    world.changes = lambda height: (world.stakes(stakes[height]) if height in stakes else None, None)
    for node in world.nodes:
        node.ledger.retained = 4
    loss = loss_of(world, 0)
    world.start()
    world.expect("the copy", lambda: founder.height >= 8)
    loss.take_copy()
    world.expect_blocks(16)
    world.set_busy(is_busy=False)
    for node in world.nodes[1:]:
        node.crash()
        node.start()

    def drops(sender, receiver, message) -> bool:
        if receiver != 0 or not isinstance(message, Changes):
            return False
        if obstacle == "seeks a snapshot":
            return founder.machine.download is None
        (header, certificate), *later = message.changes
        reply = replace(message, changes=((header, replace(certificate, votes=())), *later))
        founder.submit(Received(world.keys[sender], CODEC.encode(reply)))
        return True

    world.drops = drops
    loss.strike()
    world.expect("the proof", lambda: "lost-log" in {each.code for each in founder.reports}, within_ms=10_000)


def test_a_home_needs_no_honest_peer():
    """A liar, a validator that has been away and the emptied one are a quorum that seems to be at the genesis."""
    world = chain(homes=True)
    world.nodes[1].is_retired = True
    world.start()
    world.expect_blocks(3)
    world.nodes[2].crash()
    world.nodes[1].is_retired = False
    world.corrupt(3)
    world.nodes[3].home = None
    loss_of(world, 3).strike()
    loss_of(world, 0).strike()
    world.nodes[1].start()
    world.run(10_000)
    assert world.nodes[0].machine.ordering is None and world.nodes[0].height == 0


@pytest.mark.parametrize("kind", ["emptied", "set back"])
@pytest.mark.parametrize(("powers", "homes"), [((1,), True), ((1, 1, 1), True), ((1, 1, 1), False), ((9, 1, 1), False)])
@engines
@pytest.mark.quick("pbft*")
def test_a_validator_that_the_others_need_stops_until_its_operator_accepts_the_risk(engine, powers, homes, kind):
    world = running(engine, powers, homes=homes)
    node = world.nodes[0]
    node.may_halt = True
    loss_of(world, 0, kind).strike()
    world.run(5_000)
    assert isinstance(node.error, LogLost) and "bftkit backup restore" in str(node.error)
    if powers == (1, 1, 1):  # one that is a quorum by itself would really contradict its lost decisions
        world.checks.engines, world.checks.blames_fairly = None, False  # its engine contradicts its lost log
        ChainStore(node.disk, world.genesis, node.key, watermarks=node.home, accepts_risk=True).close()
        for _ in range(2):
            node.is_retired = False
            node.crash()
            node.start()
            world.expect_blocks(3)


def list_peers(node) -> None:
    """Give a node `seeds` or `allowed_peers`."""
    node.settings = changed(node.settings, expects_peers=True)


@pytest.mark.parametrize("powers", [(1, 0), (9, 1, 1)], ids=str)
def test_a_sole_quorum_with_listed_peers_stops_when_they_show_its_loss(powers):
    world = running("pbft", powers, homes=False)
    list_peers(node := world.nodes[0])
    node.may_halt = True
    loss_of(world, 0).strike()
    world.run(2 * SILENCE_MS)
    assert isinstance(node.error, LogLost)


def grown(*, homes: bool) -> ChainWorld:
    """Return a chain that one validator has founded, and that three others have joined."""
    world = chain("pbft", (1, 0, 0, 0), homes=homes)
    world.changes = lambda height: (world.stakes((1, 1, 1, 1)) if height == 2 else None, None)
    world.start()
    world.expect_blocks(6)
    return world


@pytest.mark.parametrize("homes", [True, False], ids=["home", "no home"])
@pytest.mark.parametrize("silence_ms", [0, 3_000])
def test_the_only_validator_of_the_genesis_waits_for_those_that_have_joined_it(homes, silence_ms):
    world = grown(homes=homes)
    if not homes:
        list_peers(world.nodes[0])
    heard_ms = world.now_ms + silence_ms
    world.drops = lambda sender, receiver, _: 0 in (sender, receiver) and world.now_ms < heard_ms
    loss_of(world, 0).strike()
    world.expect_blocks(1)
    expect_needed(world, 0)


def test_a_peer_that_is_set_back_with_the_founder_does_not_end_its_wait():
    world = chain("pbft", (1, 0, 0, 0, 0), homes=False)
    world.changes = lambda height: (world.stakes((1, 1, 1, 1, 0)) if height == 2 else None, None)
    list_peers(world.nodes[0])
    world.start()
    world.expect_blocks(6)
    for instance in (0, 4):
        link(world, instance, 1, 2, 3)
        loss_of(world, instance).strike()
    world.run(SILENCE_MS - 1_000)
    link(world, 0, 1, 2, 3, is_up=True)
    expect_needed(world, 0)


@pytest.mark.parametrize(("absent", "least_ms"), [((), 0), ((2,), SILENCE_MS)], ids=["all answer", "one is down"])
def test_a_dominant_validator_waits_for_all_others_or_for_five_seconds(absent, least_ms):
    world = running("pbft", (9, 1, 1), homes=False)
    node = world.nodes[0]
    for instance in (0, *absent):
        world.nodes[instance].crash()
    began_ms = world.now_ms
    node.start()
    world.expect("its engine", lambda: node.machine.ordering is not None)
    assert least_ms <= world.now_ms - began_ms <= least_ms + 500


@pytest.mark.parametrize("deafness", ["paused", "offline"])
def test_the_wait_of_a_lone_validator_omits_the_time_in_which_it_could_hear_nobody(deafness):
    world = chain("pbft", (1,), homes=False)
    list_peers(node := world.nodes[0])
    world.start()
    world.run(100)
    if deafness == "paused":
        world.run_coarsely(4 * SILENCE_MS, 2 * SILENCE_MS)
    else:
        node.submit(Connected((), is_online=False))
        world.run(4 * SILENCE_MS)
        node.submit(Connected(()))
    world.run(SILENCE_MS - 1_000)
    assert node.machine.ordering is None
    assert "peers that may be ahead" in status_of(node.machine).waiting_for
    world.expect_blocks(1)


@pytest.mark.parametrize("homes", [True, False], ids=["home", "no home"])
def test_one_low_answer_does_not_stop_a_founder_that_the_others_can_do_without(homes):
    world = grown(homes=homes)
    list_peers(world.nodes[0])
    world.nodes[0].crash()
    world.expect_blocks(20)
    world.corrupt(3, lambda _, __, each: [replace(each, height=0, vote=None) if type(each) is LastVote else each])
    loss_of(world, 0).strike()
    world.expect("the return", lambda: world.nodes[0].machine.ordering is not None)


def test_after_an_accepted_risk_a_lone_validator_first_fetches_what_its_peer_has():
    world = running("pbft", (1, 0), homes=True)
    node = world.nodes[0]
    node.may_halt, world.checks.engines = True, None  # the engine begins its epoch again
    list_peers(node)
    world.set_busy(is_busy=False)
    world.run(3_000)
    loss_of(world, 0).strike()
    ChainStore(node.disk, world.genesis, node.key, watermarks=node.home, accepts_risk=True).close()
    arrival_ms = world.now_ms + 8_000
    world.drops = lambda _, __, message: isinstance(message, Blocks) and world.now_ms < arrival_ms
    node.is_retired, node.error = False, None
    node.start()
    world.set_busy(is_busy=True)
    world.run(20_000)
    assert node.height == world.nodes[1].height >= 3


def test_a_second_loss_in_one_term_needs_no_work_either():
    world = running(homes=True, term_ms=10_000)
    world.set_busy(is_busy=False)
    for _ in range(2):
        world.run(1_500)
        loss_of(world, 1).strike()
    assert world.run(30_000, lambda: world.nodes[1].machine.ordering is not None)


@engines
def test_a_validator_that_starts_late_for_the_first_time_can_end_a_halt(engine):
    world = chain(engine, homes=False, term_ms=60_000)
    world.nodes[3].is_retired = True
    world.start()
    world.expect_blocks(3)
    world.nodes[2].crash()
    world.nodes[3].is_retired = False
    world.nodes[3].start()
    world.expect_blocks(3)


def test_a_validator_whose_votes_were_all_late_does_not_take_them_for_a_loss():
    lone = Lone()
    lone.serve(block := lone.block())
    [vote] = lone.sent(Vote)
    lone.restart()
    lone.hear(1, LastVote(OTHER, 1, SeenVote(block.height, vote.result.hash, vote.signature)))
    assert lone.machine.ordering is not None


def test_validators_that_have_all_lost_their_data_say_what_to_do():
    world = running(homes=True)
    for node in world.nodes:
        node.crash()
    for instance in range(4):
        loss_of(world, instance).strike()
    world.run(5_000)
    assert all(node.height == 0 and "accept-risk" in status_of(node.machine).waiting_for for node in world.nodes)


# --- The inquiry ----------------------------------------------------------------------------------------------------


def unanswered(powers=(1, 1, 1, 1)) -> Lone:
    lone = Lone(powers)
    lone.answer_inquiry = lambda: None
    lone.restart()
    return lone


def answer(lone: Lone, peer: int, height: int = 0, vote: SeenVote | None = None) -> None:
    lone.hear(peer, LastVote(lone.machine.abstention.inquiry.question.nonce, height, vote))


def own_vote(lone: Lone, height: int) -> SeenVote:
    return SeenVote(height, OTHER, lone.signatures.sign(lone.keys[0], vote_bytes(lone.genesis.hash, height, OTHER)))


def test_the_engine_starts_as_soon_as_a_quorum_is_known_to_be_at_the_genesis():
    lone = unanswered()
    answer(lone, 1)
    answer(lone, 4)  # it has no power
    lone.hear(2, LastVote(OTHER, 0, None))  # it answers an earlier start
    assert lone.machine.ordering is None
    answer(lone, 2)
    assert lone.machine.ordering is not None


def test_the_engine_waits_for_the_blocks_that_a_quorum_reports_but_not_for_those_of_a_liar():
    lone = unanswered()
    block = lone.block()
    answer(lone, 1, 10**9)
    answer(lone, 2, 1)
    answer(lone, 3, 0)
    assert lone.machine.ordering is None
    lone.serve(block)
    assert lone.machine.ordering is not None


def test_a_barrier_is_answered_only_after_the_inquiry():
    lone = unanswered()
    lone.hear(1, FetchHeight(OTHER))
    assert not lone.sent(SignedHeight)
    answer(lone, 1)
    answer(lone, 2)
    assert lone.sent(SignedHeight) == [SignedHeight(OTHER, 0)]


def test_a_removed_key_that_gets_power_again_asks_its_new_fellows():
    world = chain("pbft", (1, 1, 1, 1, 1, 0, 0, 0), homes=False)
    sets = {4: (1, 1, 1, 1, 0, 0, 0, 0), 5: (0, 0, 0, 0, 1, 1, 1, 1)}
    world.changes = lambda height: (world.stakes(sets[height]) if height in sets else None, None)
    node, loss = world.nodes[4], loss_of(world, 4)

    def keeps_three_behind(_, receiver, message):
        return receiver < 3 and world.nodes[receiver].height >= 4 and isinstance(message, (Vote, Certified, Blocks))

    def hides_the_others(sender, receiver, message):
        return keeps_three_behind(sender, receiver, message) or (receiver == 4 and sender >= 3)

    world.drops = keeps_three_behind
    world.start()
    world.expect("the removal", lambda: node.height == 4)
    loss.take_copy()
    world.expect("its return", lambda: world.checks.height == 8)
    world.set_busy(is_busy=False)
    world.drops = hides_the_others
    loss.strike()
    world.expect("the old validators' answers", lambda: node.machine.abstention.inquiry.is_over)
    fifth = FinalBlock(world.checks.blocks[5], world.checks.blocks[6].last_certificate)
    world.drops = lambda sender, receiver, message: (
        keeps_three_behind(sender, receiver, message) or (receiver == 4 and not isinstance(message, Status))
    )
    world.expect("a request for blocks", lambda: node.machine.fetcher.is_asked(world.keys[3]))
    node.submit(Received(world.keys[3], CODEC.encode(Blocks((fifth,)))))
    world.set_busy(is_busy=True)
    world.run(2_000)
    assert node.height == 5 and node.machine.ordering is None
    world.drops = None
    world.expect("its engine", lambda: node.machine.ordering is not None)
    assert "lost-log" in {each.code for each in node.reports}


def test_a_key_that_becomes_a_quorum_by_itself_late_in_its_catch_up_still_waits_for_answers():
    world = chain("hotstuff", (1, 0), homes=False)
    world.changes = lambda height: (world.stakes((1, 9)) if height == 2 else None, None)
    node = world.nodes[1]
    node.may_halt = True
    world.start()
    world.expect_blocks(5)
    world.drops = lambda _, receiver, message: receiver == 1 and isinstance(message, Blocks)
    loss_of(world, 1).strike()
    world.run(SILENCE_MS)
    world.expect("a request for blocks", lambda: node.machine.fetcher.is_asked(world.keys[0]))
    blocks = world.checks.blocks
    until_its_power = tuple(FinalBlock(blocks[height], blocks[height + 1].last_certificate) for height in (1, 2))
    node.submit(Received(world.keys[0], CODEC.encode(Blocks(until_its_power))))
    world.run(1_000)
    assert node.height == 2 and node.machine.ordering is None
    world.drops = None
    world.run(10_000, lambda: node.error is not None)
    assert isinstance(node.error, LogLost)


def test_only_a_genuine_vote_makes_a_validator_abstain():
    lone = Lone()
    answer(lone, 1, vote=SeenVote(5, OTHER, bytes(64)))
    assert lone.machine.ordering is not None
    answer(lone, 1, vote=own_vote(lone, 5))
    assert lone.machine.ordering is None
    lone.restart()
    assert lone.machine.ordering is None and lone.store.live.lost == LostLog(None)


def test_a_running_validator_stops_signing_at_a_block_with_its_twins_vote():
    lone = Lone()
    lone.grow(signers=(0, 1, 2))
    assert lone.machine.ordering is None and not lone.sent(Vote)


def test_peers_cannot_shorten_the_abstention_below_the_vote_that_has_caused_it():
    lone = Lone()
    lone.step(Connected(tuple(lone.keys[1:4])))
    answer(lone, 1, vote=own_vote(lone, 5))
    lone.wait(500)
    lone.report_heights()
    assert lone.sent(Status) and lone.store.live.lost == LostLog(5)


def test_a_peer_remembers_the_vote_of_a_validator_that_has_been_away_for_long():
    lone = Lone()
    lone.grow()
    signature = dict(lone.state.certificate.votes)[lone.keys[3]]
    for _ in range(3):
        block = lone.block()
        assert lone.accepts(block)
        lone.cast(block, 1, 2)
    lone.hear(3, FetchLastVote(OTHER))
    [reply] = lone.sent(LastVote)
    assert (reply.height, reply.vote.height, reply.vote.signature) == (4, 1, signature)
