"""CometBFT's query language. Its subscriptions and its searches compare values differently, and so do ours."""

import math
import operator
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Any, Literal, get_args

from bftkit.apps.abci.client import Version
from bftkit.apps.abci.messages import text
from bftkit.apps.abci.rpc.arguments import RpcError
from bftkit.apps.abci.store import Search, Test

MAX_LENGTH = 512
"""The length of the longest query, as in CometBFT."""

_Type = Literal["text", "number", "date", "time"]
_NUMBER, _DATE = r"[0-9]+(?:\.[0-9]*)?", r"[0-9]{4}-[0-9]{2}-[0-9]{2}"
_TIME = _DATE + r"T[0-9:]{8}(?:\.[0-9]+)?(?:Z|[+-][0-9]{2}:[0-9]{2})"
_CONDITION = re.compile(
    rf"""\s* ([^\s=<>'"()]+) \s*
    (?: (?<=\s) (EXISTS)
      | (= | (?<=\s) CONTAINS) \s* '(?P<text>[^']*)'
      | (<= | >= | = | < | >) \s* (?: (?P<number>{_NUMBER}) | DATE[ ](?P<date>{_DATE}) | TIME[ ](?P<time>{_TIME}) )
    ) (?: \s* AND \s+ (?=\S) | \s* \Z)""",
    re.VERBOSE,
)
_OPERATORS: dict[str, Callable[[Any, Any], bool]] = {
    "=": operator.eq,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
    "CONTAINS": operator.contains,
    "EXISTS": lambda *_: True,
}


def _converted(value: str, kind: _Type) -> Any:
    """Convert a value, or return None. A number may have a unit, as in "100stake"."""
    if kind == "text":
        return value
    if kind == "number":
        return Decimal(match[0]) if (match := re.match(_NUMBER, value)) else None
    with suppress(ValueError):
        return datetime.fromisoformat(value) if re.fullmatch(_DATE if kind == "date" else _TIME, value) else None
    return None


@dataclass(frozen=True)
class Condition:
    """A test of the values of one "type.key"."""

    key: str
    operator: str
    kind: _Type
    written: str
    """The operand as the query has it, without quotes."""
    operand: Any

    def holds(self, value: str, version: Version = "0.38") -> bool:
        """Test a value for a subscription. 0.34 takes its first number, and truncates that for a whole operand."""
        if (self.kind, version) == ("number", "0.34") and (match := re.search(_NUMBER, value)):
            value = match[0] if "." in self.written else match[0].partition(".")[0]
        converted = _converted(value, self.kind)
        return converted is not None and _OPERATORS[self.operator](converted, self.operand)

    def holds_in_index(self, value: bytes) -> bool:
        """Test a value for a search, in which a number may have a sign but no unit."""
        if self.kind != "number":
            return self.holds(text(value))
        is_number = re.fullmatch(f"[+-]?{_NUMBER}", written := text(value).strip())
        return bool(is_number) and _OPERATORS[self.operator](Decimal(written), self.operand)

    def heights(self, within: range) -> range:
        """Return the heights in a range that meet this condition."""
        if self.operator == "EXISTS":
            return within
        if self.operator == "CONTAINS" or not re.fullmatch(_NUMBER, self.written):
            return range(0)
        number = min(Decimal(self.written), Decimal(within.stop))
        at_least, above = math.ceil(number), math.floor(number) + 1
        start = {"=": at_least, ">=": at_least, ">": above}.get(self.operator, 0)
        stop = {"=": above, "<=": above, "<": at_least}.get(self.operator, within.stop)
        return range(max(start, within.start), min(stop, within.stop))


@dataclass(frozen=True)
class Query:
    """Conditions that must all hold."""

    conditions: tuple[Condition, ...]

    @classmethod
    def parse(cls, written: str) -> Query:
        """Parse a query, or raise RpcError."""
        if len(written) > MAX_LENGTH:
            raise RpcError("maximum query length exceeded")
        conditions, position = list[Condition](), 0
        while position < len(written) or not position:
            match = _CONDITION.match(written, position)
            kind: _Type = next((each for each in get_args(_Type) if match and match[each]), "text")
            operand = (match and match[kind]) or ""
            if match is None or (converted := _converted(operand, kind)) is None:
                raise RpcError(f"failed to parse query at {written[position:]!r}: expected conditions joined by AND")
            conditions.append(Condition(match[1], match[2] or match[3] or match[5], kind, operand, converted))
            position = match.end()
        return cls(tuple(conditions))

    @property
    def equal(self) -> list[tuple[str, str]]:
        """The keys that must have a certain text, each with that text."""
        return [(each.key, each.written) for each in self.conditions if (each.operator, each.kind) == ("=", "text")]

    def matches(self, events: Mapping[str, Sequence[str]], version: Version = "0.38") -> bool:
        """Return whether the flattened events of a block or a transaction meet all conditions."""
        return all(
            any(each.holds(value, version) for value in events.get(each.key, ()))
            or (each.operator == "EXISTS" and any(key.rpartition(".")[0] == each.key for key in events))
            for each in self.conditions
        )

    def search(self, height_key: str, heights: range, version: Version) -> Search:
        """Translate the conditions for the index. 0.34 looks for them in one event only if the query says so."""
        tests, in_one_event = list[tuple[bytes, Test]](), version == "0.38"
        for each in self.conditions:
            if each.key == height_key:
                heights = each.heights(heights)
            elif each.key == "match.events" and version == "0.34":
                in_one_event = each.written == "1"
            else:
                simple = {"=": each.written.encode(), "EXISTS": None}
                tests.append((each.key.encode(), simple.get(each.operator, each.holds_in_index)))
        return Search(heights, tests, in_one_event)
