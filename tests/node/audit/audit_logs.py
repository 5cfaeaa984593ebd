"""Entries of audit logs, made up; and logs of them."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from bftkit.node.audit.entry import FIRST_DIGEST, Actor, Anchor, AuditAction, AuditEntry, control_of, encode_line

BEGAN = datetime(2026, 1, 31, 12, 0, 0, tzinfo=UTC)


def entry(number: int, **fields) -> AuditEntry:
    """Return an entry that is not written yet, the heights of which rise with the number."""
    action = fields.pop("action", AuditAction.CHANGE_ORDERED)
    values = {
        "time": BEGAN + timedelta(seconds=number),
        "cluster": "test",
        "node": "n0",
        "action": action,
        "object": f"change {number}",
        "actors": (Actor("operator", key="ab" * 32),),
        "control": control_of(action),
        "details": {"number": number},
        "anchor": Anchor(0, "11" * 32, number, f"{number:064x}"),
    }
    return AuditEntry(**{**values, **fields})


def lines_of(count: int, **fields) -> list[bytes]:
    """Return the lines of a log that holds, with their ends."""
    lines, previous = [], FIRST_DIGEST
    for number in range(1, count + 1):
        written = entry(number, sequence=number, id=f"id-{number}", previous=previous, **fields)
        line, previous = encode_line(written)
        lines.append(line)
    return lines
