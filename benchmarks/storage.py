"""Measure the write-ahead log on a disk: append groups of records, sync after each group, read all back.

``uv run python -m benchmarks.storage [--dir DIRECTORY] [--help]``.

Each group has the small records of a step of an engine. The busy load adds a large record to every other group.
"""

import itertools
import random
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

import rich_click as click
from msgspec.structs import asdict

from bftkit.bench.environment import environment, syncs_to_disk
from bftkit.bench.percentiles import Histogram, percentiles
from bftkit.bench.report.figures import Figure
from bftkit.bench.report.layout import ReportTable, number
from bftkit.bench.report.pages import page
from bftkit.bench.report.plots import Bar, Plot, bars
from bftkit.chain.storage.files import FileStorage
from bftkit.chain.storage.wal.log import Log
from bftkit.cli.bench.options import directory_option
from bftkit.cli.bench.output import as_text
from bftkit.cli.main import CHECK_FAILED, FINE, run_command
from bftkit.cli.options import Number, emit, html_option, json_option, print_progress
from bftkit.cli.signals import ends_on_signals

Load = Literal["quiet", "busy"]

GROUPS: dict[Load, tuple[tuple[int, ...], ...]] = {
    "quiet": ((293, 220), (156,), (353,)),
    "busy": ((298, 235_000, 160), (358,)),
}
"""The sizes of the records in bytes. The records of each inner tuple share one sync."""
KIND = 1
MAX_BYTES = 256 * 1024 * 1024
"""Maximum number of bytes to write in one measurement."""
SYNCS = Figure("syncs_s", "syncs", "syncs/s", "more", "Appends per second, each of them durable before the next.", 0)
_IDENTITY = bytes(32)


class _Meter:
    """Measures a write-ahead log under one load."""

    def __init__(self, load: Load, directory: Path) -> None:
        self.load, self.directory = load, directory
        self.seconds = self.cpu_s = 0.0
        self._groups = itertools.cycle(GROUPS[load])
        self._content = random.Random(1).randbytes(max(size for group in GROUPS[load] for size in group))
        self._log = self._open()
        self._latencies_us = Histogram()
        self._records = self._bytes = 0

    def _open(self) -> Log:
        return Log.open(FileStorage(self.directory), "log", _IDENTITY)

    def run(self, seconds: float) -> None:
        """Append and sync records for the given duration."""
        begin, cpu = time.perf_counter(), time.process_time()
        now = begin
        while now - begin < seconds and self._bytes < MAX_BYTES:
            for size in next(self._groups):
                self._log.append(KIND, 0, self._content[:size])
                self._records += 1
                self._bytes += size
            self._log.flush_and_sync()
            before, now = now, time.perf_counter()
            self._latencies_us.record(round((now - before) * 1e6))
        self.seconds = now - begin
        self.cpu_s = time.process_time() - cpu

    def figures(self) -> dict[str, Any]:
        """Close the log, read it back, and return what was measured."""
        self._log.close()
        # `st_blocks` counts units of 512 bytes on every file system (stat(2)).
        on_disk = sum(path.stat().st_blocks * 512 for path in self.directory.rglob("*"))
        begin = time.perf_counter()
        with self._open() as log:
            opened = time.perf_counter()
            replayed = sum(1 for _ in log.records())
            replay_s = time.perf_counter() - opened
        syncs = self._latencies_us.count
        return {
            "load": self.load,
            "syncs": syncs,
            "records": self._records,
            "replayed": replayed,
            "payload_bytes": self._bytes,
            "bytes_on_disk": on_disk,
            "latency_ms": asdict(percentiles(self._latencies_us)),
            "syncs_s": syncs / self.seconds,
            "throughput_bytes_s": self._bytes / self.seconds,
            "cpu_ms_per_sync": self.cpu_s / syncs * 1000,
            "open_ms": (opened - begin) * 1000,
            "replay_records_s": replayed / replay_s,
            "replay_bytes_s": self._bytes / replay_s,
            "measured_s": self.seconds,
            "fsync": syncs_to_disk(self.directory),
        }


def measure_storage(seconds: float, directory: Path | None, log: Callable[[str], None]) -> list[dict[str, Any]]:
    """Measure the log under each load for the given duration, and return the results."""
    figures = []
    for load in GROUPS:
        log(f"{load} load: {seconds:.1f} s")
        with tempfile.TemporaryDirectory(prefix="bftkit-storage-", dir=directory) as scratch:
            meter = _Meter(load, Path(scratch))
            meter.run(seconds)
            figures.append(meter.figures())
    return figures


def storage_table(figures: Sequence[dict[str, Any]]) -> ReportTable:
    """Return one row per load."""
    columns = ("syncs/s", "p50 ms", "p99 ms", "syncs", "MB/s", "cpu ms", "open ms", "replay MB/s", "disk per payload")
    rows = [
        (
            each["load"],
            number(each["syncs_s"], 0),
            number(each["latency_ms"]["p50"], 2),
            number(each["latency_ms"]["p99"], 2),
            number(each["syncs"], 0),
            number(each["throughput_bytes_s"] / 1e6),
            number(each["cpu_ms_per_sync"], 2),
            number(each["open_ms"]),
            number(each["replay_bytes_s"] / 1e6),
            number(each["bytes_on_disk"] / each["payload_bytes"], 2),
        )
        for each in figures
    ]
    return ReportTable(("load", *columns), rows)


def storage_page(document: Mapping[str, Any]) -> str:
    """Render the `--json` output as an HTML report."""
    loads = bars([SYNCS], [Bar(each["load"], [each["syncs_s"]]) for each in document["loads"]])
    summary = "One process appends to a log and syncs it."
    return page("Throughput of the log", [summary, Plot("loads", SYNCS.meaning, loads)], document["environment"])


@click.command("storage")
@click.option("--seconds", default=3.0, show_default=True, type=Number(0.1), help="Length of each measurement.")
@directory_option
@html_option
@json_option
def storage(*, seconds: float, directory: Path | None, html: Path | None, as_json: bool) -> int:
    """Write a log, sync it and read it back, under a quiet and a busy load."""
    machine = environment(directory or Path(tempfile.gettempdir()))
    machine["isolation"] = "one process"
    with ends_on_signals():
        figures = measure_storage(seconds, directory, print_progress)
    place = f"{machine['cpu']}, {machine['cores']} cores, {machine['python']}, {machine['file_system']}"
    notes = [place, "the log was read from the system's cache"]
    document = {"loads": figures, "environment": machine}
    emit(document, as_text([storage_table(figures), *notes]), as_json=as_json)
    if html is not None:
        html.write_text(storage_page(document), encoding="utf-8")
    return FINE if all(each["replayed"] == each["records"] for each in figures) else CHECK_FAILED


def main(arguments: Sequence[str]) -> int:
    """Run the command line and return the exit code."""
    return run_command(storage, "python -m benchmarks.storage", arguments)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
