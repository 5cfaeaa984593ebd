"""Entries and logs for the tests of the audit log."""

from datetime import UTC, datetime
from random import Random

import msgspec

from bftkit.ops.audit import verify
from bftkit.ops.audit.entry import START, AuditEntry, Position, control_of, encode_line
from bftkit.ops.audit.file import AuditFile
from bftkit.testing.faults.disk import SimulatedDisk

SHORT = 1_500
"""The size of a file with two entries."""


def entry(number: int, **changes) -> AuditEntry:
    fields = {
        "time": datetime(2026, 1, 31, 12, tzinfo=UTC),
        "chain": "test",
        "node": "n0",
        "action": "change.adopted",
        "text": f"change {number}",
        "control": control_of("change.adopted"),
        "details": {"number": number},
        "position": Position("11" * 32, number, f"{number:064x}"),
    }
    return AuditEntry(**fields | changes)


def lines_of(count: int, **changes) -> list[bytes]:
    lines, head = [], START
    for number in range(1, count + 1):
        line, head = encode_line(entry(number, **changes), head)
        lines.append(line)
    return lines


def files(disk: SimulatedDisk) -> dict[str, bytes]:
    return {name: data for name, data in sorted(disk.contents().items()) if name.endswith(".jsonl")}


def verdict_on(disk: SimulatedDisk, *anchors):
    return verify.verify_log("log", files(disk).items(), anchors)


def documents(disk: SimulatedDisk) -> list[dict]:
    return [msgspec.json.decode(line) for line in b"".join(files(disk).values()).splitlines()]


def numbers(disk: SimulatedDisk) -> list[int]:
    return [each["details"]["number"] for each in documents(disk) if not each["action"].startswith("audit.")]


def written(count: int, **how) -> tuple[SimulatedDisk, AuditFile]:
    disk = SimulatedDisk(Random(1))
    file = AuditFile(disk, **how)
    for number in range(1, count + 1):
        file.append(entry(number))
    return disk, file
