"""The adversarial scheduler in a simulated chain. Most tests script the rules, so that the strategy can change."""

import pytest
from msgspec.structs import replace

from bftkit.chain.protocol.block import EngineChoice
from bftkit.cli.main import run
from bftkit.testing import Journal, Profile, record_case
from bftkit.testing.faults.adversary import ANY, DECISION, Action, Rule, Strategy
from bftkit.testing.faults.profile import profile_of
from bftkit.testing.simulator import epoch_schedule
from bftkit.testing.simulator.world import FINALITY, ChainWorld

ATTACKED = Profile(adversarial=True, duration_ms=2_000, transactions=2)
ALL = (0, 1, 2, 3)
HOUR_MS = 3_600_000


@pytest.fixture
def rules(monkeypatch):
    """The rules that replace the random ones."""
    scripted = []
    monkeypatch.setattr(Strategy, "rules", lambda self, view: [rule for rule in scripted if rule.view == view])
    monkeypatch.setattr(epoch_schedule, "CATCH_UP_LOSS", 1.0)
    return scripted


def after(ms, journal=None):
    world = ChainWorld(profile=ATTACKED, journal=journal, term_ms=HOUR_MS)
    world.start()
    world.run(30)  # the nodes connect
    for payload in (b"first", b"second"):
        world.submit(payload, *ALL)
    world.run(ms)
    return world


def heights(world):
    return [node.height for node in world.nodes]


def settle(world):
    world.environment.heal()
    world.network.end_faults()
    world.expect("both transactions", lambda: min(heights(world)) >= 2)


def crashed(journal):
    return [entry.who for entry in journal.entries if entry.kind == "crashes"]


@pytest.mark.parametrize("action", [Action.DROP, Action.DELAY])
def test_a_node_without_votes_cannot_catch_up_until_the_faults_end(rules, action):
    rules.append(Rule(0, FINALITY, action, (3,), HOUR_MS))
    world = after(1_500)
    assert heights(world) == [2, 2, 2, 1], "a proposal carries only the certificate of its parent"
    assert any("catch-up" in rule for rule in world.applied)
    settle(world)


def test_the_first_node_that_reveals_a_decision_is_isolated(rules):
    rules.append(Rule(0, DECISION, Action.ISOLATE, ALL, HOUR_MS))
    world = after(300)
    assert world.environment.hits["adversary: isolate"]
    assert heights(world) == [0] * 4
    settle(world)


def test_a_node_restarts_after_its_vote_has_arrived(rules):
    rules.append(Rule(0, FINALITY, Action.RESTART, (2,)))
    after(300, journal := Journal())
    own = [entry for entry in journal.entries if entry.who == 2]
    before = own[: [entry.kind for entry in own].index("crashes")]
    assert {entry.to for entry in before if entry.kind == "message" and entry.what == "Vote"} == {0, 1, 3}


def test_nodes_crash_together(rules):
    rules.append(Rule(0, DECISION, Action.CRASH, (1, 3)))
    after(300, journal := Journal())
    assert crashed(journal) == [1, 3]


def test_clocks_jump_ahead(rules):
    def clocks():
        return [node.clock.now_ms() for node in after(300).nodes]

    usual = clocks()
    rules.append(Rule(0, "prepare", Action.TIMEOUT, ALL, 1_000))
    assert clocks() == [ms + 1_000 for ms in usual]


def test_each_epoch_is_attacked(rules):
    rules += [Rule(view, ANY, Action.DELAY, (1,), 10) for view in (0, 1)]
    world = after(300)
    for node in world.nodes:
        node.configure(EngineChoice("hotstuff"))
    world.expect("the swap", lambda: world.checks.engine.name == "hotstuff")
    world.set_busy(is_busy=True)
    world.expect_blocks(2)
    assert len({rule.split()[1] for rule in world.applied}) == 2


def test_half_of_the_default_seeds_are_attacked_and_replay_prints_the_rules(rules, capsys):
    seeds = [seed for seed in range(200) if profile_of("all", seed).adversarial]
    assert 80 <= len(seeds) <= 120
    rules.append(Rule(0, "commit", Action.DROP, (3,), 100))
    assert run(["sim", "replay", str(seeds[0])]) == 0
    assert " view 0 on commit drop 3 for 100\n" in capsys.readouterr().out


def test_recorded_rules_replay_the_run():
    case, outcome = record_case(2, engine="hotstuff", profile=ATTACKED)
    assert case.run().trace_hash == outcome.trace_hash
    assert outcome.faults_hit
    assert not replace(case, decisions=[each for each in case.decisions if each[0][0] != "rules"]).run().faults_hit
