"""Record the formats of the installed minor release in `tests/releases/MAJOR.MINOR`, where they are missing.

Run it as ``python -m tests.releases.record``. Never record a published release again: its files are the promise.
"""

import argparse
import shutil
import sys
import time
from importlib import import_module
from importlib.metadata import version
from pathlib import Path

RECORDED_AT_S = 1_704_067_200
"""The recording's clock starts on 1 January 2024, so that its blocks lie in the past on every machine."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--overwrite", action="store_true", help="replace the files of an unpublished release")
    directory = Path(__file__).with_name(".".join(version("bftkit").split(".")[:2]))
    if parser.parse_args().overwrite and directory.exists():
        shutil.rmtree(directory)
    if (directory / "chains").exists():
        sys.exit(f"{directory} exists; pass --overwrite only if that release has not been published")
    real_ns = time.time_ns
    shift_ns = real_ns() - RECORDED_AT_S * 10**9
    time.time_ns, time.time = lambda: real_ns() - shift_ns, lambda: (real_ns() - shift_ns) / 1e9
    for module, target in ("recording", directory), ("chain_recording", directory / "chains"):
        if not target.exists():
            import_module(f"tests.releases.{module}").record(target)  # only now: default arguments bind the clock


if __name__ == "__main__":
    main()
