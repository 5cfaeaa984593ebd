"""`python -m tests.apps.replicated.batteries.schedules A:B [--jobs N]`: run the seeds from A to before B."""

import argparse
import os
import sys
from collections import Counter

from bftkit.testing.campaign.process_pool import worker_pool
from tests.apps.replicated.batteries.schedules.run import run_seed


def main(words: list[str]) -> int:
    """Print each broken promise with its seed, and what the schedules held; return 1 if any was broken."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seeds", type=lambda text: range(*map(int, text.split(":"))))
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1)
    options, total = parser.parse_args(words), Counter({"violations": 0})
    with worker_pool(options.jobs) as pool:
        outcomes = pool.map(run_seed, options.seeds)
        for seed, (problem, counts) in zip(options.seeds, outcomes, strict=True):
            total.update(counts, violations=problem is not None)
            if problem is not None:
                print(f"seed {seed}: {problem}", flush=True)
    print(", ".join(f"{name}: {number}" for name, number in total.items()))
    return 1 if total["violations"] else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
