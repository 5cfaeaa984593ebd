"""`bftkit wal`: inspect the write-ahead log of a node."""

from pathlib import Path
from typing import TYPE_CHECKING

import rich_click as click

from bftkit.cli.main import CHECK_FAILED, FINE, CommandGroup
from bftkit.cli.options import emit, json_option, wrapped

if TYPE_CHECKING:
    from bftkit.admin.wal_inspect import LogReport

SHOWN = 10
"""Maximum number of damaged records shown in text output."""


@click.group(cls=CommandGroup)
def wal() -> None:
    """Inspect the write-ahead log of a node."""


@wal.command("inspect")
@click.argument("directory", type=click.Path(path_type=Path, exists=True, file_okay=False))
@json_option
def inspect(directory: Path, as_json: bool) -> int:
    """Report the contents of a write-ahead log, and any damage.

    DIRECTORY is a node, data or log directory. Nothing is modified. If the node is running, its latest records may be
    missing. The exit code is 1 if a durable record is damaged.
    """
    import msgspec

    from bftkit.admin.wal_inspect import inspect_dir

    report = inspect_dir(directory)
    emit({**msgspec.to_builtins(report), "ok": report.ok, "starts": report.starts}, _text(report), as_json=as_json)
    return FINE if report.ok else CHECK_FAILED


def _text(report: "LogReport") -> str:
    size = sum(segment.bytes for segment in report.segments)
    lines = [f"{report.directory}: {len(report.segments)} segments, {size:,} bytes"]
    for segment in report.segments:
        count = segment.last_index - segment.first_index + 1
        held = f"records {segment.first_index} to {segment.last_index}" if count else "no records"
        lines.append(f"  {segment.file}: {held}, {segment.bytes:,} bytes")
    for epoch in sorted({count.epoch for count in report.records}):
        counts = [f"{count.records} {count.kind}" for count in report.records if count.epoch == epoch]
        lines.append(f"epoch {epoch}: {', '.join(counts)}")
    if report.first_position is not None:
        lines.append(f"committed positions {report.first_position} to {report.last_position}")
    lines.append(f"mark: needed from record {report.needed_from}, durable up to {report.durable_index} at least")
    if report.damaged_marks == 1:
        lines.append("one of the two copies of the mark is damaged; the node uses the other one")
    for damage in report.damage[:SHOWN]:
        lines.append(f"record {damage.index} in {damage.file} at offset {damage.offset}: {damage.fault}")
        lines.append(f"  {damage.meaning}")
    if len(report.damage) > SHOWN:
        lines.append(f"and {len(report.damage) - SHOWN} more damaged records")
    if not report.damage:
        lines.append("no record is damaged or missing")
    elif report.ok:
        lines.append("no durable record is damaged")
    elif report.starts:
        lines.append("the node can start from this log")
    else:
        lines.append("the node cannot start from this log")
    return "\n".join(wrapped(lines, indent=4))
