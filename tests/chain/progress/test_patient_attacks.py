"""Attacks that combine a Byzantine validator with stake, clocks, collectors, a rollout or a long outage."""

from functools import partial
from hashlib import sha256
from itertools import cycle, pairwise
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from bftkit.chain import EngineChoice
from bftkit.chain.formats.block import FinalBlock, SwapRequest, request_bytes
from bftkit.chain.formats.handoff import Handoff
from bftkit.chain.formats.messages import (
    CODEC,
    Blocks,
    Certified,
    CheckpointVote,
    EngineMessage,
    FetchVoucher,
    Granted,
    Missing,
    Proposal,
    Status,
    Transactions,
    Vote,
    Voucher,
)
from bftkit.chain.formats.validator_set import ValidatorSet
from bftkit.chain.protocol import events
from bftkit.chain.protocol.epoch.ordering import REQUESTS_PER_DEPTH
from bftkit.chain.protocol.epoch.references import reference
from bftkit.chain.protocol.health.status import status_of
from bftkit.chain.protocol.leader import watchdog
from bftkit.core import statement_bytes
from bftkit.core.ids import ZERO_DIGEST, canonical
from bftkit.core.leader_schedule import FirstLeaders
from bftkit.testing.simulator.strategies import Censor, Mute, Patient, forge
from bftkit.testing.simulator.world import ChainWorld
from bftkit_hotstuff.views import LAST_VIEW
from bftkit_pbft.messages import PrePrepare, Suspect
from tests.chain.inside import next_term
from tests.chain.progress.scripts import disagree, move_price
from tests.chain.worlds import EXACT

YEAR_MS = 365 * 86_400_000


def idle(engine: str = "pbft", powers=(1, 1, 1, 1), **settings) -> ChainWorld:
    """Return a chain without blocks, which validator 0 leads."""
    world = ChainWorld(powers, engine, EXACT, **settings)
    world.start()
    world.run(600)
    return world


def tell(world: ChainWorld, sender: int, receivers, message) -> None:
    for receiver in receivers:
        world.nodes[receiver].submit(events.Received(world.keys[sender], CODEC.encode(message)))


@pytest.mark.slow
def test_a_change_of_stake_does_not_cut_a_term_short_or_prolong_it():
    """Otherwise a validator could move stake in every block but its own, and make nearly all blocks."""
    world, moved = idle(powers=(1_000,) * 4, term_ms=1_000), cycle((0, 1))
    world.changes = lambda height: (world.stakes((1_000, 1_000, 1_000, 999 + next(moved))), None)
    world.set_busy(is_busy=True)
    world.run(3_400)
    proposers = [block.proposer for block in world.checks.blocks.values()]
    assert all(result.next_validators for result in world.checks.results.values())
    assert sum(proposers[index] != proposers[index - 1] for index in range(1, len(proposers))) == 3
    assert len(set(proposers)) == 4


def test_a_primary_cannot_take_the_payload_out_of_a_block_while_it_is_validated():
    """Otherwise the other validators would certify the result of an empty payload for a block that has one."""
    world = idle()
    machine = world.attack(0, Mute).machine
    sign = partial(forge, machine)
    whole, dead = sign(b"payment"), sign(b"dead", parent_hash=ZERO_DIGEST)
    undecided = sign(b"undecided", height=2, parent_hash=dead.block.hash)

    def pre_prepare(position: int, proposal: Proposal) -> EngineMessage:
        message = PrePrepare(0, position, reference(proposal.block.header))
        signature = machine.context.signing.signature(statement_bytes(machine.ordering.domain, message.statement()))
        return EngineMessage(0, canonical(replace(message, signature=signature)))

    for node in world.correct:
        node.call_us["validate"] = 10_000
    for messages in (
        [whole, pre_prepare(REQUESTS_PER_DEPTH + 1, whole)],
        [pre_prepare(position + 1, undecided) for position in range(REQUESTS_PER_DEPTH)],  # these come first
        [sign(b"rival"), replace(whole, block=replace(whole.block, payload=b""))],
    ):
        for message in messages:
            tell(world, 0, (1, 2, 3), message)
        world.run(1)
    world.run(20)
    tell(world, 0, (1, 2, 3), sign(b"dead", parent_hash=ZERO_DIGEST))
    world.run(200)
    assert not world.checks.blocks
    tell(world, 0, (1, 2, 3), whole)
    world.expect_blocks(1)
    assert world.checks.blocks[1] == whole.block


