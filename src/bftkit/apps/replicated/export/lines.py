"""The lines of an export, each of which is a JSON object.

::

    {"format": "bftkit export 2", "generation": 1}
    {"field": "deposits", "value": 7}
    {"table": "accounts", "key": "eve", "value": 5}
    {"end": true, "lines": 2}

The last line has no checksum, so that a filter can change the data. Its count is optional.
"""

from datetime import UTC, datetime
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from bftkit.apps.replicated.execution.blocks import GENERATION_SPAN, LAST_GENERATION, UNIX_EPOCH
from bftkit.apps.replicated.execution.context import Caller, is_account
from bftkit.apps.replicated.model.json_values import parse_json

EXPORT_FORMAT: Final = "bftkit export 2"

_Moment = Annotated[datetime, Meta(tz=True)]


def _require_in_range(moment: datetime) -> None:
    if not datetime.min.replace(tzinfo=UTC) <= moment <= datetime.max.replace(tzinfo=UTC):
        raise ValueError(f"time out of range: {moment.isoformat()}; the year in UTC must be between 1 and 9999")


class ExportHeader(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The first line."""

    format: Literal["bftkit export 2"]
    generation: Annotated[int, Meta(ge=0, le=LAST_GENERATION)] = 0
    """The generation of the new chain."""
    blocks: Annotated[int, Meta(ge=0, le=GENERATION_SPAN // 2)] = 0
    """The block count of the exported chain, from which the new chain continues."""
    time: _Moment = UNIX_EPOCH
    """The agreed time of the exported chain."""
    application_version: Annotated[int, Meta(ge=1, lt=1 << 31)] = 1
    limits: dict[str, int] = {}
    """The lowest acceptable value of each field of `Limits` whose default may be too low for the data."""

    def __post_init__(self) -> None:
        _require_in_range(self.time)


class RowLine(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A row of a table."""

    table: str
    key: Any
    value: Any


class FieldLine(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The value of a plain field."""

    field: str
    value: Any


class TimerLine(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A scheduled command."""

    timer: Annotated[int, Meta(ge=1, lt=(LAST_GENERATION + 1) * GENERATION_SPAN)]
    due: _Moment
    command: str
    arguments: dict[str, Any]
    caller: str | None = None
    """The caller as "account" or "account/name"."""

    def __post_init__(self) -> None:
        _require_in_range(self.due)
        if (caller := self.parsed_caller()) is not None and not is_account(caller.account):
            raise ValueError('invalid caller: expected "account" or "account/name"')

    def parsed_caller(self) -> Caller | None:
        """Return the caller, or None if a hook has created the timer."""
        return None if self.caller is None else Caller(*self.caller.split("/", 1))


class EndLine(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The last line, which shows that the file is complete."""

    end: bool
    lines: Annotated[int, Meta(ge=0)] | None = None
    """The number of data lines. If a filter fails on a line, jq drops that line and can still exit with code 0."""


DataLine = RowLine | FieldLine | TimerLine
ExportLine = ExportHeader | DataLine | EndLine

_BY_MEMBER: dict[str, type[ExportLine]] = {
    "table": RowLine,
    "field": FieldLine,
    "timer": TimerLine,
    "format": ExportHeader,
    "end": EndLine,
}


def encode_line(line: ExportLine) -> bytes:
    """Encode one line, including its line feed."""
    return msgspec.json.encode(line) + b"\n"


def parse_line(text: bytes) -> ExportLine:
    """Parse one line.

    Raises:
        DECODE_ERRORS: The line is malformed.
    """
    value = parse_json(text)
    for member, kind in _BY_MEMBER.items():
        if isinstance(value, dict) and member in value:
            return msgspec.convert(value, kind)
    raise ValueError(f"unknown kind of line: expected an object with one of {', '.join(_BY_MEMBER)}")
