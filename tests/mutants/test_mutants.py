"""Mutants: that they are put in and taken out again, and that hunts find them and nothing else."""

from __future__ import annotations

import sys
from inspect import getfullargspec, isfunction, signature, unwrap
from types import ModuleType

import msgspec
import pytest

from bftkit.core import quorum
from bftkit.core.quorum import Quorum
from bftkit.errors import EngineError
from bftkit.plugins import load_engine
from bftkit.replication.replica import durability_gate as gate
from bftkit.replication.replica.batching.used_numbers import UsedNumbers
from bftkit.testing.faults.profile import Profile
from tests.house.sources import product
from tests.mutants.hotstuff.schedules import UnderLoad
from tests.mutants.library.battery_schedules import BatterySchedules
from tests.mutants.raft.groups import InGroup
from tests.mutants.runner import (
    ArrangedSchedules,
    ConformanceHunt,
    DirectCheck,
    GroupTest,
    Mutant,
    ScenarioHunt,
    Scenarios,
    Schedules,
    applied,
    hunt,
    load_mutants,
    rewriting,
    run_mutants,
    target_of,
)
from tests.portions import one_in

KNOWN = load_mutants()
QUICK = [
    "gate: everything may pass",
    "certificate: one signer is enough",
    "signing: what was signed is forgotten",
    "numbers: a void reference takes effect",
    "numbers: checkpoints hold none",
    "numbers: a real digest with a used number is void",
    "numbers: a batch from its origin is not verified",
    "sessions: everything is admitted",
    "sessions: what was executed is not marked",
    "sessions: told apart by content",
    "log: a rename without its directory",
    "log: a failed sync is tried again",
    "wire: the length of a frame is not looked at",
    "pbft: VIEW-CHANGE without P",
    "pbft: signatures are not looked at",
    "handshake: keys are not compared",
    "raft: any log will do",
    "raft: a leader without a quorum stays",
    "raft: entries are acknowledged without a record",
    "raft: late votes count",
    "raft: old acknowledgements count",
    "raft: terms are not compared",
    "raft: a lease from the answer on",
    "raft: a transfer outlives its term",
    "epochs: the new epoch is not recorded",
    "epochs: the end is wherever a member is",
    "epochs: the newest change wins",
    "handoff: one signature is enough",
    "hotstuff: rounds of a chain may have gaps",
    "hotstuff: a vote after a timeout",
    "hotstuff: one message moves a round",
    "hotstuff: the last vote is forgotten",
]
HUNTS = list(dict.fromkeys(each for mutant in KNOWN.values() for each in mutant.hunts))
UNHARMED = 7_000
"""First of the seeds with which code that is not broken is hunted."""


def mutant(target: str, make, *hunts) -> Mutant:
    return Mutant("mine", "Breaks something.", target, make, hunts)


# --- In and out -------------------------------------------------------------------------------------------------------


def test_a_function_is_replaced_wherever_it_was_imported_to():
    from bftkit_pbft import normal_case, validation as check
    from bftkit_pbft.messages import proposal_digest

    original = proposal_digest
    with applied(mutant("bftkit_pbft.messages:proposal_digest", lambda before: lambda refs: b"x" * 32)):
        assert check.proposal_digest(()) == normal_case.proposal_digest(()) == b"x" * 32
    assert check.proposal_digest is original
    assert normal_case.proposal_digest is original


def test_tables_and_specifications_hold_the_replacement_too():
    from bftkit_pbft import engine

    with applied(mutant("bftkit_pbft.normal_case:on_prepare", lambda before: lambda state, event: "replaced")):
        assert "replaced" in [
            handler(None, None) for handler in engine.MESSAGE_HANDLERS.values() if handler.__name__ == "<lambda>"
        ]
    assert engine.MESSAGE_HANDLERS[engine.Prepare].__name__ == "on_prepare"
    before = load_engine("pbft")
    with applied(mutant("bftkit_pbft.validation:claims", lambda before: lambda sender, message: iter(()))):
        assert load_engine("pbft").claims is not before.claims
    assert load_engine("pbft").claims is before.claims