def with_a_block_from_next_year(hidden=Proposal | EngineMessage, wait_ms=1_100) -> tuple[ChainWorld, bytes, Proposal]:
    """The Byzantine primary has its block accepted by validator 1, whose clock is wrong."""
    world = idle()
    world.attack(0, Patient)
    world.nodes[0].skew_ms = world.nodes[1].skew_ms = YEAR_MS
    world.run(600)
    world.drops = lambda sender, receiver, message: sender == 0 and receiver > 1 and isinstance(message, hidden)
    world.submit(b"from the future", 0)
    world.run(wait_ms)
    [(block_hash, candidate)] = world.nodes[1].machine.proposals.candidates.items()
    assert candidate.is_accepted
    return world, block_hash, candidate.proposal


def test_no_voucher_makes_a_block_from_the_future_final():
    world, block_hash, proposal = with_a_block_from_next_year(hidden=Proposal, wait_ms=100)  # the view goes on
    world.drops = None
    for _ in range(10):
        tell(world, 0, (2, 3), proposal)
        for voucher in (0, 1):
            tell(world, voucher, (2, 3), Voucher(block_hash))
        world.run(100)
        candidates = [node.machine.proposals.candidates.get(block_hash) for node in world.nodes[2:]]
        assert not any(each and each.is_accepted for each in candidates)
    world.nodes[0].crash()
    world.nodes[1].skew_ms = 0
    world.set_busy(is_busy=True)
    world.expect_blocks(3, within_ms=20_000)


def test_a_validator_that_is_alone_in_the_next_view_does_not_vouch():
    world, _, proposal = with_a_block_from_next_year()
    ordering, vouchers = world.nodes[1].machine.ordering, []
    tell(world, 0, [1], EngineMessage(0, ordering.codec.encode(Suspect(0))))
    world.run(20)
    assert (ordering.view, ordering.leader) == (1, None)
    world.drops = lambda sender, receiver, message: isinstance(message, Voucher) and vouchers.append(sender)
    tell(world, 2, [1], FetchVoucher(proposal.block.hash))
    world.run(20)
    assert not vouchers


@pytest.mark.parametrize(("engine", "other"), [("pbft", "hotstuff"), ("hotstuff", "pbft")])
def test_a_swap_request_that_is_hidden_from_the_leader_does_not_depose_it(engine, other):
    world, choice = idle(engine), EngineChoice.of(other)
    world.attack(3, Mute)
    world.drops = lambda sender, receiver, message: sender == 3 and isinstance(message, Status)
    for node in world.nodes[:2]:
        node.configure(choice)
    world.run(600)
    fields = 0, choice, world.find_engine(other).version
    signature = world.nodes[3].machine.context.signing.signature(request_bytes(world.genesis.hash, *fields))
    tell(world, 3, (1, 2), Status(0, request=SwapRequest(world.keys[3], *fields, signature)))
    world.expect("the swap", lambda: world.checks.engine == choice, within_ms=900)
    assert not any(node.machine.watchdog.suspected for node in world.correct)


def test_forwarded_swap_requests_are_verified():
    world, choice = idle(), EngineChoice.of("raft")
    version = world.find_engine("raft").version
    world.corrupt(3)
    tell(world, 3, [0], Granted(tuple(SwapRequest(key, 0, choice, version, bytes(64)) for key in world.keys)))
    world.set_busy(is_busy=True)
    world.expect_blocks(3, within_ms=500)


