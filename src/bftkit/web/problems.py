"""Error responses as RFC 9457 problem details.

`code` is machine-readable; `detail` is human-readable.
"""

import math
from enum import Enum
from http import HTTPStatus
from typing import Any

import msgspec
from starlette.requests import HTTPConnection
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from bftkit.errors import (
    BftkitError,
    CommandFailed,
    HistoryLost,
    HistoryTrimmed,
    NotReady,
    OutcomeUnknown,
    Overloaded,
    Rejected,
)

PROBLEM_JSON = "application/problem+json"
EVENT_STREAM = "text/event-stream"
PROBLEM = "bftkit.problem"
"""Key under which a problem response leaves its `ProblemCode` in the ASGI scope, for the metrics."""


class ProblemCode(Enum):
    """The gateway's error codes, each with an HTTP status and a description."""

    MALFORMED = 400, "An argument or header is malformed."
    UNAUTHORIZED = 401, "The token is missing, unknown or withdrawn."
    FORBIDDEN = 403, "The token lacks the required right, or the request's origin is not allowed."
    NOT_FOUND = 404, "There is no such route, method, table, block or transaction."
    METHOD_NOT_ALLOWED = 405, "The route supports only the methods in `Allow`."
    TOO_SLOW = 408, "The request body did not arrive in time, or a stream reader fell behind."
    REJECTED = 409, "The application rejected the call with the code in `error`. The state is unchanged."
    TRIMMED = 410, "The members no longer keep this block; `oldest` is the first available height."
    HISTORY_LOST = 410, "The block is from another generation; `backup_blocks` survived, and `oldest` comes next."
    RESULT_NOT_KEPT = 410, "The command was executed, but its result was too large to keep, or the command is retired."
    TOO_LARGE = 413, "The URL, the headers, the body or the encoded call is too large."
    NOT_JSON = 415, "The body is not declared as `application/json`."
    UNKNOWN_HOST = 421, "The name in the `Host` header is not allowed."
    KEY_REUSED = 422, "The `Idempotency-Key` was used for another call."
    TOO_MANY = 429, "The token exceeded its rate limit or quota."
    FAILED = 500, "The application raised the exception named in `error`. The state is unchanged."
    DEFECT = 500, "An internal error occurred; see the gateway's log."
    UNAVAILABLE = 503, "The gateway or the group is temporarily unavailable. No command was executed."
    OUTCOME_UNKNOWN = 504, "The command may have been executed. Retry only the same transaction or `Idempotency-Key`."

    def __init__(self, status: int, meaning: str) -> None:
        self.status: int = status
        self.meaning: str = meaning


class _ProblemResponse(Response):
    def __init__(self, code: ProblemCode, body: bytes, status: int, headers: dict[str, str]) -> None:
        super().__init__(body, status, {"Content-Type": PROBLEM_JSON} | headers)
        self._code = code

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        scope[PROBLEM] = self._code
        await super().__call__(scope, receive, send)


class HttpProblem(Exception):
    """Raised by a route to fail the request with a problem response."""

    def __init__(self, code: ProblemCode, detail: str, *, retry_after: float | None = None, **members: Any) -> None:
        """Create a problem.

        `retry_after` is in seconds, and `members` are additional JSON fields.
        """
        super().__init__(detail)
        self.code: ProblemCode = code
        self._retry_after = None if retry_after is None else max(1, math.ceil(retry_after))
        self._members = members

    def not_final(self) -> "HttpProblem":
        """Return a copy of the problem which says that the transaction may still be executed."""
        return HttpProblem(self.code, str(self), retry_after=self._retry_after, **self._members | {"final": False})

    def document(self) -> dict[str, Any]:
        """Return the problem as a JSON object.

        The `type` field is omitted, so it defaults to about:blank.
        """
        status = self.code.status
        known = {"status": status, "title": HTTPStatus(status).phrase, "code": self.code.name.lower()}
        wait = {} if self._retry_after is None else {"retry_after": self._retry_after}
        # The detail may quote the request, and JSON strings can contain lone surrogates.
        return known | {"detail": str(self).encode(errors="replace").decode()} | wait | self._members

    def response(self) -> Response:
        """Return the problem as an HTTP response."""
        headers = {} if self._retry_after is None else {"Retry-After": str(self._retry_after)}
        if self.code is ProblemCode.UNAUTHORIZED:
            headers["WWW-Authenticate"] = "Bearer"
        return _ProblemResponse(self.code, msgspec.json.encode(self.document()), self.code.status, headers)

    def response_to(self, request: HTTPConnection) -> Response:
        """Return the problem as a response that suits the requesting client.

        An EventSource receives a temporary problem as a single-message stream, because it reconnects when a stream ends
        but gives up after any status other than 200.
        """
        is_event_source = request.scope["type"] == "http" and request.headers.get("accept") == EVENT_STREAM
        if self._retry_after is None or not is_event_source:
            return self.response()
        data = msgspec.json.encode({"type": "problem"} | self.document())
        body = b"retry: %d\nevent: problem\ndata: %s\n\n" % (1000 * self._retry_after, data)
        return _ProblemResponse(self.code, body, 200, {"Cache-Control": "no-store", "Content-Type": EVENT_STREAM})


def problem_of(error: HttpProblem | BftkitError) -> HttpProblem:
    """Convert an error raised by a client to an HTTP problem."""
    match error:
        case HttpProblem():
            return error
        case Rejected():
            return HttpProblem(ProblemCode.REJECTED, error.reason, error=error.code, **_finality_of(error))
        case CommandFailed():
            return HttpProblem(ProblemCode.FAILED, str(error), error=error.kind)
        case HistoryLost():
            return HttpProblem(
                ProblemCode.HISTORY_LOST, str(error), oldest=error.oldest, backup_blocks=error.backup_blocks
            )
        case HistoryTrimmed():
            return HttpProblem(ProblemCode.TRIMMED, str(error), oldest=error.oldest)
        case Overloaded():
            return HttpProblem(ProblemCode.UNAVAILABLE, str(error), retry_after=error.retry_after)
        case NotReady():
            return HttpProblem(ProblemCode.UNAVAILABLE, str(error), retry_after=1, **_cause_of(error))
        case OutcomeUnknown():
            advice = "it may have been executed, so retry only with the same Idempotency-Key or transaction"
            return HttpProblem(
                ProblemCode.OUTCOME_UNKNOWN, f"the command has no result: {error.reason}; {advice}", **_cause_of(error)
            )
    return HttpProblem(ProblemCode.DEFECT, str(error))


def _finality_of(error: Rejected) -> dict[str, Any]:
    return {} if error.is_final else {"final": False}


def _cause_of(error: NotReady | OutcomeUnknown) -> dict[str, Any]:
    return {} if error.activity is None else {"activity": error.activity.code}


def block_problem(error: BftkitError) -> HttpProblem:
    """Convert an error from fetching a block or proof.

    `Rejected` means that the gateway's certificate lacks access.
    """
    return HttpProblem(ProblemCode.FORBIDDEN, error.reason) if isinstance(error, Rejected) else problem_of(error)