def test_a_module_that_is_imported_meanwhile_keeps_the_original(monkeypatch):
    original = gate._bypasses_barrier
    late = ModuleType("bftkit.late")
    with applied(
        mutant("bftkit.replication.replica.durability_gate:_bypasses_barrier", lambda before: lambda output: True)
    ):
        monkeypatch.setitem(sys.modules, "bftkit.late", late)
        late.may_pass, late.table = gate._bypasses_barrier, {"gate": gate._bypasses_barrier}
    assert late.may_pass is late.table["gate"] is original


def test_a_replacement_from_the_library_keeps_its_own_names():
    with applied(Mutant("alias", "", "bftkit.plugins:load_engine", lambda _: Quorum, ())):
        assert sys.modules["bftkit.plugins"].load_engine is Quorum
    assert (quorum.Quorum.__name__, sys.modules["bftkit.plugins"].load_engine.__name__) == ("Quorum", "load_engine")


def test_modules_of_others_are_left_alone(monkeypatch):
    stranger = ModuleType("stranger")
    stranger.may_pass = gate._bypasses_barrier
    monkeypatch.setitem(sys.modules, "stranger", stranger)
    with applied(
        mutant("bftkit.replication.replica.durability_gate:_bypasses_barrier", lambda before: lambda output: True)
    ):
        assert stranger.may_pass is not gate._bypasses_barrier


def test_a_constant_is_replaced_under_its_own_name_only():
    from bftkit_pbft import invariants, retransmission, view_change

    assert view_change.VIEWS_KEPT is not retransmission.CANDIDATE_ROUNDS
    with applied(mutant("bftkit_pbft.view_change:VIEWS_KEPT", lambda before: retransmission.CANDIDATE_ROUNDS)):
        assert view_change.VIEWS_KEPT == invariants.VIEWS_KEPT == retransmission.CANDIDATE_ROUNDS
        with applied(mutant("bftkit_pbft.view_change:VIEWS_KEPT", lambda before: 99)):
            assert view_change.VIEWS_KEPT == invariants.VIEWS_KEPT == 99
            assert retransmission.CANDIDATE_ROUNDS == 16
    assert view_change.VIEWS_KEPT == invariants.VIEWS_KEPT == 3
    assert retransmission.CANDIDATE_ROUNDS == 16


def test_methods_properties_and_class_methods_are_put_back_as_they_were():
    entry = vars(Quorum)["of"]
    with applied(KNOWN["quorum: half of the members"]):
        assert Quorum.of(quorum.FaultModel.BYZANTINE, 4).quorum == 2
    assert vars(Quorum)["of"] is entry
    assert Quorum.of(quorum.FaultModel.BYZANTINE, 4).quorum == 3


def test_everything_is_put_back_when_a_hunt_raises():
    before = gate._bypasses_barrier

    def look():
        raise RuntimeError("no luck")

    with pytest.raises(RuntimeError):
        hunt(
            mutant(
                "bftkit.replication.replica.durability_gate:_bypasses_barrier", lambda original: None, DirectCheck(look)
            )
        )
    assert gate._bypasses_barrier is before


def test_a_target_that_does_not_exist_is_named():
    with (
        pytest.raises(EngineError, match="does not exist"),
        applied(mutant("bftkit.replication.replica.durability_gate:gone", lambda x: x)),
    ):
        pass


def test_a_rewritten_method_differs_in_one_expression_that_must_be_there():
    target = "bftkit.replication.replica.batching.used_numbers:UsedNumbers.is_used"
    with applied(mutant(target, rewriting("number <= self.low[origin]", "number == 7"))):
        assert UsedNumbers().is_used(0, 7)
    assert not UsedNumbers().is_used(0, 7)
    with pytest.raises(EngineError, match="0 times"), applied(mutant(target, rewriting("no such code", ""))):
        pass