@pytest.mark.full
def test_checkpoint_votes_that_a_collector_keeps_go_to_the_next_leader():
    """The leader fills the engine's window with void blocks, and no checkpoint becomes stable."""
    world = idle("pbft", (1,) * 19, depth=4, checkpoint_interval=2)
    machine = world.corrupt(0).machine
    world.drops = lambda sender, receiver, message: receiver == 0 and isinstance(message, CheckpointVote)
    for number in range(8):
        machine.ordering.offer(forge(machine, b"%d" % number, parent_hash=bytes(32)).block.header)
    world.nodes[0].submit(events.Tick())
    world.run(100)
    # No status repairs anything, as in a set of hundreds.
    world.drops = lambda sender, receiver, message: (
        isinstance(message, Status) or (receiver == 0 and isinstance(message, CheckpointVote))
    )
    world.submit(b"transaction", *range(19))
    world.expect_blocks(1, within_ms=2_000)


def test_a_collector_that_keeps_the_certificates_of_many_blocks_costs_one_wait():
    world = idle(depth=16, collect_above=2)
    world.attack(0, Patient)
    world.drops = lambda sender, receiver, message: (
        (sender == 0 and isinstance(message, Certified | Blocks | Status))
        or (0 in (sender, receiver) and isinstance(message, Vote))
    )
    world.nodes[0].ledger.censors = True
    world.nodes[0].submit(events.Woken())
    world.run(300)
    assert world.nodes[1].machine.ordering.ordered[0] == 16
    world.submit(b"transaction", *range(4))
    blocks = world.checks.blocks.values()
    world.expect("the transaction", lambda: any(block.payload == b"transaction" for block in blocks), within_ms=4_000)


def test_a_leader_that_starts_late_is_not_refused_for_the_time_without_a_quorum():
    world = ChainWorld((1, 1, 1, 1), "pbft", EXACT)
    world.set_busy(is_busy=True)
    for node in world.nodes[2:]:
        node.start()
    world.run(5_000)
    world.start()
    world.expect_blocks(1, within_ms=500)
    assert not any(node.reports for node in world.nodes)


def test_a_restarted_leader_ends_its_term_before_the_others_would_refuse_its_block():
    world = idle()
    world.submit(b"first", *range(4))
    world.run(5_000)
    world.nodes[0].crash()
    world.start()
    world.run(300)
    world.submit(b"second", *range(4))
    world.expect_blocks(1, within_ms=100)
    assert not any(node.reports for node in world.nodes)


@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
def test_a_leader_cannot_keep_the_engine_of_an_idle_chain_busy(engine):
    world = idle(engine)
    machine = world.corrupt(0).machine
    for number in range(200):
        if machine.ordering.leader == world.keys[0]:
            void = forge(machine, b"%d" % number, parent_hash=bytes(32))
            machine.ordering.offer(void.block.header)
            world.nodes[0].submit(events.Tick())
        world.run(40)
    assert world.checks.height == 0 and {node.machine.ordering.view for node in world.correct} == {1}


def test_a_leader_cannot_give_its_turn_to_an_ally():
    world = idle(powers=(1,) * 7, term_ms=0)
    leader, ally = world.corrupt(0).machine, world.corrupt(5).machine
    proposal = forge(ally, b"for the ally")
    tell(world, 0, range(1, 7), proposal)
    leader.ordering.offer(proposal.block.header)
    world.nodes[0].submit(events.Tick())
    world.run(3_000)
    assert not world.checks.blocks


def test_a_transaction_that_no_other_validator_admits_is_reported_and_dropped():
    world = ChainWorld((1, 1, 1, 1), "pbft", EXACT)
    world.use_mempools(lifetime_s=60)
    for node in (world.nodes[0], *world.nodes[2:]):
        node.ledger.admit = lambda transactions: ["it is not wanted here"] * len(transactions)
    world.start()
    world.submit(b"unwanted", 1)
    world.run(10_000)
    holder, digest = world.nodes[1], sha256(b"unwanted").digest()
    assert {report.code for report in holder.reports} == {"work-not-proposed"}
    assert "the other validators must know" in status_of(holder.machine).waiting_for
    assert not holder.outcomes[digest].reason
    world.run(55_000)
    assert "no leader has proposed it" in holder.outcomes[digest].reason
    assert not status_of(holder.machine).waiting_for and holder.machine.ordering.view == 0


