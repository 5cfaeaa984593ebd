"""The handoff between epochs is safe and cannot deadlock, and each rule of the model is needed for that."""

import ast
import re
from pathlib import Path

import pytest

import bftkit.chain
from tests.chain import handoff_model
from tests.chain.handoff_model import (
    BYZANTINE,
    ON_EACH_BRANCH,
    SAFETY,
    Config,
    Flaw,
    Model,
    Scenario,
    Violation,
    certified,
    changes_at_once,
    check_progress,
    check_safety,
    committed_once,
    in_epoch,
    one_exit,
    one_result,
    same_handoff,
    valid_blocks,
    within_depth,
)

OLD = Config({"a": 3, "b": 2, "z": 2}, "pbft")
NEW = Config({"b": 2, "c": 3, "z": 2}, "hotstuff")
RESTAKED = Config({"a": 2, "b": 3, "z": 2}, "pbft")
TRUSTING = Config({"a": 1, "b": 1}, "raft", majority=True)
BETRAYED = Config(OLD.powers, "raft", majority=True)
"""A majority epoch with a Byzantine validator, for which both "az" and "bz" are a majority."""

SCENARIOS = {
    # c replaces a, and the engine changes. The quorums "az" and "cz" have no correct validator in common. The
    # application returns the same configuration again at the next height, where it is not a change.
    "replacement": Scenario(OLD, {".|..": NEW}, last_height=2),
    # Blocks overlap. The first ends a term and the second changes the powers, so each epoch drops an ordered block.
    "overlap": Scenario(OLD, {"..": RESTAKED}, last_height=3, depth=2, end_of_term=1),
    # Blocks overlap within an epoch, and only one of the two second blocks changes the powers.
    "deep": Scenario(OLD, {".x": RESTAKED}, last_height=3, depth=3),
    # Any three of four validators are a quorum, and then d joins with the most power.
    "four": Scenario(
        Config({"a": 1, "b": 1, "c": 1, "z": 1}, "pbft"),
        {".": Config({"b": 1, "c": 1, "d": 3, "z": 2}, "pbft")},
        last_height=1,
    ),
    # The chain enters a majority epoch without the Byzantine key, certifies a block in it, and leaves it.
    "majority": Scenario(OLD, {".": TRUSTING, "...": RESTAKED}, last_height=3),
    # Three validators, of which any two are a majority but are too few to leave the epoch.
    "three": Scenario(Config({"a": 1, "b": 1, "c": 1}, "raft", majority=True), {"..": NEW}, last_height=2),
}
NONDETERMINISTIC = Scenario(OLD, {".": RESTAKED}, last_height=2, app_hashes=2)
UNEQUAL = Scenario(Config({"a": 3, "b": 1, "c": 1, "z": 2}, "pbft"), {}, last_height=1)
FORKED = Scenario(BETRAYED, {"..": RESTAKED}, last_height=3)

UNSAFE = {
    Flaw.VOTES_TWICE: (SCENARIOS["replacement"], one_result),
    Flaw.VOTES_TWICE_FOR_ONE_BLOCK: (NONDETERMINISTIC, one_result),
    Flaw.VOTE_NOT_DURABLE: (SCENARIOS["replacement"], one_result),
    Flaw.VOTE_WITHOUT_VALIDATE: (SCENARIOS["replacement"], valid_blocks),
    Flaw.VOTE_OMITS_CHANGE: (SCENARIOS["replacement"], changes_at_once),
    Flaw.REPEATED_CHANGE_COUNTS: (SCENARIOS["replacement"], changes_at_once),
    Flaw.MAJORITY_CERTIFIES: (SCENARIOS["replacement"], one_result),
    Flaw.HALF_IS_A_MAJORITY: (SCENARIOS["majority"], one_result),
    Flaw.MAJORITY_ENTERS: (SCENARIOS["majority"], one_result),
    Flaw.MAJORITY_LEAVES: (FORKED, one_exit),
    Flaw.POWERS_IGNORED: (UNEQUAL, certified),
    Flaw.OLD_SET_CERTIFIES: (SCENARIOS["replacement"], one_result),
    Flaw.CATCH_UP_UNCHECKED: (SCENARIOS["replacement"], certified),
    Flaw.HANDOFF_BY_CERTIFICATE: (SCENARIOS["replacement"], same_handoff),
    Flaw.DEPTH_IGNORED: (SCENARIOS["overlap"], within_depth),
    Flaw.VOID_BLOCK_COUNTS: (SCENARIOS["deep"], valid_blocks),
    Flaw.BLOCKS_OUTLIVE_A_CHANGE: (SCENARIOS["overlap"], in_epoch),
    Flaw.BLOCKS_OUTLIVE_A_TERM: (SCENARIOS["overlap"], in_epoch),
    Flaw.COMMIT_WITHOUT_CERTIFICATE: (SCENARIOS["replacement"], committed_once),
    Flaw.COMMIT_OF_ANOTHER_RESULT: (NONDETERMINISTIC, committed_once),
    Flaw.BLOCK_NOT_DURABLE: (SCENARIOS["replacement"], committed_once),
    Flaw.TIP_IGNORED: (SCENARIOS["deep"], committed_once),
}
"""For each flaw, a scenario and a property that the flaw violates there."""

