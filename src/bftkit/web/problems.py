"""Errors as the problems of RFC 9457. Programs decide by `code`, people read `detail`."""

import math
from enum import Enum
from http import HTTPStatus
from typing import Any

import msgspec
from starlette.requests import HTTPConnection
from starlette.responses import Response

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


class ProblemCode(Enum):
    """The kinds of problems, each with its status and its meaning."""

    MALFORMED = 400, "The arguments, or a header, do not have the described form."
    UNAUTHORIZED = 401, "The token is missing, unknown or withdrawn."
    FORBIDDEN = 403, "The token lacks the right, or the page of another site has sent the request."
    NOT_FOUND = 404, "There is no such route, method, group, table or block."
    METHOD_NOT_ALLOWED = 405, "The route takes the methods in `Allow`."
    TOO_SLOW = 408, "The body has not arrived in time, or the reader of a stream does not keep up."
    REJECTED = 409, "The application has refused the call, which has changed nothing."
    TRIMMED = 410, "The members no longer keep this block; `oldest` is the next one that they have."
    HISTORY_LOST = 410, "The block is of another generation; `backup_blocks` survived, and `oldest` is the next one."
    RESULT_NOT_KEPT = 410, "The command with this key was executed, but its result was too long to keep."
    TOO_LARGE = 413, "The body, or the encoded call, is too long."
    NOT_JSON = 415, "The body is not declared as `application/json`."
    UNKNOWN_HOST = 421, "The gateway does not have the name in `Host`."
    KEY_REUSED = 422, "The `Idempotency-Key` was used for another call."
    TOO_MANY = 429, "This token, or this address, has exceeded its rate or its share."
    FAILED = 500, "The application has raised an exception, and has changed nothing."
    DEFECT = 500, "The gateway has failed; its log has the cause."
    UNAVAILABLE = 503, "The gateway or the group cannot take the call now. No command was executed."
    OUTCOME_UNKNOWN = 504, "The command may have been executed. Repeat it only with its `Idempotency-Key`."

    def __init__(self, status: int, meaning: str) -> None:
        self.status: int = status
        self.meaning: str = meaning


class HttpProblem(Exception):
    """Raise it in a route to refuse the request."""

    def __init__(self, code: ProblemCode, detail: str, *, retry_after: float | None = None, **members: Any) -> None:
        """`retry_after` is in seconds; `members` are added to the document."""
        super().__init__(detail)
        self.code: ProblemCode = code
        self._retry_after = None if retry_after is None else max(1, math.ceil(retry_after))
        self._members = members

    def document(self) -> dict[str, Any]:
        """Return the JSON object. Its `type` is left out, which means about:blank."""
        status = self.code.status
        known = {"status": status, "title": HTTPStatus(status).phrase, "code": self.code.name.lower()}
        wait = {} if self._retry_after is None else {"retry_after": self._retry_after}
        # A detail may quote the request, in which JSON allows halves of characters.
        return known | {"detail": str(self).encode(errors="replace").decode()} | wait | self._members

    def response(self) -> Response:
        """Return the response."""
        headers = {} if self._retry_after is None else {"Retry-After": str(self._retry_after)}
        if self.code is ProblemCode.UNAUTHORIZED:
            headers["WWW-Authenticate"] = "Bearer"
        return Response(msgspec.json.encode(self.document()), self.code.status, headers, PROBLEM_JSON)

    def response_to(self, request: HTTPConnection) -> Response:
        """Return the response; for an EventSource, a temporary problem is a stream with this one message.

        An EventSource connects again when its stream ends, but never after another status than 200.
        """
        is_event_source = request.scope["type"] == "http" and request.headers.get("accept") == EVENT_STREAM
        if self._retry_after is None or not is_event_source:
            return self.response()
        data = msgspec.json.encode({"type": "problem"} | self.document())
        body = b"retry: %d\nevent: problem\ndata: %s\n\n" % (1000 * self._retry_after, data)
        return Response(body, headers={"Cache-Control": "no-store", "Content-Type": EVENT_STREAM})


def problem_of(error: HttpProblem | BftkitError) -> HttpProblem:
    """Return the problem that reports an error of a client."""
    match error:
        case HttpProblem():
            return error
        case Rejected():
            return HttpProblem(ProblemCode.REJECTED, error.reason)
        case CommandFailed():
            return HttpProblem(ProblemCode.FAILED, str(error), exception=error.kind)
        case HistoryLost():
            return HttpProblem(
                ProblemCode.HISTORY_LOST, str(error), oldest=error.oldest, backup_blocks=error.backup_blocks
            )
        case HistoryTrimmed():
            return HttpProblem(ProblemCode.TRIMMED, str(error), oldest=error.oldest)
        case Overloaded():
            return HttpProblem(ProblemCode.UNAVAILABLE, str(error), retry_after=error.retry_after)
        case NotReady():
            return HttpProblem(ProblemCode.UNAVAILABLE, str(error), retry_after=1)
        case OutcomeUnknown():
            advice = "it may have been executed, so repeat it only with its Idempotency-Key"
            return HttpProblem(ProblemCode.OUTCOME_UNKNOWN, f"the command has no result: {error.reason}; {advice}")
    return HttpProblem(ProblemCode.DEFECT, str(error))


def block_problem(error: BftkitError) -> HttpProblem:
    """Return the problem for an error with blocks or proofs, where a refusal is about the gateway's certificate."""
    return HttpProblem(ProblemCode.FORBIDDEN, error.reason) if isinstance(error, Rejected) else problem_of(error)
