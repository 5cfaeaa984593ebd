"""Limits fit each other, only rise, and stand on one page as they stand in the code."""

import re
from importlib import import_module
from pathlib import Path

import msgspec
import pytest

from bftkit.client.config import ClientSettings
from bftkit.core.epoch import Limits
from bftkit.core.limits import FIXED, HIGHEST, limits_problems, longest_reply, raise_problem
from bftkit.host.config.genesis_schema import LimitsSection
from bftkit.node.frontend.client_listener import CLIENT_OUTBOX_BYTES, CLIENT_UNREAD_BYTES
from bftkit.protocol.wire.framing import CAPS, FrameType

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "limits.md"


def rows_below(title: str) -> dict[str, list[str]]:
    section = PAGE.read_text().partition(f"## {title}\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| `([\w.]+)` \|(.*)\|$", section, re.MULTILINE)
    return {name: [cell.strip() for cell in cells.split("|")] for name, cells in rows}


def test_the_page_has_every_limit_of_the_group_as_the_code_has_it():
    assert {name: cells[:3] for name, cells in rows_below("Limits of the group").items()} == {
        name: [f"{default:,}", f"{HIGHEST[name]:,}", "no" if name in FIXED else "yes"]
        for name, default in msgspec.structs.asdict(Limits()).items()
    }
    assert set(LimitsSection.__struct_fields__) == set(Limits.__struct_fields__)


def test_the_page_has_the_other_limits_as_the_code_has_them():
    fixed = rows_below("Fixed limits")
    assert fixed
    for name, cells in fixed.items():
        module, _, constant = name.rpartition(".")
        assert cells[0] == f"{getattr(import_module(f'bftkit.{module}'), constant):,}", name
    assert rows_below("Limits of a client")["max_pending_bytes"][0] == f"{ClientSettings().max_pending_bytes:,}"


def test_the_highest_limits_fit_each_other_and_the_connections():
    highest = Limits(**{**HIGHEST, "max_command_bytes": 1 << 19})
    assert limits_problems(highest) == limits_problems(Limits()) == []
    assert highest.max_batch_bytes + 4096 <= min(CAPS[FrameType.BODY], CAPS[FrameType.REQUEST])
    assert CLIENT_UNREAD_BYTES + longest_reply(highest) < CLIENT_OUTBOX_BYTES


@pytest.mark.parametrize(
    ("changed", "problem"),
    [
        ({"max_answer_bytes": 1 << 23}, "max_answer_bytes cannot be lowered from 16,777,216 to 8,388,608"),
        ({"session_window": 70_000}, "session_window cannot change from 65,536 to 70,000"),
        ({"checkpoint_interval": 256}, "checkpoint_interval cannot change"),
        ({"max_row_bytes": 1 << 24}, "max_result_bytes: 16,777,216 is too small to return"),
        ({"max_row_bytes": 1 << 24, "max_result_bytes": 1 << 25}, "max_answer_bytes: 16,777,216 is too small"),
        ({"max_command_bytes": 1 << 19}, "does not fit into a batch of 524,288 (max_batch_bytes)"),
        ({"max_key_bytes": 1 << 16}, "max_key_bytes: 65,536 exceeds the maximum of 16,384"),
    ],
)
def test_a_change_of_limits_is_refused_with_the_reason(changed, problem):
    assert problem in (raise_problem(Limits(), Limits(**changed)) or "")


def test_all_other_limits_can_be_raised():
    raised = {name: value for name, value in HIGHEST.items() if name not in FIXED} | {"max_command_bytes": 1 << 19}
    assert raise_problem(Limits(), Limits(**raised)) is None
