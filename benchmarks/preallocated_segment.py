"""Compare log sync latency in a growing file and in a file preallocated with zeros.

``python benchmarks/preallocated_segment.py [DIRECTORY]`` alternates between the files, so background load affects both
equally. It prints low quantiles, because high quantiles mostly reflect waiting for other processes.
"""

import os
import sys
import tempfile
import time

from bftkit.bench.percentiles import samples_needed
from bftkit.platform import sync_file

SEGMENT_BYTES = 32 * 1024 * 1024
RECORD_BYTES = (600, 4_096, 16_384, 65_536)
"""Record lengths, from a vote to a block."""
SECONDS = 30
"""Time per record length."""
QUANTILES = (0.005, 0.02, 0.1, 0.5)


def open_file(directory: str, *, filled: bool) -> int:
    """Return the descriptor of a new durable file, either empty or filled with zeros."""
    descriptor, _ = tempfile.mkstemp(dir=directory)
    if filled:
        os.pwrite(descriptor, bytes(SEGMENT_BYTES), 0)
    sync_file(descriptor, metadata=True)
    return descriptor


def compare(directory: str, length: int) -> dict[str, list[float]]:
    """Write and sync records of a length; return the sorted durations in microseconds for each kind of file."""
    files = {"growing": open_file(directory, filled=False), "filled": open_file(directory, filled=True)}
    took: dict[str, list[float]] = {name: [] for name in files}
    record, end = os.urandom(length), time.monotonic() + SECONDS
    for offset in range(0, SEGMENT_BYTES - length, length):
        for name in sorted(files, reverse=offset // length % 2 == 0):
            started = time.perf_counter()
            os.pwrite(files[name], record, offset)
            sync_file(files[name])
            took[name].append((time.perf_counter() - started) * 1e6)
        if time.monotonic() > end:
            break
    for descriptor in files.values():
        os.close(descriptor)
    return {name: sorted(times) for name, times in took.items()}


def main() -> None:
    """Print a line per record length and kind of file."""
    with tempfile.TemporaryDirectory(dir=sys.argv[1] if len(sys.argv) > 1 else None) as directory:
        for length in RECORD_BYTES:
            for name, times in compare(directory, length).items():
                known = [share for share in QUANTILES if len(times) >= samples_needed(share)]
                shown = ", ".join(f"p{share * 100:g} {times[int(len(times) * share)]:.0f}" for share in known)
                print(f"{length:>6} bytes, {name}: {shown} us, {len(times)} syncs", flush=True)


if __name__ == "__main__":
    main()
