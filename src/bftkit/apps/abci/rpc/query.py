"""The part of CometBFT's query language that `tx_search` and `subscribe` support."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from bftkit.apps.abci.rpc.arguments import RpcError

MAX_LENGTH = 512
"""The length of the longest query, as in CometBFT."""

_CONDITION = re.compile(r"\s*([^\s=<>'\"()]+)\s*(<=|>=|=|<|>)\s*(?:'([^']*)'|([0-9]{1,18}))(?:\s+AND\s+(?=\S)|\s*\Z)")
_SUPPORTED = "only conditions such as key='value', and comparisons of tx.height, joined by AND, are supported"


@dataclass(frozen=True)
class Query:
    """Conditions that must all hold."""

    heights: range | None
    """The values that `tx.height` may have, or None without such a condition."""
    equal: tuple[tuple[str, str], ...]
    """Each other key, with the value that it must have."""

    @classmethod
    def parse(cls, written: str) -> "Query":
        """Parse a query, or raise RpcError."""
        if len(written) > MAX_LENGTH:
            raise RpcError("maximum query length exceeded")
        heights: range | None = None
        equal, position = list[tuple[str, str]](), 0
        while position < len(written) or not position:
            if (match := _CONDITION.match(written, position)) is None:
                raise RpcError(f"failed to parse query at {written[position:]!r}: {_SUPPORTED}")
            key, operator, value, position = match[1], match[2], match[4] or match[3], match.end()
            if key == "tx.height" and re.fullmatch(r"[0-9]{1,18}", value):
                number, heights = int(value), range(2**62) if heights is None else heights
                start = {"=": number, ">=": number, ">": number + 1}.get(operator, 0)
                stop = {"=": number + 1, "<=": number + 1, "<": number}.get(operator, heights.stop)
                heights = range(max(start, heights.start), min(stop, heights.stop))
            elif operator == "=":
                equal.append((key, value.upper() if key == "tx.hash" else value))
            else:
                raise RpcError(f"failed to parse query at {match[0]!r}: {_SUPPORTED}")
        return cls(heights, tuple(equal))

    def matches(self, events: Mapping[str, Sequence[str]]) -> bool:
        """Return whether the flattened events of a block or a transaction meet all conditions."""
        heights = events.get("tx.height", ())[:1]
        return all(value in events.get(key, ()) for key, value in self.equal) and (
            self.heights is None or any(height.isdecimal() and int(height[:19]) in self.heights for height in heights)
        )
