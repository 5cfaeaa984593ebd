"""The retry rule of both clients. It has no clock and no I/O, so a simulator can run it.

A repeated request is always the same request, so a command runs at most once. Each error describes only the attempt
that has met it. Once an attempt may have delivered a command, every later failure therefore becomes `OutcomeUnknown`.
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

import msgspec

from bftkit.apps.replicated.execution.error_codes import ErrorCode
from bftkit.apps.replicated.execution.lanes import Call
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import (
    BlockPruned,
    CallConflict,
    CallExpired,
    ConfigurationError,
    NotAccepted,
    NotReady,
    OutcomeUnknown,
    QuotaExceeded,
    Rejected,
    TransactionRejected,
)

LONGEST_ATTEMPT_S: Final = 15.0
"""The time after which a node counts as hung, in seconds. By default, a node answers every request within 10 s."""

FIRST_PAUSE_S: Final = 0.02
LONGEST_PAUSE_S: Final = 0.5
"""The pause after each round in which all nodes have failed doubles from the first to the longest, in seconds."""


class Failure(msgspec.Struct, frozen=True):
    """Why an attempt has no result.

    The code is that of a node's problem document, or one of the client's own: "unreached" if no connection was made,
    "lost" if no valid response has arrived, "foreign" if something other than a node has refused the request,
    "wrong_chain", and "closed" if the client is not open.
    """

    code: str
    detail: str


_ERRORS: Final[dict[str, type[Exception]]] = {
    "closed": NotReady,
    "conflict": CallConflict,
    "expired": CallExpired,
    "forbidden": ConfigurationError,
    "foreign": ConfigurationError,
    "malformed": ValueError,
    "not_accepted": NotAccepted,
    "not_found": Rejected,
    "pruned": BlockPruned,
    "quota": QuotaExceeded,
    "too_large": Rejected,
    "transaction_rejected": TransactionRejected,
    "unauthorized": ConfigurationError,
    "wrong_chain": ConfigurationError,
}
"""The refusals. After any other failure, the request is repeated until its timeout."""

_LOCAL: Final = frozenset({"forbidden", "foreign", "not_accepted", "pruned", "unauthorized", "wrong_chain"})
"""The refusals that depend on one node's files or load, so that another node may accept the request."""

_UNDELIVERED: Final = frozenset(_ERRORS) - {"expired", "foreign", "quota"} | {"busy", "unreached"}
"""The failures after which the node does not have the command."""


def failure_of(status: int, body: bytes | str = b"") -> Failure:
    """Return the failure in an HTTP response, or in the last message of a WebSocket."""
    try:
        return msgspec.json.decode(body, type=Failure)
    except DECODE_ERRORS:
        is_refusal = 300 <= status < 500 and status not in (408, 429)
        return Failure("foreign" if is_refusal else "lost", f"unexpected response with the HTTP status {status}")


class Attempt(NamedTuple):
    """The next attempt: wait for `pause_s` seconds, and then give the node `timeout_s` seconds."""

    url: str
    pause_s: float
    timeout_s: float


@dataclass
class Route:
    """The nodes of one client. All its requests start at the same node, until that node fails."""

    urls: tuple[str, ...]
    first: int = 0


class Retry:
    """The attempts of one request.

    Args:
        route: The nodes.
        now: The time of a monotonic clock, in seconds.
        timeout_s: Maximum time for all attempts, which may be infinite.
        call: The command in the request, if it has one.
        is_repeat: Whether the caller may have sent that command before.
    """

    def __init__(
        self, route: Route, now: float, timeout_s: float, call: Call | None = None, *, is_repeat: bool = False
    ) -> None:
        self._route, self._index, self._call = route, route.first, call
        self._timeout_s, self._deadline = timeout_s, now + timeout_s
        self._is_repeat, self._may_have_run = is_repeat, False
        self._pause_s, self._refusers = 0.0, set[str]()
        self.failures: int = 0
        self.reason: str = "no attempt was made"
        """The last failure, with its node."""

    @property
    def is_in_doubt(self) -> bool:
        """Whether the request has a command that an earlier attempt may have delivered."""
        return self._call is not None and (self._may_have_run or self._is_repeat)

    def next_attempt(self, now: float) -> Attempt:
        """Return the next attempt. It gets only a part of the timeout, so that a hung node leaves time for others.

        Raises:
            OutcomeUnknown: The timeout has expired, and the command may have been delivered.
            NotReady: The timeout has expired, and the request has had no effect.
        """
        urls, pause_s, self._pause_s = self._route.urls, self._pause_s, 0.0
        if (remaining_s := self._deadline - now - pause_s) <= 0:
            hint = "if the nodes are running, the chain may lack a quorum (see /readyz)"
            raise self._hedged(NotReady(f"no node has answered within {self._timeout_s:g} s; {self.reason}; {hint}"))
        part_s = self._timeout_s / min(len(urls), 3)
        return Attempt(urls[self._index], pause_s, min(remaining_s, part_s, LONGEST_ATTEMPT_S))

    def failed(self, failure: Failure, *, has_call: bool = True) -> None:
        """Record a failed attempt, and raise the caller's error unless another attempt may succeed.

        Args:
            failure: Why the attempt has failed.
            has_call: False if the attempt has only asked the node for its chain.
        """
        route, code = self._route, failure.code
        url, count = route.urls[self._index], len(route.urls)
        self.reason = f"{url}: {failure.detail}"
        self._may_have_run |= has_call and code not in _UNDELIVERED
        if code == "not_found" and has_call:
            missing = Rejected(self.reason)
            missing.code = (ErrorCode.NO_SUCH_COMMAND if self._call else ErrorCode.NO_SUCH_QUERY).value
            raise self._hedged(missing)
        if code in _ERRORS and code not in _LOCAL:
            raise self._refusal(code)
        following = (self._index + 1) % count
        if route.first == self._index:  # otherwise, another request has already moved on
            route.first = following
        self._index, self.failures = following, self.failures + 1
        is_result_awaited = code == "not_accepted" and self._may_have_run
        if code in _LOCAL and not is_result_awaited:
            if url in self._refusers or len(self._refusers) + 1 == count:
                raise self._refusal(code)
            self._refusers.add(url)
        if self.failures % count == 0:
            self._pause_s = min(FIRST_PAUSE_S * 2 ** min(self.failures // count - 1, 16), LONGEST_PAUSE_S)

    def advanced(self) -> None:
        """Record that a stream has advanced, so that its earlier failures no longer count."""
        self.failures = 0
        self._refusers.clear()

    def _refusal(self, code: str) -> Exception:
        kind = _ERRORS[code]
        if issubclass(kind, OutcomeUnknown):
            return kind(self.reason, self._call)
        if kind is CallConflict and not self._may_have_run:  # the answer to a caller who has chosen the lane
            return kind(self.reason)
        return self._hedged(NotReady(self.reason, is_final=True) if kind is NotReady else kind(self.reason))

    def _hedged(self, error: Exception) -> Exception:
        if not self.is_in_doubt:
            return error
        unknown = OutcomeUnknown(f"the command has no result, and may be executed at most once: {error}", self._call)
        unknown.__cause__ = error
        return unknown
