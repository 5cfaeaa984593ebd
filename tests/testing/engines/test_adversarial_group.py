"""Each action of the adversarial scheduler has its documented effect on a group of engines."""

from itertools import islice

import pytest

from bftkit.plugins import load_engine
from bftkit.testing.conformance.adversary import adversary, attacks
from bftkit.testing.conformance.case import Trial
from bftkit.testing.engines.scenario import Scenario, ScenarioError
from bftkit.testing.engines.traits import observe_traits

PBFT = load_engine("pbft")


def play(*rules, then=("run 100",)):
    scenario = Scenario(PBFT)
    for line in ("cluster 4", "lose CommitEntry", *rules, "submit a of 0", *then):
        scenario.execute(line)
    return scenario.group


def positions(group):
    return [instance.position for instance in group.instances]


def events(group, name):
    return [line.split()[2] for line in group.trace if line.split()[1] == name and "triggers" not in line]


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("view 0 on commit drop 1 2 for 50", [1, 0, 0, 1]),
        ("view 1 on commit drop 1 2 for 50", [1, 1, 1, 1]),
        ("view 0 on view-change drop 1 2 for 50", [1, 1, 1, 1]),
        ("view 0 on commit after 4 drop 1 2 for 50", [1, 1, 1, 1]),
        ("view 0 on commit delay 1 2 for 50", [1, 1, 1, 1]),
        ("view 0 on commit delay 1 2 for 150", [1, 0, 0, 1]),
        ("view 0 on * partition 0 1 2 for 150", [1, 1, 1, 0]),
        ("view 0 on prepare isolate 2 for 150", [1, 1, 0, 1]),
    ],
)
def test_a_rule_affects_only_its_view_kind_members_and_duration(rule, expected):
    assert positions(play(rule)) == expected


def test_the_others_decide_again_without_the_first_member_that_decided():
    group = play("view 0 on commit delay 1 2 3 for 10", "view 0 on decision isolate 0 1 2 3 for 60000")
    assert sum(positions(group)) == 1
    group.run(20_000)
    assert sorted(one.log[0].proof.certificate.statement.view > 0 for one in group.instances) == [0, 1, 1, 1]


def test_a_forgotten_proof_counts_as_a_decision():
    group = play("view 0 on decision forget 0 1 2 3 for 60000")
    assert (positions(group), list(group.decided)) == ([0, 0, 0, 0], [1])


def test_a_member_restarts_once_right_after_its_vote():
    seen = events(play("view 0 on prepare restart 2"), "n2")
    assert seen[:3] == ["Prepare", "crashes", "restarts"]
    assert seen.count("crashes") == 1


def test_timers_fire_just_before_the_message_arrives():
    group = play("view 0 on commit timeout 2 for 5000")
    seen = events(group, "n2")
    assert seen.index("CommitVote") < seen.index("Suspect") < seen.index("COMMITS")
    assert "Suspect" not in events(group, "n1")


def test_a_replay_delivers_lost_messages():
    drop = "view 0 on commit drop 2 for 60000"
    assert positions(play(drop, then=["run 3000"]))[2] == 0
    assert positions(play(drop, "view 0 on Suspect replay 2", then=["run 3000"]))[2] == 1


def test_only_a_byzantine_member_forges_and_its_echo_completes_the_quorum():
    rules = ("crash 3", "view 0 on PrePrepare forge 1 2 for 60")
    for group, expected in ((play(*rules), "a"), (play("echo 0", *rules), "a'")):
        assert [group.names[ref.digest] for ref in group.decided[1]] == [expected]


def test_healing_discards_the_rules():
    assert positions(play("view 0 on commit drop 1 2 for 500", "heal")) == [1, 1, 1, 1]


@pytest.mark.parametrize(
    "rule",
    [
        "view 0 on commit vanish 1",
        "view 0 on CommitVote restart 1",
        "view 0 on commit drop 4 for 1",
        "view 0 on commit drop 1",
    ],
)
def test_an_invalid_rule_is_refused(rule):
    with pytest.raises(ScenarioError, match=rule):
        play(rule)


def test_the_time_scale_and_the_kinds_are_observed():
    fast, slow = (observe_traits(PBFT, 4, PBFT.options_type(view_timeout_ms=ms)) for ms in (40, 8_000))
    assert slow.normal_kinds == ("PrePrepare", "prepare", "commit")
    assert "view-change" in slow.other_kinds
    assert 40 <= fast.timeout_ms <= 80
    assert 8_000 <= slow.timeout_ms <= 16_000


def test_a_scenario_repeats_its_run():
    trial = Trial(adversary, PBFT, 4, 1)
    for lines in islice(attacks(trial, observe_traits(PBFT, 4)), 3):
        assert trial.again(lines, traced=True).play().trace == trial.again(lines, traced=True).play().trace
