"""`python -m tests.mutants [NAME ...]`: break the code on purpose, and fail where the tests would not notice."""

import os
import sys

from bftkit.testing.campaign.process_pool import worker_pool
from tests.mutants.runner import MutantResult, load_mutants, run_mutants

SHOWN = 90
"""Characters of a finding that a line shows."""


def describe(result: MutantResult) -> str:
    """Return one line: the verdict, how long it took, and the finding."""
    verdict = "found" if result.caught else "STALE" if result.stale else "SURVIVES"
    return f"{verdict:<9}{result.seconds:6.1f} s  {result.name:<56} {result.finding.partition(chr(10))[0][:SHOWN]}"


def main(names: list[str]) -> int:
    """Search for these mutants, or for all; return 1 where one survives, and 2 for an unknown name."""
    unknown = [name for name in names if name not in load_mutants()]
    if unknown:
        sys.stderr.write(f"there is no mutant {unknown[0]!r}\n")
        return 2
    with worker_pool(os.cpu_count() or 1) as pool:
        results = run_mutants(names or None, executor=pool, progress=lambda one: print(describe(one), flush=True))
    survivors = [one.name for one in results if not one.caught]
    print(f"{len(results)} mutants, {len(survivors)} survive", *survivors, sep="\n  ")
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
