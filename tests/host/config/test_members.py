"""Members, as a genesis file names them: who they may be, how many there must be, and how often each may lead."""

import msgspec
import pytest

from bftkit.core.quorum import FaultModel
from bftkit.host.config.loader import load_node_config, render_genesis
from tests.host.config.test_loader import (
    ENGINES,
    GENESIS,
    Engine,
    directory,
    genesis,
    member,
    only_problem,
    problems_in,
)

__all__ = ["directory"]


@pytest.mark.parametrize(
    ("changes", "key", "word"),
    [
        ({"name": "n0"}, "members[3].name", '"n0" is used twice'),
        ({"public_key": "01" * 32}, "members[3].public_key", "is used twice"),
        ({"peer_address": "127.0.0.1:7000"}, "members[3].peer_address", "is used twice"),
        ({"peer_address": "127.0.0.1:7101"}, "members[3].peer_address", "is used twice"),
        ({"client_address": "127.0.0.1:7003"}, "members[3].client_address", "is used twice"),
        ({"name": "N3"}, "members[3].name", "a name must have"),
        ({"leader_share": 0}, "members[3].leader_share", "at least 1"),
        ({"leader_share": 9}, "members[3].leader_share", "at most 8, not 9"),
        ({"client_address": "127.0.0.1:0"}, "members[3].client_address", "port from 1 to 65535"),
        ({"client_address": "127.0.0.1:65536"}, "members[3].client_address", "port from 1 to 65535"),
        ({"public_key": "04" * 31}, "members[3].public_key", "not 62"),
    ],
)
def test_invalid_members_are_reported(directory, changes, key, word):
    broken = msgspec.structs.replace(genesis(), members=(*map(member, range(3)), member(3, **changes)))
    problem = only_problem(directory, genesis=render_genesis(broken))
    assert problem.key == key
    assert word in problem.message


def test_keys_that_differ_in_case_are_the_same(directory):
    twins = (*map(member, range(3)), member(3, public_key="AB" * 32), member(4, public_key="ab" * 32))
    problem = only_problem(directory, genesis=render_genesis(msgspec.structs.replace(genesis(), members=twins)))
    assert problem.key == "members[4].public_key"


@pytest.mark.parametrize(
    ("engine", "replicas", "min_faults", "severity", "word"),
    [
        ("pbft", 4, None, None, ""),
        ("pbft", 3, None, "error", "3 members cannot tolerate 1 byzantine fault: you need 4"),
        ("pbft", 3, 0, "warning", "tolerate no byzantine fault"),
        ("pbft", 6, 2, "error", "you need 7"),
        ("pbft", 7, 2, None, ""),
        ("pbft", 1, 0, "warning", "tolerate no byzantine fault"),
        ("raft", 3, None, None, ""),
        ("raft", 3, 1, None, ""),
        ("raft", 4, None, "warning", "no more crashes than 3"),
        ("raft", 4, 2, "error", "you need 5"),
        ("raft", 1, None, None, ""),
        ("raft", 1, -1, "error", "must be at least 0"),
    ],
)
def test_the_number_of_members_must_fit_the_faults(directory, engine, replicas, min_faults, severity, word):
    text = render_genesis(genesis(replicas, engine=engine, min_faults=min_faults))
    found = problems_in(directory, genesis=text)
    assert [problem.severity for problem in found] == ([severity] if severity else [])
    assert all(word in problem.message for problem in found)
    if severity == "warning":
        assert load_node_config(directory / "bftkit.toml", ENGINES).warnings == tuple(found)


def test_shares_that_could_stop_the_group_are_refused(directory):
    """Between the turns of a member that leads half the time no two others lead in succession."""
    heavy = msgspec.structs.replace(
        genesis(engine="chain"), members=(member(0, leader_share=8), *map(member, (1, 2, 3)))
    )
    engines = {
        "chain": Engine(FaultModel.BYZANTINE, consecutive_leaders_needed=lambda options: options.timeout_ms // 500)
    }
    (problem,) = problems_in(directory, genesis=render_genesis(heavy), engines=engines)
    assert (problem.key, problem.severity) == ("members[0].leader_share", "error")
    assert "3, 1, 1, 1 instead" in problem.message


def test_checkpoints_that_are_too_far_apart_for_the_engine_are_refused(directory):
    engines = {"pbft": Engine(FaultModel.BYZANTINE, longest_interval=100)}
    (problem,) = problems_in(directory, engines=engines)
    assert (problem.key, problem.severity) == ("limits.checkpoint_interval", "error")
    assert problem.message == "4 members need checkpoints more often"


def test_a_member_without_a_share_has_the_default(directory):
    text = "\n".join(line for line in GENESIS.splitlines() if not line.startswith("leader_share"))
    assert problems_in(directory, genesis=text) == []
    assert [member.leader_share for member in load_node_config(directory / "bftkit.toml", ENGINES).genesis.members] == [
        1
    ] * 4


def test_a_group_without_members_is_refused(directory):
    text = "members = []\n" + GENESIS[: GENESIS.index("[[members]]")]
    assert any("at least one member" in problem.message for problem in problems_in(directory, genesis=text))
