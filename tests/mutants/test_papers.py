"""The benchmark of the papers' safety rules: its mutants fit the engines, and only real reports count."""

import pytest

from bftkit.testing.checks.engine_invariants import load_invariants
from bftkit.testing.conformance.case import Failure
from bftkit.testing.engines.group import EngineGroup
from tests.mutants.paper_rules import IMPLIED
from tests.mutants.papers import BUDGET_S, RULES, main, verdict, without


@pytest.mark.parametrize("rule", RULES, ids=str)
def test_each_mutant_applies_and_builds_without_invariants(rule):
    with without(rule) as spec:
        assert load_invariants(spec.name, 4) is None
        EngineGroup(spec, 4).start()


def test_each_rule_is_listed_once():
    names = [*map(str, RULES), *IMPLIED]
    assert len(set(names)) == len(names)


def test_a_mutant_that_cannot_be_pickled_is_not_reported_for_that(capsys):
    main(["pbft: signatures are verified", "--property", "hash-seeds"])
    assert "**survives**" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("problem", "seconds", "counts"), [("fork", 1, True), ("fork", BUDGET_S + 1, False), ("NameError: x", 1, False)]
)
def test_late_reports_and_stale_mutants_do_not_count(problem, seconds, counts):
    assert verdict(Failure("raft", "agreement", "", 3, 1, problem, "", ()), seconds)[0] is counts
