"""The reference model of reconfiguration: what it accepts and refuses, and that it imports no code under test."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

from bftkit.core.quorum import FaultModel, Quorum
from bftkit.testing.checks import reconfig_model as change_model
from bftkit.testing.checks.reconfig_model import Command, Group, ModelStep, read_log, refusal
from bftkit.testing.checks.reconfig_trace import MODEL_CHECK_INTERVAL, TracingCheckers
from bftkit.testing.checks.safety import Checkers, Violation
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import run, run_schedule
from tests.mutants.library.schedules import CHANGING
from tests.mutants.runner import applied, load_mutants

FOUR = Group(4, is_byzantine=True)
LOG = (
    Command(3, "prepare", 0, "x", expires=40),
    Command(5, "seal", 0, "x", prepared_at=3),
    Command(9, "prepare", 1, "y", expires=40),
)
MEMBERS = (0, 1, 2)
"""The members that take steps; member 3 is down."""


def phase(what: str, **fields) -> list[ModelStep]:
    return [ModelStep(member, what, 0, **fields) for member in MEMBERS]


def entering(**fields) -> list[ModelStep]:
    how = {"height": 5, "change": "x", "genesis": "g", "signers": MEMBERS, "group": FOUR, **fields}
    return [ModelStep(member, "enters", 1, **how) for member in MEMBERS]


PREPARED = phase("prepares", height=3, change="x")
READY = phase("is ready", height=3, change="x")
ENDED = phase("ends", height=5, change="x")
EXECUTED = phase("executes", height=5)
HANDED_OVER = phase("hands over", genesis="g")
BEFORE = [*PREPARED, *READY, *ENDED, *EXECUTED, *HANDED_OVER]
WHOLE = [
    *BEFORE,
    *entering(),
    ModelStep(0, "votes", 1),
    ModelStep(0, "executes", 1, 8),
    ModelStep(0, "prepares", 1, 9, "y"),
]


def test_a_correct_trace_is_accepted():
    assert refusal(WHOLE, LOG, FOUR) is None
    asleep = ModelStep(3, "enters", 1, 5, "x", "g", MEMBERS, FOUR)
    again = [ModelStep(0, "restarts", 1), ModelStep(0, "executes", 1, 4), ModelStep(0, "prepares", 1, 9, "y"), asleep]
    assert refusal([*WHOLE, *again], LOG, FOUR) is None


@pytest.mark.parametrize("model", FaultModel)
def test_its_thresholds_are_those_of_the_protocols(model):
    for members in range(1, 32):
        group, quorum = Group(members, model is FaultModel.BYZANTINE), Quorum.of(model, members)
        assert (group.faults, group.quorum) == (quorum.faults, quorum.quorum)


BAD = {
    "a change that the log does not have": ([ModelStep(0, "prepares", 0, 4, "x")], "the log has"),
    "a second change": ([*PREPARED, ModelStep(0, "prepares", 0, 3, "x")], "is in progress"),
    "ready for nothing": ([ModelStep(0, "is ready", 0, 3, "y")], "the log has"),
    "an end of its own": ([*PREPARED, *READY, ModelStep(0, "ends", 0, 6, "x")], r"epoch at \(5, 'x'\)"),
    "on behind the end": ([*PREPARED, *READY, ModelStep(0, "executes", 0, 6)], r"epoch at \(5, 'x'\)"),
    "back to an earlier height": (
        [ModelStep(0, "executes", 0, 2), ModelStep(0, "executes", 0, 2)],
        "it was at height 2",
    ),
    "handed over before the end": ([*PREPARED, ModelStep(0, "hands over", 0, genesis="g")], "has not reached the end"),
    "handed over before it is executed": ([*ENDED, ModelStep(0, "hands over", 0, genesis="g")], "executed up to 0"),
    "handed over twice": ([*BEFORE, ModelStep(0, "hands over", 0, genesis="h")], "it has signed g"),
    "a vote after the handoff": ([*BEFORE, ModelStep(0, "votes", 0)], "handed that epoch over"),
    "a vote after the handoff and a restart": (
        [*BEFORE, ModelStep(0, "restarts", 0), ModelStep(0, "votes", 0)],
        "handed that epoch over",
    ),
    "too few signatures": ([*BEFORE, *entering(signers=(0, 1))], "2 members of the previous epoch"),
    "a signature that was never given": ([*BEFORE, *entering(signers=(0, 1, 3))], r"\[3\] never signed that"),
    "another beginning": ([*BEFORE, *entering(genesis="h")], "never signed that"),
    "a beginning elsewhere": ([*BEFORE, *entering(height=4)], r"epoch at \(5, 'x'\)"),
    "no member was ready": (
        [*PREPARED, *ENDED, *EXECUTED, *HANDED_OVER, *entering()],
        "0 members of the new epoch were ready",
    ),
    "an epoch left out": (
        [ModelStep(0, "enters", 2, 5, "x", "g", MEMBERS, FOUR)],
        "no member was in the previous epoch",
    ),
    "back to an earlier epoch": ([*WHOLE, ModelStep(0, "restarts", 0)], "it had reached epoch 1"),
    "a step of an epoch that it has left": ([*WHOLE, ModelStep(0, "executes", 0, 5)], "it is in epoch 1"),
}


@pytest.mark.parametrize("name", BAD)
def test_a_step_that_breaks_a_rule_is_refused(name):
    trace, reason = BAD[name]
    assert re.search(reason, refusal(trace, LOG, FOUR) or "")


@pytest.mark.parametrize(
    ("log", "ends"),
    [
        ([LOG[0], Command(5, "seal", 0, "x", prepared_at=3, at=8)], [(8, "x")]),
        ([LOG[0], Command(5, "seal", 0, "x", prepared_at=2)], [None]),
        ([LOG[0], Command(4, "cancel", 0, "x"), Command(5, "seal", 0, "x", prepared_at=3)], [None]),
        ([LOG[0], Command(5, "seal", 0, "x", prepared_at=3, at=8), Command(7, "cancel", 0, "x")], [None]),
        ([LOG[0], Command(41, "seal", 0, "x", prepared_at=3)], [None]),
        ([LOG[0], Command(4, "prepare", 0, "y", 40), Command(6, "seal", 0, "y", prepared_at=4)], [None]),
        (
            [
                LOG[0],
                Command(4, "prepare", 0, "y", 40),
                Command(5, "cancel", 0, "x"),
                Command(6, "prepare", 0, "y", 40),
                Command(7, "seal", 0, "y", prepared_at=6),
            ],
            [None],
        ),
        ([Command(1, "cancel", 0, "x"), *LOG[:2]], [None]),
        ([*LOG, Command(11, "seal", 1, "y", prepared_at=9)], [(5, "x"), (11, "y")]),
    ],
    ids=[
        "at a height",
        "ready for another",
        "cancelled",
        "cancelled before its height",
        "lapsed",
        "the second one",
        "the second one once more",
        "cancelled before it was asked for",
        "two in a row",
    ],
)
def test_the_log_says_where_an_epoch_ends(log, ends):
    assert [said.end for said in read_log(log)] == ends


def test_the_model_imports_no_code_under_test():
    tree = ast.parse(Path(change_model.__file__).read_text(encoding="utf-8"))
    imported = {node.module for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)}
    assert imported == {"collections.abc", "typing"}
    assert not any(isinstance(node, ast.Import) for node in ast.walk(tree))


@pytest.mark.parametrize(("seed", "judged"), [(200, True), (201, False)])
def test_one_schedule_of_a_hundred_is_judged(seed, judged):
    world = World(seed, CHANGING)
    run(world)
    assert isinstance(world.checkers, TracingCheckers) is judged
    if judged:
        steps = [step.what for step in world.checkers.trace.steps]
        assert steps.count("enters") > 4
        assert world.checkers.refusal() is None


def test_what_the_model_refuses_is_a_violation(monkeypatch):
    monkeypatch.setattr(TracingCheckers, "refusal", lambda self: "step 7")
    (violation,) = run_schedule(0, profile=CHANGING).violations
    assert violation == "the reconfiguration reference model rejects step 7"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("broken", "reason"),
    [
        ("epochs: the end is wherever a member is", "the log ends the epoch at"),
        ("epochs: the whole position is kept", "the log ends the epoch at"),
        ("handoff: one signature is enough", "1 members of the previous epoch have signed"),
    ],
)
def test_the_model_finds_by_itself_what_checkers_find(broken, reason, monkeypatch):
    monkeypatch.setattr(Checkers, "_raise_if", lambda *arguments: None)
    mutant = load_mutants()[broken]
    with applied(mutant), pytest.raises(Violation, match=f"reference model.*{reason}"):
        for seed in range(0, 4_000, MODEL_CHECK_INTERVAL):
            try:
                run(World(seed, mutant.hunts[0].profile))
            except Violation as violation:
                if "reference model" in str(violation):  # else an engine's own rules were quicker
                    raise
