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

from bftkit.app.execution.blocks import UNIX_EPOCH
from bftkit.app.typed.json_values import bytes_from_text, parse_json
from bftkit.core.bounds import Digest, PublicKey
from bftkit.core.checkpoint import GENERATION_SPAN, LAST_GENERATION
from bftkit.core.epoch import Limits
from bftkit.core.limits import limits_problems

EXPORT_FORMAT: Final = "bftkit export 2"
SIZE_LIMITS = tuple(name for name in Limits.__struct_fields__ if name.endswith("_bytes"))

_Moment = Annotated[datetime, Meta(tz=True)]


def _require_in_range(moment: datetime) -> None:
    if not datetime.min.replace(tzinfo=UTC) <= moment <= datetime.max.replace(tzinfo=UTC):
        raise ValueError(f"time out of range: {moment.isoformat()}; the year in UTC must be between 1 and 9999")


class ExportHeader(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The first line."""

    format: Literal["bftkit export 2"]
    generation: Annotated[int, Meta(ge=0, le=LAST_GENERATION)] = 0
    """The generation of the new cluster."""
    blocks: Annotated[int, Meta(ge=0, le=GENERATION_SPAN // 2)] = 0
    """The block count of the exported cluster, from which the new cluster continues."""
    time: _Moment = UNIX_EPOCH
    """The agreed time of the exported cluster."""
    application_version: Annotated[int, Meta(ge=1, lt=1 << 31)] = 1
    limits: dict[str, int] = {}
    """The lowest acceptable value of each limit in `SIZE_LIMITS` whose default may be too low for the data."""

    def __post_init__(self) -> None:
        _require_in_range(self.time)

    def raised(self, limits: Limits) -> Limits:
        """Return `limits`, raised to the values in this header.

        Raises:
            ValueError: A limit is unknown, too high, or inconsistent with the others.
        """
        for name, value in self.limits.items():
            if name not in SIZE_LIMITS:
                raise ValueError(f"unknown limit {name!r}; expected one of {', '.join(SIZE_LIMITS)}")
            limits = msgspec.structs.replace(limits, **{name: max(value, getattr(limits, name))})
        for name, problem in limits_problems(limits):
            raise ValueError(f"invalid limit {name}: {problem}")
        return limits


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
    caller: PublicKey | None = None

    def __post_init__(self) -> None:
        _require_in_range(self.due)


class IdempotencyLine(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The digest of an idempotency key or of a transaction's nonce, and the outcome of its call."""

    idempotency_key: Digest
    outcome: bytes


class EndLine(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The last line, which shows that the file is complete."""

    end: bool
    lines: Annotated[int, Meta(ge=0)] | None = None
    """The number of data lines. If a filter fails on a line, jq drops that line and can still exit with code 0."""


DataLine = RowLine | FieldLine | TimerLine | IdempotencyLine
ExportLine = ExportHeader | DataLine | EndLine

_BY_MEMBER: dict[str, type[ExportLine]] = {
    "table": RowLine,
    "field": FieldLine,
    "timer": TimerLine,
    "idempotency_key": IdempotencyLine,
    "format": ExportHeader,
    "end": EndLine,
}
_BYTES = "caller", "idempotency_key", "outcome"
"""The members that hold bytes, which msgspec would write in base64."""


def name_of(line: DataLine) -> str:
    """Return the name under which reports count a line."""
    match line:
        case RowLine():
            return line.table
        case FieldLine():
            return line.field
        case TimerLine():
            return f"{line.command}()"
    return "idempotency keys"


def encode_line(line: ExportLine) -> bytes:
    """Encode one line, including its line feed."""
    if not isinstance(line, TimerLine | IdempotencyLine):
        return msgspec.json.encode(line) + b"\n"
    members = msgspec.to_builtins(line, builtin_types=(bytes,))
    return msgspec.json.encode(members | {name: members[name].hex() for name in _BYTES if name in members}) + b"\n"


def parse_line(text: bytes) -> ExportLine:
    """Parse one line.

    Raises:
        DECODE_ERRORS: The line is malformed.
    """
    value = parse_json(text)
    for member, kind in _BY_MEMBER.items():
        if isinstance(value, dict) and member in value:
            if value.get("format") == "bftkit export 1":
                raise ValueError(
                    "this export has its bytes in base64: convert them to hexadecimal digits, "
                    f'and set the format to "{EXPORT_FORMAT}"'
                )
            value |= {name: bytes_from_text(value[name]) for name in _BYTES if isinstance(value.get(name), str)}
            return msgspec.convert(value, kind)
    raise ValueError(f"unknown kind of line: expected an object with one of {', '.join(_BY_MEMBER)}")