def test_a_hung_builder_is_cancelled_and_loses_only_its_turns():
    world = idle(term_ms=0)
    world.nodes[0].call_us["propose"] = 3_600_000_000
    world.set_busy(is_busy=True)
    world.expect_blocks(8, within_ms=5_000)


def test_the_next_leader_collects_the_votes_for_the_last_block_of_a_term():
    """So it proposes one message delay before the collector's certificate could reach it."""
    world = idle(term_ms=0, collect_above=2)
    world.set_busy(is_busy=True)
    world.expect_blocks(8)
    times = [block.time_ms for block in world.checks.blocks.values()]
    assert {later - earlier for earlier, later in pairwise(times[2:])} == {4 * 10}


def with_a_long_branch(**settings) -> tuple[ChainWorld, list[Proposal]]:
    """The Byzantine leader has built 16 blocks without the transaction that the others have."""
    world = idle(depth=16, **settings)
    world.attack(0, Mute)
    world.nodes[0].submit(events.Tick())
    world.run(1)
    world.submit(b"censored", 1, 2, 3)
    machine, branch, parent_hash = world.nodes[0].machine, [], world.genesis.hash
    for height in range(1, 17):
        fields = {"height": height, "parent_hash": parent_hash, "time_ms": machine.context.clock.wall_ms + height}
        branch.append(forge(machine, b"%d" % height, ends_term=height == 16, **fields))
        machine.proposals.add(world.keys[0], branch[-1])
        machine.proposals.candidates[parent_hash := branch[-1].block.hash].is_accepted = True
    return world, branch


def offer(world: ChainWorld, *proposals: Proposal) -> None:
    for proposal in proposals:
        world.nodes[0].machine.ordering.offer(proposal.block.header)
    world.nodes[0].submit(events.Tick())


def is_final(world: ChainWorld, payload: bytes = b"censored") -> bool:
    return any(block.payload == payload for block in world.checks.blocks.values())


def test_a_leader_cannot_stretch_its_term_by_ordering_accepted_blocks_slowly():
    world, branch = with_a_long_branch()
    for proposal in branch:
        tell(world, 0, (1, 2, 3), proposal)
    offer(world, branch[-1])  # it is void in the log, but the others accept all its ancestors within the term
    for proposal in branch[:8]:
        world.run(900)
        offer(world, proposal)
    assert is_final(world)


def test_a_collector_cannot_stretch_its_term_by_releasing_certificates_slowly():
    (world, branch), kept = with_a_long_branch(collect_above=2), {}

    def drops(sender, receiver, message):
        if sender == 0 and isinstance(message, Certified):
            kept[message.height] = message
        return sender == 0 and isinstance(message, Certified | Blocks | Status | Vote)

    world.drops = drops
    for proposal in branch:
        tell(world, 0, (1, 2, 3), proposal)
    offer(world, *branch)
    for height in range(1, 5):
        world.run(450)
        if height in kept:
            tell(world, 0, (1, 2, 3), kept[height])
    assert is_final(world)


def test_a_validator_fetches_a_withheld_branch_without_a_tick_for_each_block():
    world, branch = with_a_long_branch()
    world.drops = lambda sender, receiver, message: (
        sender == 0 and (isinstance(message, Vote) or (receiver == 3 and isinstance(message, Proposal | EngineMessage)))
    )
    for proposal in branch:
        tell(world, 0, (1, 2), proposal)
    offer(world, *branch)
    world.expect("the transaction", lambda: is_final(world), within_ms=3_000)


def test_a_transaction_that_a_silent_leader_hands_to_one_validator_reaches_all():
    world = ChainWorld((1, 1, 1, 1), "pbft", EXACT)
    world.use_mempools()
    world.start()
    world.run(600)
    world.attack(0, Mute)
    tell(world, 0, [1], Transactions(7, (b"censored",)))
    world.expect("the transaction", lambda: is_final(world), within_ms=4_000)


