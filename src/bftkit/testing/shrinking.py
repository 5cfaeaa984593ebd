"""Reduce a failing case to a smaller one that breaks the same rule.

The conformance kit, Twins and the chain's campaigns each say how their cases can be simplified, and `Shrinker` does the
rest. For `minimize`, see Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing Input", TSE 2002.
"""

from collections.abc import Callable, Iterable, Sequence

from bftkit.testing.violation import rule_of


class Shrinker[CaseT]:
    """Runs simplified cases within a budget, and keeps the last one that breaks the original rule.

    Args:
        case: The failing case.
        problem: Its violation.
        run: Runs a case, and returns its violation or None.
        budget: The total cost after which no further case runs. Unlike a time limit, it is reproducible.
        cost: Returns the cost of a case that has just run. By default, the budget is a number of runs.
    """

    def __init__(
        self,
        case: CaseT,
        problem: str,
        run: Callable[[CaseT], str | None],
        budget: int,
        cost: Callable[[CaseT], int] = lambda case: 1,
    ) -> None:
        self.smallest: CaseT = case
        self.problem: str = problem
        """The violation of `smallest`."""
        self.spent: int = 0
        self._run = run
        self._budget = budget
        self._cost = cost

    def fails(self, case: CaseT) -> bool:
        """Run a case unless the budget is spent, and keep it if it breaks the rule."""
        if self.spent >= self._budget:
            return False
        problem = self._run(case)
        self.spent += self._cost(case)
        # Another broken rule does not count: shrinking would then explain a different failure.
        if problem is None or rule_of(problem) != rule_of(self.problem):
            return False
        self.smallest, self.problem = case, problem
        return True

    def simplify(self, candidates: Iterable[CaseT]) -> None:
        """Keep the first of some alternatives that breaks the rule. List the simplest first."""
        for case in candidates:
            if self.fails(case) or self.spent >= self._budget:
                return

    def minimize[ItemT](self, items: Sequence[ItemT], case_with: Callable[[list[ItemT]], CaseT]) -> None:
        """Remove halves of a case's items, then quarters, and so on, until no single item can be removed.

        Args:
            items: The removable parts of `smallest`, such as moves or random decisions.
            case_with: Builds the case that has only some of them.
        """
        kept = list(items)
        size = max(1, len(kept) // 2)
        while kept:
            before, start = len(kept), 0
            while start < len(kept) and self.spent < self._budget:
                fewer = kept[:start] + kept[start + size :]
                if self.fails(case_with(fewer)):
                    kept = fewer
                else:
                    start += size
            if size == 1 and len(kept) == before:
                return
            size = max(1, size >> 1)
