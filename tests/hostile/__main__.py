"""Attack clusters with generated messages: `python -m tests.hostile pbft hotstuff --seeds 0:100`."""

import argparse
import sys
import traceback
from collections import Counter

from tests.hostile.campaign import attack
from tests.hostile.record import Record


def origin_of(error: BaseException) -> str:
    """Return the type and place of the exception behind an error, by which equal findings are grouped."""
    while cause := error.exceptions[0] if isinstance(error, BaseExceptionGroup) else error.__cause__:
        error = cause
    places = " < ".join(frame.name for frame in traceback.extract_tb(error.__traceback__)[:-4:-1])
    return f"{type(error).__name__} in {places}"


def main() -> bool:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("targets", nargs="+", help="an engine, for the simulator; `nodes`, for real nodes and clients")
    parser.add_argument("--seeds", default="0:10", help="FIRST:END")
    parser.add_argument("--counts", action="store_true", help="print how often each type was sent on each route")
    options, record, findings = parser.parse_args(), Record(), Counter[str]()
    for seed in range(*map(int, options.seeds.split(":"))):
        for target in options.targets:
            try:
                attack(target, seed, record)
            except Exception as error:
                findings[origin := origin_of(error)] += 1
                print(f"{target}, seed {seed}: {origin}: {error!s:.300}")
                if findings[origin] == 1:
                    traceback.print_exception(error, limit=-8)
    for (route, kind), count in sorted(record.sent.items()) if options.counts else ():
        print(f"{count:8,} {route}: {kind}")
    print(f"{record.sent.total():,} messages, {findings.total()} failed attacks")
    return bool(findings)


sys.exit(main())
