"""Each threshold of voting power has its two mutants, and a test at the boundary catches both."""

import ast
import re
from collections import Counter
from collections.abc import Iterator
from importlib import import_module
from inspect import getsource
from pkgutil import iter_modules

import pytest

from tests.mutants.quorums.thresholds import EQUIVALENT, FIXED_LEADER, MUTANTS, SIMPLEX, THRESHOLDS, unmarked
from tests.mutants.runner import hunt
from tests.testing.template.fixed_leader import fixed_leader_source
from tests.testing.template.simplex import simplex_sources

USE = re.compile(
    r"\.(is_quorum|includes_correct|tolerates|reached_by_\w+|power_of|max_signers|max_faulty"
    r"|faults|weak)\b|(?:quorum\.|self\.(?!quorum[.)]))(quorum)\b|\.(certificate)\("
    r"|\b((?:certificate|signers|quorum|qc|threshold)_problem|CertificateCollector)\("
)
"""The ways in which code reads a threshold, or has the core compare voting power with one."""


def uses(code: str) -> Counter[str]:
    return Counter(match[match.lastindex or 0] for match in USE.finditer(code))


def functions(module: str, source: str) -> Iterator[tuple[str, Counter[str]]]:
    """Yield each top-level definition and each method, with its uses of thresholds."""
    tree = ast.parse(source)
    imports = [node for node in tree.body if isinstance(node, ast.ImportFrom)]
    own = {alias.name for node in imports if (node.module or "").startswith("bftkit_") for alias in node.names}
    own |= {node.name for node in tree.body if isinstance(node, ast.FunctionDef)}
    for top in tree.body:
        prefix, nodes = (f"{top.name}.", top.body) if isinstance(top, ast.ClassDef) else ("", [top])
        for node in nodes:
            statements = node.body if isinstance(node, ast.FunctionDef) else [node]
            code = "\n".join(ast.unparse(each) for each in statements if not is_docstring(each))
            # A call of the engine's own check is not a further threshold.
            found = Counter({word: count for word, count in uses(code).items() if word not in own & CHECKS})
            yield f"{module}:{prefix}{getattr(node, 'name', '')}", found


CHECKS = {"certificate_problem", "signers_problem", "quorum_problem", "qc_problem"}


def is_docstring(node: ast.stmt) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)


def all_uses() -> Iterator[tuple[str, Counter[str]]]:
    modules = [f"bftkit.core.{name}" for name in ("quorum", "votes", "certificate", "chained_block")]
    for package in ("bftkit_raft", "bftkit_pbft", "bftkit_hotstuff", "bftkit_minimmit"):
        names = [each.name for each in iter_modules(import_module(package).__path__)]
        modules += [f"{package}.{name}" for name in names if name != "invariants"]
    for module in modules:
        yield from functions(module, getsource(import_module(module)))
    for target, sources in ((SIMPLEX, simplex_sources().values()), (FIXED_LEADER, [fixed_leader_source()])):
        yield target, sum((found for source in sources for _, found in functions("", source)), Counter())


def test_every_use_of_a_threshold_has_its_mutants():
    missing = {target: found for target, found in all_uses() if found}
    assert EQUIVALENT.keys() <= missing.keys()
    for row in THRESHOLDS:
        missing[row.target] = missing.get(row.target, Counter()) - uses(unmarked(row.code))
    missing = {target: found for target, found in missing.items() if found and target not in EQUIVALENT}
    assert not missing, "add a row to THRESHOLDS, and a test to tests/thresholds"


def test_a_new_use_of_a_threshold_is_noticed():
    source = "def decide(state):\n    return len(state.votes) >= state.quorum.quorum or state.quorum.is_quorum([0])"
    assert list(functions("engine", source)) == [("engine:decide", {"quorum": 1, "is_quorum": 1})]


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_test_at_the_boundary_catches_the_mutant(mutant):
    assert hunt(mutant).caught