def test_a_leader_cannot_prolong_its_term_by_reconnecting():
    world = idle()
    world.attack(0, Censor)
    world.nodes[3].crash()
    world.nodes[0].submit(events.Woken())
    world.submit(b"censored", 1, 2)
    for _ in range(8):
        world.run(1_000)
        for node, other in ((1, 2), (2, 1)):
            world.nodes[node].submit(events.Connected((world.keys[other],)))
            world.nodes[node].submit(events.Connected((world.keys[0], world.keys[other])))
    assert is_final(world)


@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
@pytest.mark.parametrize(("collect_above", "held_ms"), [(16, 100), (2, 600)])
def test_a_leader_cannot_prolong_its_term_with_late_blocks_that_move_stake(engine, collect_above, held_ms):
    """Each block is ordered just after the grace, which raises the timeout. Its new epoch erases the suspicions."""
    world = idle(engine, (1_000,) * 4, collect_above=collect_above)
    world.changes = lambda height: (world.stakes((999 + height % 2 * 2, 1_000, 1_000, 1_000)), None)
    machine = world.attack(0, Mute).machine
    hidden = {3: Proposal | EngineMessage} if collect_above > 4 else {}  # so that the votes need the leader's
    world.drops = lambda sender, receiver, message: (
        sender == 0 and isinstance(message, (Vote, Certified, Status, Blocks, Missing, hidden.get(receiver, ())))
    )
    for second in (1, 3, 4, 5, 6):
        world.run(1_000 * second - 15 - world.now_ms)
        if second == 3:
            world.submit(b"censored", 1, 2, 3)
        proposal = forge(machine, b"%d" % second)
        machine.proposals.add(world.keys[0], proposal)
        machine.proposals.candidates[proposal.block.hash].is_accepted = True
        machine.context.outputs.send(world.keys, proposal)
        offer(world, proposal)
        world.run(held_ms)
        if machine.state.certificate.block_hash == proposal.block.hash:  # the others are made to fetch it
            tell(world, 0, (1, 2, 3), Status(machine.state.height + 5))
            world.run(1)
            tell(world, 0, (1, 2, 3), Blocks((FinalBlock(proposal.block, machine.state.certificate),)))
    assert [block.payload for block in world.checks.blocks.values()][:3] == [b"1", b"3", b"censored"]


@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
def test_a_validator_that_serves_each_certificate_first_does_not_keep_the_timeouts_long(engine):
    """It withholds its vote, and validator 3 is far away. Each of its silent turns would cost more than the last."""
    world = idle(engine, term_ms=0)
    liar = world.attack(0, Mute).machine
    send, blocks = world.network.send, {}

    def race(sender, receiver, data):
        message = CODEC.decode(data)
        if isinstance(message, Proposal):
            blocks[message.block.hash] = message.block
        if sender == 0 and isinstance(message, Status):
            data = CODEC.encode(replace(message, height=message.height + 5))
        if sender != 0 or not isinstance(message, Vote | Missing):
            delay_us = 60_000 * (sender == 3 and isinstance(message, Vote))
            world.environment.events.after(delay_us, send, sender, receiver, data)

    def serve(height):
        if liar.state.height > height:
            certificate = liar.state.certificate
            tell(world, 0, (1, 2), Blocks((FinalBlock(blocks[certificate.block_hash], certificate),)))
        world.environment.events.after(5_000, serve, liar.state.height)

    world.network.send = race
    serve(0)
    world.set_busy(is_busy=True)
    world.expect_blocks(20)
    assert max(node.machine.watchdog.timeout_ms for node in world.correct) <= 2_000


