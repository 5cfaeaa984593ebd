"""What a node can see of each fault, in the simulator."""

from dataclasses import replace as changed

import pytest
from msgspec.structs import replace

from bftkit.chain import TroubleCode as Code, ValidatorStatus
from bftkit.chain.formats.messages import CODEC, MAX_LAGS, Status, Vitals, Vote
from bftkit.chain.protocol.events import Connected, Received
from bftkit.chain.protocol.health.status import status_of
from bftkit.testing.simulator.world import ChainWorld
from tests.chain.worlds import EXACT, engines

SETTLED_MS = 5_000


def settled(powers=(1, 1, 1, 1), engine="pbft", *, is_busy=False, profile=EXACT, prepare=None, **rules) -> ChainWorld:
    """Return a chain that has run for a while. A busy one makes about ten blocks in a second."""
    world = ChainWorld(powers, engine, profile, **{"block_interval_ms": 50} | rules)
    if prepare is not None:
        prepare(world)
    world.set_busy(is_busy=is_busy)
    world.start()
    world.run(1_500)
    return world


def status(world: ChainWorld, node: int = 0) -> ValidatorStatus:
    return status_of(world.nodes[node].machine)


def troubles(world: ChainWorld, node: int = 0) -> set[tuple[Code, int | None]]:
    found = status(world, node).troubles
    return {(each.code, world.keys.index(each.peer) if each.peer else None) for each in found}


def link(world: ChainWorld, node: int, *peers: int, is_up: bool = False) -> None:
    for peer in peers:
        for ends in ((node, peer), (peer, node)):
            (world.network.heal if is_up else world.network.cut)(*ends)


def lie(world: ChainWorld, node: int, **claims) -> None:
    world.corrupt(node, lambda _, __, each: [replace(each, **claims) if isinstance(each, Status) else each])


