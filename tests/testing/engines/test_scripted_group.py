"""After `hold`, a member sees exactly what the commands show it."""

import pytest

from bftkit.plugins import load_engine
from bftkit.testing.engines.group import EngineGroup
from bftkit.testing.engines.scenario import Scenario, ScenarioError
from bftkit.testing.engines.scripted_group import ScriptedGroup
from bftkit.testing.engines.twins import TwinsPlan

MINIMMIT = load_engine("minimmit")
BEGINNING = ("cluster 6 first_leaders=0*8", "byzantine 0", "hold", "make submit 0")
ALL_VOTE = ("show proposal [b1] v1 to 1 2 3 4 5", "show blocks to 1 2 3 4 5")


def played(*lines: str) -> ScriptedGroup:
    scenario = Scenario(MINIMMIT)
    for line in lines:
        scenario.execute(line)
    return scenario.group


def progress(group: ScriptedGroup) -> list[tuple[int, int]]:
    return [(one.engine.view, one.position) for one in group.instances[1:]]


def test_the_default_group_tolerates_a_fault():
    assert EngineGroup(MINIMMIT).quorum.quorum == 5
    assert TwinsPlan("minimmit").group_size() == 6
    assert EngineGroup(load_engine("raft")).members == 4


@pytest.mark.parametrize("form", ["votes", "certificates"])
def test_members_see_the_votes_up_to_a_threshold(form):
    shown = [f"show {form} [b1] v1 below 3 to 1", f"show {form} [b1] v1 below 5 to 2", f"show {form} [b1] v1 to 3"]
    assert progress(played(*BEGINNING, *ALL_VOTE, *shown)) == [(1, 0), (2, 0), (2, 1), (1, 0), (1, 0)]


def test_a_member_votes_only_once_it_is_shown_the_block():
    group = played(*BEGINNING, ALL_VOTE[0], "show blocks to 2")
    assert [list(voters) for voters in group.forger.votes.values()] == [[2]]


def test_a_restarted_member_catches_up_only_on_command():
    decided = (*BEGINNING, *ALL_VOTE, "show votes [b1] v1 to 1", "make restart 2 3", "catch-up 3")
    assert [position for _, position in progress(played(*decided))] == [1, 0, 1, 0, 0]


def test_a_forged_child_is_decided_with_its_parent():
    child = ("forge [f] v2 after [b1] v1", "show proposal [f] v2 to 1 2 3 4 5", "show blocks to 1 2 3 4 5")
    group = played(*BEGINNING, *ALL_VOTE, *child, "show votes [f] v2 to 1")
    assert [group.names[block] for block in group.decided.values()] == ["b1", "f"]


def test_lies_are_signed_by_the_byzantine_members_only():
    group = played(*BEGINNING, *ALL_VOTE, "show lies v1 to 1")
    assert {report.evidence.signer for _, report in group.accused} == {0}


def test_an_attack_delivers_what_was_held_back():
    assert all(position for _, position in progress(played(*BEGINNING, "attack 6")))


def test_a_command_about_something_unknown_has_no_effect():
    unknown = (
        "show votes [x] v9 to 1",
        "show proposal [x] v1 to 1",
        "forge [y] v2 after [x] v1",
        "forge #1 from [x] v1",
    )
    assert played(*BEGINNING, *unknown).steps == played(*BEGINNING).steps


@pytest.mark.parametrize(
    ("line", "error"), [("make timeout 1", "must follow `hold`"), ("show votes b1 to 1", "invalid syntax")]
)
def test_an_invalid_command_is_a_clear_error(line, error):
    with pytest.raises(ScenarioError, match=error):
        played("cluster 6", line)