# --- The catalogue ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", KNOWN)
def test_a_mutant_replaces_something_that_is_there_by_something_else(name):
    _, _, original = target_of(KNOWN[name])
    replacement = KNOWN[name].make(original)
    assert replacement is not original
    if isfunction(original) and isfunction(replacement):  # it takes the same arguments, or `bind` raises
        taken = getfullargspec(unwrap(original))
        signature(replacement).bind(*taken.args, **dict.fromkeys(taken.kwonlyargs))
    assert KNOWN[name].breaks.endswith(".")
    assert KNOWN[name].hunts


def test_the_product_knows_nothing_of_mutants():
    for source in product():
        assert "mutant" not in source.text, source.name


# --- Hunting ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "name", [name if name in QUICK else pytest.param(name, marks=pytest.mark.slow) for name in KNOWN]
)
def test_a_mutant_is_found_by_a_rule(name):
    result = hunt(KNOWN[name])
    assert result.caught, f"{name} {'is stale: ' + result.finding if result.stale else 'survives'}"
    assert result.finding
    assert result.by


def raising(error: Exception):
    def make(original):
        def replacement(*arguments):
            raise error

        return replacement

    return make


SOLO = Schedules("solo", 1, Profile(), 0, 1)


@pytest.mark.parametrize(
    ("target", "make", "each"),
    [
        ("bftkit.replication.replica.durability_gate:_bypasses_barrier", lambda original: lambda: True, SOLO),
        (
            "bftkit.replication.replica.durability_gate:_bypasses_barrier",
            raising(AttributeError("no such field")),
            SOLO,
        ),
        (
            "bftkit.replication.replica.durability_gate:_bypasses_barrier",
            raising(NameError("name 'it' is not defined")),
            SOLO,
        ),
        (
            "bftkit.replication.replica.durability_gate:_bypasses_barrier",
            lambda original: lambda output: [*zip("ab", "a", strict=True)],
            SOLO,
        ),
        ("bftkit_pbft.normal_case:vote", lambda original: lambda state: None, Scenarios(count=5)),
    ],
)
def test_what_does_not_fit_the_code_any_more_is_stale_and_not_found(target, make, each):
    result = hunt(mutant(target, make, each))
    assert (result.caught, result.stale) == (False, True), result.finding
    assert result.finding


def test_what_the_code_itself_says_is_a_finding():
    result = hunt(
        mutant(
            "bftkit.replication.replica.durability_gate:_bypasses_barrier",
            raising(ValueError("this does not follow that")),
            SOLO,
        )
    )
    assert (result.caught, result.stale) == (True, False)


@pytest.mark.slow
@pytest.mark.parametrize("each", one_in(18, HUNTS), ids=lambda each: each.describe())
def test_the_unbroken_code_is_not_taken_for_a_mutant(each):
    match each:
        case DirectCheck():
            assert each.look() is None
        case ScenarioHunt() | UnderLoad() | InGroup() | GroupTest():
            assert each.run(float("inf")) is None
        case Schedules() | ArrangedSchedules() | BatterySchedules():
            assert msgspec.structs.replace(each, first=UNHARMED, count=2).run(float("inf")) is None
        case Scenarios():
            assert msgspec.structs.replace(each, count=20).run(float("inf")) is None
        case ConformanceHunt():
            count = 8 if each.story else 1  # without a story, each seed can be a deep search
            assert msgspec.structs.replace(each, first=UNHARMED, count=count).run(float("inf")) is None


def test_a_survivor_is_told():
    hunts = (Schedules("solo", 1, Profile(), 0, 2), DirectCheck(lambda: None))
    target = "bftkit.replication.replica.durability_gate:_bypasses_barrier"
    harmless = mutant(target, lambda original: lambda output: original(output), *hunts)
    result = hunt(harmless)
    assert not result.caught
    assert result.finding == ""


def test_several_are_hunted_in_their_order_and_told_as_they_are_found():
    told = []
    results = run_mutants(QUICK[:3], progress=told.append)
    assert [one.name for one in results] == QUICK[:3]
    assert told == results
    with pytest.raises(KeyError):
        run_mutants(["no such mutant"])