def stays(world: ChainWorld, condition, duration_ms: int = SETTLED_MS) -> bool:
    return all(not world.run(100) and condition() for _ in range(duration_ms // 100))


# --- A healthy chain --------------------------------------------------------------------------------------------------


@engines
@pytest.mark.parametrize("is_busy", [False, True])
def test_a_healthy_chain_never_shows_trouble(engine, is_busy):
    profile = replace(EXACT, link_us=(10_000, 60_000))
    world = settled((1, 1, 1, 1, 0), engine, is_busy=is_busy, profile=profile, block_interval_ms=0, depth=2)
    assert stays(world, lambda: not any(troubles(world, node) for node in range(5)), 3_000)
    first, full = status(world), status(world, 4)
    assert (first.is_ready, first.heard_power, first.crash_margin, first.power_margin) == (True, 4, 1, 1)
    assert (full.is_ready, full.voting_power, full.crash_margin) == (True, 4, None)
    assert [each.height for each in first.recent_blocks][-1:] == [world.nodes[0].machine.state.height] * is_busy


def test_validators_that_take_turns_with_their_statuses_see_a_crash_and_a_clock():
    world = settled((1,) * 7, collect_above=3)
    world.nodes[2].skew_ms = 900
    world.nodes[1].crash()
    world.run(SETTLED_MS)
    assert stays(world, lambda: troubles(world) == {(Code.SILENT, 1), (Code.CLOCK, 2)}, 2_000)
    assert status(world).crash_margin == 1


def test_a_node_that_has_paused_blames_no_peer():
    world = settled()
    world.nodes[0].pause(20_000_000)
    assert stays(world, lambda: not troubles(world), 23_000)
    assert not troubles(world, 1)


# --- The margin -------------------------------------------------------------------------------------------------------


def test_the_margin_follows_the_crashes_of_an_idle_chain_and_no_full_node_fills_it():
    world = settled((1, 1, 1, 1, 0))
    world.nodes[3].crash()
    world.run(SETTLED_MS)
    assert troubles(world) == {(Code.SILENT, 3), (Code.NO_MARGIN, None)}
    assert (status(world).heard_power, status(world).crash_margin, status(world).is_ready) == (3, 0, True)
    world.nodes[2].crash()
    world.run(SETTLED_MS)
    assert troubles(world) == {(Code.SILENT, 2), (Code.SILENT, 3), (Code.CUT_OFF, None), (Code.NO_QUORUM, None)}
    assert (status(world).crash_margin, status(world).power_margin) == (-1, -1)
    assert not status(world).is_ready and not status(world, 4).is_ready
    world.start()
    world.run(SETTLED_MS)
    assert not any(troubles(world, node) for node in range(5))


def test_the_margin_counts_the_heaviest_validator_first():
    world = settled((3, 3, 2, 1, 1))
    assert (status(world).crash_margin, status(world).power_margin) == (1, 3)
    world.nodes[4].crash()
    world.run(SETTLED_MS)
    assert (status(world).crash_margin, status(world).power_margin) == (0, 2)


def _deafen(world):
    world.drops = lambda sender, receiver, message: (sender, receiver) == (0, 3)


def _isolate(world):
    link(world, 3, 1, 2)


def _lose_votes(world):
    world.drops = lambda sender, receiver, message: sender == 3 and isinstance(message, Vote)
    world.corrupt(3, lambda _, __, each: [] if isinstance(each, Vote) else [each])


def _break_key(world):
    world.nodes[3].key_fails = lambda: True


def _hang_commit(world):
    world.nodes[3].call_us["commit"] = 60_000_000


def _refuse(world):
    world.nodes[3].ledger.accepts = lambda block: False


def _set_clock_back(world):
    world.nodes[3].skew_ms = -60_000


@pytest.mark.parametrize(
    ("fault", "seen", "own"),
    [
        (_deafen, Code.ONE_WAY, None),
        (_isolate, Code.CUT_OFF, Code.CUT_OFF),
        (_lose_votes, Code.MISSES_VOTES, None),
        (_break_key, Code.CANNOT_SIGN, Code.CANNOT_SIGN),
        (_hang_commit, Code.BEHIND, Code.SLOW_APPLICATION),
        (_refuse, Code.REFUSES_BLOCKS, Code.REFUSES_BLOCKS),
        (_set_clock_back, Code.CLOCK, Code.CLOCK),
    ],
)
def test_a_validator_that_is_heard_but_cannot_vote_is_no_margin(fault, seen, own):
    world = settled(is_busy=True, term_ms=3_600_000)
    fault(world)
    world.run(SETTLED_MS)
    assert {(seen, 3), (Code.NO_MARGIN, None)} <= troubles(world)
    assert (status(world).heard_power, status(world).voting_power, status(world).is_ready) == (4, 3, True)
    assert own is None or (own, None) in troubles(world, 3)


# --- Links and clocks -------------------------------------------------------------------------------------------------


def test_a_slow_link_is_measured_and_is_not_taken_for_a_wrong_clock():
    world = settled()
    world.network.delay_us = lambda sender, receiver: 1_400_000 if (sender, receiver) == (3, 0) else 10_000
    world.run(2 * SETTLED_MS)
    assert troubles(world) == {(Code.SLOW_LINK, 3)} and status(world).nodes[world.keys[3]].round_trip_ms == 1_410


@pytest.mark.parametrize("skew_ms", [800, -800])
def test_all_nodes_name_the_one_wrong_clock(skew_ms):
    world = settled()
    world.nodes[3].skew_ms = skew_ms
    world.run(SETTLED_MS)
    assert (troubles(world), troubles(world, 3)) == ({(Code.CLOCK, 3)}, {(Code.CLOCK, None)})
    assert (status(world).nodes[world.keys[3]].clock_offset_ms, status(world).crash_margin) == (skew_ms, 1)


def test_a_validator_with_a_longer_timeout_is_named_and_is_not_taken_for_silent():
    world = settled()
    world.nodes[3].crash()
    world.nodes[3].settings = changed(world.nodes[3].settings, timeout_ms=20_000)
    world.start()
    world.run(3 * SETTLED_MS)
    assert stays(world, lambda: troubles(world) == {(Code.OTHER_TIMEOUT, 3)}, 11_000)


def test_a_timeout_that_has_grown_is_shown():
    world = settled(is_busy=True)
    for node in world.nodes:
        node.ledger.accepts = lambda block: False
    assert world.run(60_000, lambda: (Code.BACKED_OFF, None) in world.nodes[0].machine.health.troubles)


# --- Readiness --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("victim", [0, 4])
@pytest.mark.parametrize("heard", [(1, 2, 3), (1, 3), (3, 5)])
def test_one_liar_makes_no_node_unready(victim, heard):
    world = settled((1, 1, 1, 1, 0, 0))
    link(world, 4, *({0, 1, 2, 3, 5} - set(heard)))
    lie(world, 3, height=2**62, time_ms=2**62, vitals=Vitals(2**62, lags=((world.keys[victim][:8], 2**50),)))
    assert stays(world, lambda: status(world, victim).is_ready and not status(world, victim).blocks_behind)
    assert {code for code, peer in troubles(world, victim) if peer != 3} <= {Code.NO_MARGIN}


@pytest.mark.parametrize("first_block", [0, 1_000])
def test_one_liar_does_not_make_an_idle_chain_look_halted(first_block):
    world = settled((1, 1, 1, 1, 0))
    lie(world, 3, height=10**6, first_block=first_block)
    assert stays(world, lambda: not any(status(world, node).waiting_for for node in (0, 4)), 2_000)


def test_a_validator_without_a_quorum_does_not_wait_for_a_stranger():
    world = settled((1, 1))
    world.nodes[1].crash()
    world.run(SETTLED_MS)
    world.nodes[0].submit(Received(b"a" * 32, CODEC.encode(Status(99, first_block=99))))
    world.run(100)
    assert status(world).waiting_on == (world.keys[1],)


def test_one_validator_that_is_ahead_is_credible_if_the_chain_trusts_its_validators():
    world = settled((1, 1, 1), "raft", is_busy=True, majority_engines=("raft",))
    stale, other = (node for node in range(3) if world.keys[node] != status(world).leader)
    world.nodes[stale].crash()
    world.run(2_000)
    world.nodes[other].crash()
    world.drops = lambda sender, receiver, message: receiver == stale and not isinstance(message, Status)
    world.nodes[stale].start()
    world.run(SETTLED_MS)
    assert status(world, stale).blocks_behind > 5 and not status(world, stale).is_ready


def _admit_as_strangers(world: ChainWorld, *others: bytes) -> None:
    """Let node 0 know node 1 and some other keys only as strangers."""
    keys = (*others, world.keys[1])
    world.nodes[0].submit(Connected(keys, frozenset(keys)))


def test_a_stranger_without_a_clock_does_not_cut_off_the_other_followers_of_a_public_node():
    world, others = settled((1, 0)), [bytes([index]) * 32 for index in range(MAX_LAGS)]
    world.nodes[1].crash()
    world.run(SETTLED_MS)
    for turn in range(50):
        _admit_as_strangers(world, *others)
        for time_ms, key in enumerate(others):
            world.nodes[0].submit(Received(key, CODEC.encode(Status(0, time_ms=time_ms))))
        world.run(100)
        if turn == 5:
            world.start()
    assert status(world, 1).is_ready


def test_a_stranger_with_a_longer_timeout_is_not_cut_off():
    world = settled((1, 0))
    world.nodes[1].crash()
    world.nodes[1].settings = changed(world.nodes[1].settings, timeout_ms=5_000)
    world.start()
    for _ in range(200):
        _admit_as_strangers(world)
        world.run(100)
    assert not troubles(world, 1)


@pytest.mark.parametrize("has_upstream", [True, False])
def test_strangers_make_a_full_node_neither_ready_nor_unready(has_upstream):
    world = settled((1, 1, 1, 1, 0, 0))
    link(world, 5, 0, 1, 2, 3, *[4] * (not has_upstream))
    world.run(SETTLED_MS)
    strangers = (b"a" * 32, b"b" * 32)
    for _ in range(20):
        world.nodes[5].submit(Connected((world.keys[4],) * has_upstream + strangers, frozenset(strangers)))
        for key in strangers:
            world.nodes[5].submit(Received(key, CODEC.encode(Status(10**9 * has_upstream))))
        world.run(250)
        assert status(world, 5).is_ready == has_upstream


def test_full_nodes_that_hear_only_each_other_are_cut_off():
    world = settled((1, 0, 0))
    link(world, 0, 1, 2)
    world.run(2 * SETTLED_MS)
    assert stays(world, lambda: not status(world, 1).is_ready and not status(world, 2).is_ready)
    link(world, 0, 1, is_up=True)
    world.run(SETTLED_MS)
    assert status(world, 1).is_ready and status(world, 2).is_ready


@pytest.mark.parametrize("sources", [(0,), (0, 1), (4,)])
def test_a_full_node_that_gets_no_blocks_is_behind_and_so_is_the_node_behind_it(sources):
    world = settled((1, 1, 1, 1, 0, 0, 0), is_busy=True)
    link(world, 5, *({0, 1, 2, 3, 4} - set(sources)))
    link(world, 6, 0, 1, 2, 3, 4)
    world.drops = lambda sender, receiver, message: receiver == 5 and not isinstance(message, Status)
    world.run(SETTLED_MS)
    assert (Code.BEHIND, None) in troubles(world, 5) and status(world, 5).is_catching_up
    assert abs(status(world, 5).blocks_behind - (world.checks.height - world.nodes[5].height)) < 5
    assert not status(world, 5).is_ready and not status(world, 6).is_ready


@pytest.mark.slow
@pytest.mark.parametrize("has_crashed", [True, False])
def test_a_node_that_returns_is_not_ready_before_it_has_caught_up(has_crashed):
    world = settled(is_busy=True, term_ms=3_600_000)
    world.nodes[3].crash() if has_crashed else link(world, 3, 0, 1, 2)
    world.run(SETTLED_MS)
    missed, world.nodes[3].call_us["commit"] = world.checks.height, 40_000
    world.start() if has_crashed else link(world, 3, 0, 1, 2, is_up=True)
    assert not status(world, 3).is_ready
    assert world.run(60_000, lambda: status(world, 3).is_ready) and world.nodes[3].height >= missed - 1


# --- Reports ----------------------------------------------------------------------------------------------------------


def test_a_restarted_validator_does_not_report_the_block_of_an_earlier_leader():
    world = settled(term_ms=3_600_000)
    ordering = world.nodes[2].machine.ordering
    ordering.leaders.clear()  # as after a restart in a later view
    world.set_busy(is_busy=True)
    assert world.run(SETTLED_MS, lambda: "has not seen its proposer lead" in status(world, 2).waiting_for)
    world.expect_blocks(5)
    assert "refused-block" not in [each.code for each in world.nodes[2].reports]
    assert (Code.REFUSES_BLOCKS, None) not in troubles(world, 2)
