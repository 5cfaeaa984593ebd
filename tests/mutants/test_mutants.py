"""Mutants: that they are put in and taken out again, and that hunts find them and nothing else."""

import sys
from annotationlib import Format
from inspect import getfullargspec, isfunction, signature, unwrap
from types import ModuleType

import msgspec
import pytest

from bftkit.core import quorum
from bftkit.core.quorum import Quorum
from bftkit.errors import EngineError
from bftkit.plugins import load_engine
from bftkit_raft import election
from tests.house.sources import product
from tests.mutants.replicated.battery_schedules import BatterySchedules
from tests.mutants.replicated.class_schedules import ClassSchedules
from tests.mutants.runner import (
    ConformanceHunt,
    DirectCheck,
    Mutant,
    Scenarios,
    applied,
    hunt,
    load_mutants,
    rewriting,
    run_mutants,
    target_of,
)
from tests.mutants.schedules import CRASHES, OnChain, Schedules
from tests.portions import one_in

KNOWN = load_mutants()
QUICK = [
    "pbft: VIEW-CHANGE without P",
    "pbft: signatures are not looked at",
    "raft: entries are acknowledged without a record",
    "raft: old acknowledgements count",
    "hotstuff: rounds of a chain may have gaps",
    "hotstuff: a vote after a timeout",
    "hotstuff: one message ends a view",
    "hotstuff: the last vote is forgotten",
]
HUNTS = list(dict.fromkeys(each for mutant in KNOWN.values() for each in mutant.hunts))
MAY_VOTE = "bftkit_raft.election:may_vote"
"""The target of the mutants with which the runner itself is tested."""
UNHARMED = 7_000
"""First of the seeds with which code that is not broken is hunted."""


def mutant(target: str, make, *hunts) -> Mutant:
    return Mutant("mine", "Breaks something.", target, make, hunts)


# --- In and out -------------------------------------------------------------------------------------------------------


def test_a_function_is_replaced_wherever_it_was_imported_to():
    from bftkit_pbft import state, validation as check
    from bftkit_pbft.messages import proposal_digest

    original = proposal_digest
    with applied(mutant("bftkit_pbft.messages:proposal_digest", lambda before: lambda block: b"x" * 32)):
        assert check.proposal_digest(None) == state.proposal_digest(None) == b"x" * 32
    assert check.proposal_digest is original
    assert state.proposal_digest is original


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
    original = election.may_vote
    late = ModuleType("bftkit.late")
    with applied(mutant(MAY_VOTE, lambda before: lambda state, message: True)):
        monkeypatch.setitem(sys.modules, "bftkit.late", late)
        late.may_vote, late.table = election.may_vote, {"rule": election.may_vote}
    assert late.may_vote is late.table["rule"] is original


def test_a_lazy_import_that_is_first_used_meanwhile_keeps_the_original(monkeypatch):
    original = election.may_vote
    late = ModuleType("bftkit.late")
    exec(f"lazy from {election.__name__} import may_vote", vars(late))
    monkeypatch.setitem(sys.modules, "bftkit.late", late)
    with applied(mutant(MAY_VOTE, lambda before: lambda state, message: True)):
        assert late.may_vote is not original
    assert late.may_vote is original


def test_a_replacement_from_the_library_keeps_its_own_names():
    with applied(Mutant("alias", "", "bftkit.plugins:load_engine", lambda _: Quorum, ())):
        assert sys.modules["bftkit.plugins"].load_engine is Quorum
    assert (quorum.Quorum.__name__, sys.modules["bftkit.plugins"].load_engine.__name__) == ("Quorum", "load_engine")


def test_modules_of_others_are_left_alone(monkeypatch):
    stranger = ModuleType("stranger")
    stranger.may_vote = election.may_vote
    monkeypatch.setitem(sys.modules, "stranger", stranger)
    with applied(mutant(MAY_VOTE, lambda before: lambda state, message: True)):
        assert stranger.may_vote is not election.may_vote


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
    with applied(mutant("bftkit.core.quorum:Quorum.of", lambda before: classmethod(lambda cls, *arguments: cls))):
        assert Quorum.of(quorum.FaultModel.BYZANTINE, 4) is Quorum
    assert vars(Quorum)["of"] is entry
    assert Quorum.of(quorum.FaultModel.BYZANTINE, 4).quorum == 3


