"""The adversary in a simulated chain. Most tests replay a list of moves, so that the random choices can change."""

from itertools import product

import pytest
from msgspec.structs import replace

from bftkit.chain.formats.block import EngineChoice
from bftkit.cli.main import run
from bftkit.testing import Journal, Profile, record_case
from bftkit.testing.faults.profile import profile_of
from bftkit.testing.faults.random_choices import Choices
from bftkit.testing.simulator.attack import TACTICS
from bftkit.testing.simulator.world import ChainWorld

ATTACKED = Profile(adversarial=True, duration_ms=2_000, transactions=2)
HOUR_MS = 3_600_000
NO_CATCH_UP = "on catch-up v0 p1 withhold from 0 1 2 3"
SLOW_LINKS = {
    ("network", what, link, count): 1_000
    for what, link, count in product(("share", "delay"), range(16), range(20))
    if link % 4
}
"""The first messages reach node 0 a millisecond sooner than the other nodes."""


def after(ms, *moves, journal=None):
    """Return a PBFT chain some time after one transaction, with these moves in each of its first epochs."""
    decisions = {("moves", move, epoch, 0): 1 for move in moves for epoch in range(4)} | SLOW_LINKS
    world = ChainWorld(profile=ATTACKED, choices=Choices(0, decisions=decisions), journal=journal, term_ms=HOUR_MS)
    world.start()
    world.run(30)  # the nodes connect
    world.submit(b"first", 0, 1, 2, 3)
    world.run(ms)
    return world


def heights(world):
    return [node.height for node in world.nodes]


def positions(world):
    return [node.machine.ordering.progress[0] for node in world.nodes]


def settle(world):
    world.environment.heal()
    world.network.end_faults()
    world.expect("the transaction", lambda: min(heights(world)) >= 1)


def arrived(journal, what, receiver):
    """Return the senders of the messages of one type that have reached a node."""
    return [each.who for each in journal.entries if (each.kind, each.what, each.to) == ("message", what, receiver)]


def crashed(journal):
    return [entry.who for entry in journal.entries if entry.kind == "crashes"]


def test_a_node_without_finality_votes_cannot_catch_up_until_the_faults_end():
    world = after(1_500, "on finality v0 p1 withhold from 3", NO_CATCH_UP)
    assert heights(world) == [1, 1, 1, 0]
    settle(world)


def test_a_node_receives_the_votes_up_to_just_below_a_quorum():
    def received(*moves):
        world = after(100, *moves, NO_CATCH_UP, journal=(journal := Journal()))
        return positions(world), len(arrived(journal, "EngineMessage", 3))

    (usual, all_messages), (attacked, fewer) = received(), received("on commit v0 p1 withhold from 3")
    assert (usual, attacked) == ([1, 1, 1, 1], [1, 1, 1, 0])
    assert fewer == all_messages - 2, "its own vote and one other pass"


def test_withheld_messages_arrive_when_they_are_revealed():
    withheld = ("on commit v0 p1 withhold from 2 3", NO_CATCH_UP)
    assert positions(after(100, *withheld, "on finality v0 p1 reveal commit v0 p1 to 3")) == [1, 1, 0, 1]


def test_a_stall_ends_a_partition():
    world = after(2_900, "on all v0 partition 0 1", "on all v1 partition 0 1")
    assert positions(world) == [0] * 4
    world.expect("a block", lambda: min(heights(world)) >= 1, 10_000)


def test_the_first_node_that_decides_is_isolated_and_the_others_decide_again():
    world = after(300, "on decision v0 p1 hide")
    assert positions(world) == [1, 0, 0, 0]
    world.expect("a block", lambda: max(heights(world)) >= 1, 10_000)
    assert max(node.machine.ordering.view for node in world.nodes) > 0


def test_the_first_node_that_decides_crashes_if_it_must_forget():
    world = after(20, "on decision v0 p1 forget", journal=(journal := Journal()))
    assert crashed(journal) == [0]
    assert [node.machine.ordering.progress[0] for node in world.correct] == [0, 0, 0]


def test_nodes_restart_together_after_their_votes_have_arrived():
    after(300, "on prepare v0 p1 restart 1 3", journal=(journal := Journal()))
    assert crashed(journal) == [1, 3]
    del journal.entries[[entry.kind for entry in journal.entries].index("crashes") :]
    assert {1, 3} <= set(arrived(journal, "EngineMessage", 2))


def test_clocks_jump_ahead():
    usual, ahead = (
        [node.clock.now_ms() for node in after(300, *moves).nodes] for moves in ([], ["on prepare v0 p1 timeout 1 2"])
    )
    assert [late - early for early, late in zip(usual, ahead, strict=True)] == [0, 2_000, 2_000, 0]


def test_each_epoch_is_attacked():
    world = after(300, "on all v0 mute 3")
    for node in world.nodes:
        node.configure(EngineChoice("hotstuff"))
    world.expect("the swap", lambda: world.checks.engine.name == "hotstuff")
    world.set_busy(is_busy=True)
    world.expect_blocks(2)
    assert len({move.split()[1] for move in world.adversary.made}) == 2


@pytest.mark.slow
def test_random_attacks_use_every_tactic():
    hits = set()
    for seed in range(8):
        world = ChainWorld(profile=ATTACKED, choices=Choices(seed), timeout_ms=100)
        world.start()
        world.set_busy(is_busy=True)
        world.run(1_000)
        hits.update(world.environment.hits)
    assert hits == {f"adversary: {tactic}" for tactic in TACTICS}


@pytest.mark.slow
def test_half_of_the_default_seeds_are_attacked_and_replay_prints_the_moves(capsys):
    seeds = [seed for seed in range(200) if profile_of("all", seed).adversarial]
    assert 80 <= len(seeds) <= 120
    assert run(["sim", "replay", str(seeds[0])]) == 0
    assert "\nmove: epoch 0 on " in capsys.readouterr().out


@pytest.mark.slow
def test_recorded_moves_replay_the_run():
    case, outcome = record_case(2, engine="hotstuff", profile=ATTACKED)
    assert case.run().trace_hash == outcome.trace_hash
    assert outcome.faults_hit
    assert not replace(case, decisions=[each for each in case.decisions if each[0][0] != "moves"]).run().faults_hit
