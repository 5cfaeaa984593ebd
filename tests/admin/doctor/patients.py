"""Clusters for the checks of `doctor`, and the result of one check."""

from pathlib import Path

from bftkit.admin.doctor.examination import CHECKS, CheckOutcome, examine
from bftkit.admin.doctor.site import Site

BY_CODE = {check.code: check for check in CHECKS}


def outcome(code: str, where: Path | Site) -> CheckOutcome:
    found = examine(where if isinstance(where, Site) else Site(where, None, 30), BY_CODE[code], 120)
    assert "could not run" not in found.evidence, found
    assert bool(found.way_out) is (found.status in ("WARN", "FAIL")), found
    return found


def expect(code: str, where: Path | Site, status: str, words: str = "") -> None:
    found = outcome(code, where)
    assert found.status == status, found
    assert words in found.evidence, found


def edit(file: Path, old: str, new: str) -> None:
    """Replace the beginning of a line."""
    text = file.read_text()
    assert f"\n{old}" in text
    file.write_text(text.replace(f"\n{old}", f"\n{new}", 1))