def test_everything_is_put_back_when_a_hunt_raises():
    before = election.may_vote

    def look():
        raise RuntimeError("no luck")

    with pytest.raises(RuntimeError):
        hunt(mutant(MAY_VOTE, lambda original: None, DirectCheck(look)))
    assert election.may_vote is before


def test_a_target_that_does_not_exist_is_named():
    with (
        pytest.raises(EngineError, match="does not exist"),
        applied(mutant("bftkit_raft.election:gone", lambda x: x)),
    ):
        pass


def test_a_rewritten_method_differs_in_one_expression_that_must_be_there():
    target, group = "bftkit.core.quorum:Quorum.is_quorum", Quorum.of(quorum.FaultModel.BYZANTINE, 4)
    with applied(mutant(target, rewriting(">= self.quorum", "== 1"))):
        assert group.is_quorum([0])
    assert not group.is_quorum([0])
    with pytest.raises(EngineError, match="0 times"), applied(mutant(target, rewriting("no such code", ""))):
        pass


# --- The catalogue ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", KNOWN)
def test_a_mutant_replaces_something_that_is_there_by_something_else(name):
    _, _, original = target_of(KNOWN[name])
    replacement = KNOWN[name].make(original)
    assert replacement is not original
    if isfunction(original) and isfunction(replacement):  # it takes the same arguments, or `bind` raises
        taken = getfullargspec(unwrap(original), annotation_format=Format.STRING)
        signature(replacement, annotation_format=Format.STRING).bind(*taken.args, **dict.fromkeys(taken.kwonlyargs))
    assert KNOWN[name].breaks.endswith(".")
    assert KNOWN[name].hunts


def test_the_quick_mutants_exist():
    assert set(QUICK) <= KNOWN.keys()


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


ONE_ELECTION = Schedules("raft", CRASHES, 3, count=20)  # a calm chain needs none, because each term has its leader


@pytest.mark.parametrize(
    ("target", "make", "each"),
    [
        (MAY_VOTE, lambda original: lambda: True, ONE_ELECTION),
        (
            MAY_VOTE,
            raising(AttributeError("no such field")),
            ONE_ELECTION,
        ),
        (
            MAY_VOTE,
            raising(NameError("name 'it' is not defined")),
            ONE_ELECTION,
        ),
        (
            MAY_VOTE,
            lambda original: lambda state, message: [*zip("ab", "a", strict=True)],
            ONE_ELECTION,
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
            MAY_VOTE,
            raising(ValueError("this does not follow that")),
            ONE_ELECTION,
        )
    )
    assert (result.caught, result.stale) == (True, False)


@pytest.mark.slow
@pytest.mark.parametrize("each", one_in(18, HUNTS), ids=lambda each: each.describe())
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")  # as the test that forks does
def test_the_unbroken_code_is_not_taken_for_a_mutant(each):
    match each:
        case DirectCheck():
            assert each.look() is None
        case Schedules() | OnChain():
            assert msgspec.structs.replace(each, first=UNHARMED, count=2).run(float("inf")) is None
        case BatterySchedules() | ClassSchedules():
            assert msgspec.structs.replace(each, count=2).run(float("inf")) is None
        case Scenarios():
            assert msgspec.structs.replace(each, count=20).run(float("inf")) is None
        case ConformanceHunt():
            count = 8 if each.story else 1  # without a story, each seed can be a deep search
            assert msgspec.structs.replace(each, first=UNHARMED, count=count).run(float("inf")) is None
        case _:
            assert each.run(float("inf")) is None


def test_a_survivor_is_told():
    hunts = (ONE_ELECTION, DirectCheck(lambda: None))
    harmless = mutant(MAY_VOTE, lambda original: lambda *arguments: original(*arguments), *hunts)
    result = hunt(harmless)
    assert not result.caught
    assert result.finding == ""


def test_a_mutant_that_raises_is_stale_and_hides_no_other(monkeypatch):
    unfit = mutant(MAY_VOTE, rewriting("no such code", ""), DirectCheck(lambda: None))
    monkeypatch.setitem(load_mutants(), "unfit", unfit)
    first, second = run_mutants(["unfit", QUICK[0]])
    assert (first.caught, first.stale, second.caught) == (False, True, True)
    assert "0 times" in first.finding


@pytest.mark.slow
def test_several_are_hunted_in_their_order_and_told_as_they_are_found():
    told = []
    results = run_mutants(QUICK[:3], progress=told.append)
    assert [one.name for one in results] == QUICK[:3]
    assert told == results
    with pytest.raises(KeyError):
        run_mutants(["no such mutant"])