DEADLOCKING = (Flaw.HANDOFF_BY_CERTIFICATE, Flaw.LEAVER_STOPS_SERVING)


@pytest.mark.quick("overlap", "replacement", "majority", "four")
@pytest.mark.full
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_the_handoff_is_safe_with_a_faulty_engine(scenario):
    assert check_safety(Model(SCENARIOS[scenario])) > 1_000


@pytest.mark.slow
def test_the_handoff_is_safe_with_a_nondeterministic_application():
    assert check_safety(Model(NONDETERMINISTIC)) > 1_000


@pytest.mark.full
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_the_new_epoch_can_always_commit_a_block_with_a_correct_engine(scenario):
    assert check_progress(SCENARIOS[scenario]) > 50


def test_one_byzantine_validator_can_fork_a_majority_epoch():
    with pytest.raises(Violation, match=r"^one_result is violated"):
        check_safety(Model(FORKED), [one_result])


@pytest.mark.slow
def test_only_one_branch_of_a_fork_can_leave_the_same_validators_at_the_same_height():
    assert check_safety(Model(FORKED), [one_exit, *ON_EACH_BRANCH]) > 1_000


@pytest.mark.parametrize(
    "returned",
    [
        pytest.param({"y": Config({"b": 3, "z": 1}, "raft", majority=True), "..": RESTAKED}, id="other validators"),
        pytest.param({"x|y.": RESTAKED}, id="another height"),
    ],
)
def test_the_two_thirds_for_leaving_do_not_make_a_forked_chain_safe(returned):
    """A chain is as safe as its weakest epoch, which is why a light client must allow majority epochs explicitly."""
    with pytest.raises(Violation, match=r"^one_exit is violated"):
        check_safety(Model(Scenario(BETRAYED, returned, last_height=2)), [one_exit])


@pytest.mark.parametrize("flaw", UNSAFE, ids=lambda flaw: flaw.name)
def test_a_broken_rule_violates_safety(flaw):
    scenario, holds = UNSAFE[flaw]
    with pytest.raises(Violation, match=f"^{holds.__name__} is violated"):
        check_safety(Model(scenario, flaw), [holds])


@pytest.mark.parametrize("flaw", DEADLOCKING, ids=lambda flaw: flaw.name)
def test_a_broken_rule_halts_the_chain(flaw):
    with pytest.raises(Violation, match=r"^progress is violated"):
        check_progress(SCENARIOS["replacement"], flaw)


def test_every_flaw_and_every_property_has_a_counterexample():
    assert {*UNSAFE, *DEADLOCKING} == set(Flaw)
    assert {holds for _, holds in UNSAFE.values()} == set(SAFETY)


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_the_byzantine_key_has_as_much_power_as_each_epoch_tolerates(scenario):
    for config in Model(SCENARIOS[scenario]).configs:
        share = config.share(BYZANTINE)
        assert share == 0 if config.majority else 0 < 3 * share < 1


def test_every_function_that_the_model_names_exists():
    model = Path(handoff_model.__file__)
    known = set()
    for path in (model, *Path(bftkit.chain.__file__).parent.rglob("*.py")):
        for node in ast.parse(path.read_text(encoding="utf-8")).body:
            if isinstance(node, ast.FunctionDef):
                known.add(node.name)
            elif isinstance(node, ast.ClassDef):
                methods = (each for each in node.body if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef))
                known.update(f"{node.name}.{method.name}" for method in methods)
    named = set(re.findall(r"`([\w.]+)`", model.read_text(encoding="utf-8")))
    assert len(named) > 10
    assert named <= known
