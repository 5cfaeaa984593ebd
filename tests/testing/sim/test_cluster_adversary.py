"""The adversarial scheduler in a simulated cluster. Most tests script the rules, so that the strategy can change."""

import pytest
from msgspec.structs import replace

from bftkit.cli.main import run
from bftkit.testing.campaign.journal import Journal
from bftkit.testing.campaign.shrink import record_case, shrink_case
from bftkit.testing.faults.adversary import ANY, DECISION, Action, Rule, Strategy
from bftkit.testing.faults.profile import Profile, profile_of
from bftkit.testing.sim import cluster_adversary
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import finish, run_schedule, settle
from tests.testing.template.simplex import simplex_spec

ATTACKED = Profile(adversarial=True, duration_ms=2_000, envelopes=2)
ALL = (0, 1, 2, 3)
HOUR_MS = 3_600_000


@pytest.fixture
def rules(monkeypatch):
    """The rules that replace the random ones, from the start of the run."""
    scripted = []
    monkeypatch.setattr(Strategy, "rules", lambda self, view: [rule for rule in scripted if rule.view == view])
    monkeypatch.setattr(cluster_adversary, "LATEST_START", 0)
    monkeypatch.setattr(cluster_adversary, "CATCH_UP_LOSS", 1.0)
    return scripted


def after(ms, profile=ATTACKED, **arguments):
    world = World(1, profile, **arguments)
    world.start()
    world.events.run(1_000 * ms)
    return world


def deciders(world):
    return [node.instance for node in world.nodes if node.replica.commits.position]


@pytest.mark.parametrize(("action", "encoded"), [(Action.DROP, False), (Action.DELAY, True)])
def test_a_member_without_votes_cannot_catch_up_until_the_faults_end(rules, action, encoded):
    rules.append(Rule(0, "commit", action, (3,), HOUR_MS))
    world = after(2_000, replace(ATTACKED, encoded=encoded))
    assert deciders(world) == [0, 1, 2]
    assert any("catch-up" in rule for rule in world.adversary.applied)
    settle(world)
    assert deciders(world) == [0, 1, 2, 3]


def test_only_the_isolated_member_learns_a_decision(rules):
    rules.append(Rule(0, DECISION, Action.ISOLATE, ALL, HOUR_MS))
    world = after(300)
    assert len(deciders(world)) == 1
    settle(world)


def test_a_member_restarts_after_its_vote_has_arrived(rules):
    rules.append(Rule(0, "commit", Action.RESTART, (2,)))
    journal = Journal()
    after(300, journal=journal)
    own = [entry for entry in journal.entries if entry.who == 2]
    before = own[: [entry.kind for entry in own].index("crashes")]
    assert {entry.to for entry in before if entry.kind == "message" and "Commit" in entry.what} == {0, 1, 3}


def test_members_crash_together(rules):
    rules.append(Rule(0, DECISION, Action.CRASH, (1, 3)))
    assert [node.instance for node in after(300).nodes if node.incarnation > 1] == [1, 3]


def test_timers_fire_early(rules):
    assert {node.replica.engine.view for node in after(200).nodes} == {0}
    rules.append(Rule(0, "prepare", Action.TIMEOUT, ALL, 1_000))
    assert {node.replica.engine.view for node in after(200).nodes} == {1}


@pytest.mark.parametrize("leases", ["true", "false"])
def test_clocks_do_not_jump_under_lease_reads(rules, leases):
    rules.append(Rule(1, ANY, Action.TIMEOUT, ALL, 1_000))
    world = after(1_000, engine="raft", settings=(("lease_reads", leases),))
    assert ("adversary: timeout" in world.hits) == (leases == "false")


def test_each_epoch_is_attacked(rules):
    rules += [Rule(view, ANY, Action.DELAY, (1,), 10) for view in (0, 1)]
    world = World(1, replace(ATTACKED, swaps=3))
    assert finish(world).ok
    assert {"0", "1"} <= {rule.split()[1] for rule in world.adversary.applied}


def test_half_of_the_default_seeds_are_attacked_and_replay_prints_the_rules(rules, capsys):
    seeds = [seed for seed in range(200) if profile_of("all", seed).adversarial]
    assert 80 <= len(seeds) <= 120
    rules.append(Rule(0, "commit", Action.DROP, (3,), 100))
    assert run(["sim", "replay", str(seeds[0])]) == 0
    assert "rule: epoch 0 view 0 on commit drop 3 for 100\n" in capsys.readouterr().out


def test_recorded_rules_replay_the_run():
    case, outcome = record_case(2, engine="hotstuff", profile=ATTACKED)
    assert case.run().trace_hash == outcome.trace_hash
    assert outcome.faults_hit
    assert not replace(case, decisions=[each for each in case.decisions if each[0][0] != "rules"]).run().faults_hit


@pytest.mark.slow
def test_a_fork_shrinks_to_the_rules_that_cause_it(rules):
    needed, needless = Rule(1, "vote", Action.DROP, (2,), HOUR_MS), Rule(1, "Proposal", Action.DELAY, (3,), 1)
    rules += [
        needed,
        needless,
        Rule(1, "vote", Action.DELAY, (0, 1, 3), 700),
        Rule(1, "nullify", Action.DELAY, (0, 1, 3), 400),
        Rule(1, "finalize", Action.DROP, (1, 2, 3), HOUR_MS),
    ]
    assert run_schedule(1, engine=simplex_spec(), profile=ATTACKED).ok
    broken = simplex_spec(('finalize &= ("nullify", view) not in self.votes', "pass"))
    case, _ = record_case(1, engine=broken, profile=ATTACKED)
    assert case.violation.startswith("agreement violation")
    left = [name[1] for name, _ in shrink_case(case, max_runs=40).case.decisions]
    assert str(needed) in left
    assert str(needless) not in left