@pytest.mark.parametrize("engine", ["pbft", pytest.param("hotstuff", marks=pytest.mark.full)])
def test_a_substitute_with_fast_blocks_does_not_keep_the_timeout_too_short_for_the_correct_leaders(engine):
    """Their blocks take 1.5 timeouts. It proposes empty ones, and chooses its power so that it leads each view 1."""
    world = idle(engine, (1_005, 1_010, 1_020, 1_030), term_ms=0)
    send = world.network.send

    def send_slowly(sender, receiver, data):
        is_long = sender != 0 and isinstance(CODEC.decode(data), Proposal)
        world.environment.events.after(1_500_000 * is_long, send, sender, receiver, data)

    def move_stake(height):
        state, last = world.checks.state, SimpleNamespace(header=SimpleNamespace(ends_term=True))
        for power in (1_005, 1_015, 1_025, 1_500):
            validators = ValidatorSet.of(world.stakes((power, 1_010, 1_020, 1_030)))
            serial, first, _ = next_term(state, last, validators)
            leaders = replace(state.handoff, validators=validators, serial=serial, first_leader=first).leaders()
            if 0 in (leaders.leader(0), leaders.leader(1)):
                break
        return validators.powers, None

    world.network.send, world.changes = send_slowly, move_stake
    world.corrupt(0).ledger.censors = True
    world.set_busy(is_busy=True)
    world.expect_blocks(2)
    world.submit(b"censored", 1, 2, 3)
    world.expect("the transaction", lambda: is_final(world), within_ms=10_000)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
def test_byzantine_leaders_in_a_row_cannot_make_each_view_longer_than_the_last(engine):
    """The schedule stands for one that a holder of many keys has arranged by moving its stake, after an outage."""
    world, views, leaders = idle(engine, (1,) * 7, term_ms=0), 20, Handoff.leaders
    world.set_busy(is_busy=True)
    disagree(world)
    world.run_coarsely(22_000, 500)
    move_price(world)
    world.expect_blocks(8)
    serial = world.checks.state.handoff.serial + 2

    def arranged(handoff):
        return FirstLeaders((0, 1) * (views // 2) * (handoff.serial == serial), leaders(handoff))

    with patch.object(Handoff, "leaders", arranged):
        world.expect("the arranged term", lambda: world.checks.state.handoff.serial == serial)
        for instance in (0, 1):
            world.attack(instance, Mute)
        world.run_coarsely(views * 1_000, 500)
        assert world.checks.state.handoff.serial == serial
        assert {node.machine.watchdog.timeout_ms for node in world.correct} == {1_000}
        world.expect_blocks(1, within_ms=views * 1_000)


def test_a_validator_that_relays_a_proposal_first_cannot_displace_it():
    """The engine would find the block missing, and the validator would fetch it only after a tick."""
    world = idle()
    leader, relay = world.nodes[0].machine, world.corrupt(3).machine
    proposal = forge(leader, b"payload")
    for sender, message in ((3, proposal), (0, proposal), (3, forge(relay, b"another"))):
        tell(world, sender, [1], message)
        world.run(1)
    assert proposal.block.hash in world.nodes[1].machine.proposals.candidates


def test_cut_links_cannot_use_up_the_views_of_an_epoch():
    """Each correct leader is cut off from one correct validator, and two Byzantine ones suspect every leader."""
    assert 2 * watchdog.MAX_SKIPPED_VIEW < LAST_VIEW
    world, cut = idle("hotstuff", (1,) * 7), {0: [1], 1: [0], 2: [3], 3: [2, 4], 4: [3]}
    for instance, lost in cut.items():
        peers = tuple(key for other, key in enumerate(world.keys) if other not in (instance, *lost))
        world.nodes[instance].submit(events.Connected(peers))
    for instance in (5, 6):
        world.corrupt(instance).before_turn = lambda machine: machine.ordering.suspect()
    world.drops = lambda sender, receiver, message: receiver in cut.get(sender, ()) or isinstance(message, Proposal)
    world.set_busy(is_busy=True)
    with patch.object(watchdog, "MAX_SKIPPED_VIEW", 5):
        world.run(900)
    assert all(5 <= node.machine.ordering.view <= 7 for node in world.correct)


def test_a_leader_of_a_majority_with_a_wrong_clock_waits_for_the_clocks_of_the_others():
    world = ChainWorld((1, 1, 1), "raft", EXACT, majority_engines=["raft"])
    world.nodes[0].skew_ms = YEAR_MS
    world.drops = lambda sender, receiver, message: isinstance(message, Status) and world.now_ms < 400
    world.set_busy(is_busy=True)
    for node in world.nodes[:2]:
        node.start()
    world.expect_blocks(3, within_ms=5_000)
