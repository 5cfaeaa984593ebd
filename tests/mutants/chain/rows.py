"""Mutants from a table of rules."""

from collections.abc import Mapping, Sequence
from typing import Any

from tests.mutants.runner import Mutant, fails, rewriting


def mutants_of(subject: str, package: str, rules: Mapping[str, Sequence[tuple[Any, ...]]]) -> tuple[Mutant, ...]:
    """Return a mutant for each row of each module of a package.

    A row has the rule, the function, the code and its replacement, and the test with its arguments.
    """
    return tuple(
        Mutant(
            f"{subject}: {rule}",
            f"{rule[0].upper()}{rule[1:]}.",
            f"{package}.{module}:{target}",
            rewriting(old, new),
            fails(*test),
        )
        for module, rows in rules.items()
        for rule, target, old, new, *test in rows
    )
