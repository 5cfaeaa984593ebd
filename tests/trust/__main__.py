"""`python -m tests.trust A:B [--jobs N]`: run the schedules of the seeds from A to before B."""

import argparse
import os
import sys
from collections import Counter

from bftkit.testing.campaign.process_pool import worker_pool
from tests.trust.schedule import run_seed


def main(words: list[str]) -> int:
    """Print each violation with its seed, and how much the clients have accepted; return 1 after any violation."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seeds", type=lambda text: range(*map(int, text.split(":"))))
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1)
    options, total = parser.parse_args(words), Counter({"violations": 0})
    with worker_pool(options.jobs) as pool:
        for seed, (problem, counts) in zip(options.seeds, pool.map(run_seed, options.seeds), strict=True):
            total.update(counts, violations=problem is not None)
            if problem is not None:
                print(f"seed {seed}: {problem}", flush=True)
    print(", ".join(f"{name}: {number}" for name, number in total.items()))
    return 1 if total["violations"] else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
