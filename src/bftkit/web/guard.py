"""Admission control for every request: size, `Host`, `Origin` and token.

Any peer reaches these checks, so they take time linear in a bounded input, and decode nothing.
"""

import re
from collections.abc import Collection, Iterable
from functools import lru_cache
from urllib.parse import urlsplit

from starlette.requests import HTTPConnection
from starlette.types import Scope

from bftkit.host.config.hosts import address_key, host_key, ip_of, is_loopback
from bftkit.web.problems import HttpProblem, ProblemCode
from bftkit.web.settings import GatewaySettings
from bftkit.web.tokens import Right, Token, Tokens
from bftkit.web.users import ANONYMOUS, LOOPBACK, Quota, User

ADMISSION = "bftkit.admission"
"""Key of a request's `Admission` in its ASGI scope."""

TOKEN_PARAMETER = "access_token"
"""Name of the query parameter that carries a stream's token (RFC 6750 §2.3).

The parameter is needed because browsers cannot set headers on an EventSource or a WebSocket.
"""

LOCAL_RIGHTS = frozenset({Right.READ, Right.EVENTS, Right.BLOCKS})
"""Rights granted to loopback clients without a token."""

MAX_URL_BYTES = MAX_HEADER_BYTES = 16_384
"""Maximum size of a request's URL, and of all its headers."""
MAX_FIELDS = 256
"""Maximum number of headers, and of URL parameters."""
MAX_NAME_BYTES = 300
"""Maximum size of `Host` and of `Origin`."""

_TOKEN_IN_QUERY = re.compile(rf"(?:^|&){TOKEN_PARAMETER}=([^&]*)")


class Admission:
    """An admitted request, which holds one unit of a quota until it ends."""

    def __init__(self, user: User, token: Token | None, rights: frozenset[Right], quota: Quota, tokens: Tokens) -> None:
        quota.take(user)
        self.user: User = user
        self.token: Token | None = token
        self.rights: frozenset[Right] = rights
        self._quota = quota
        self._tokens = tokens

    def check_token(self) -> None:
        """Raise HttpProblem if the request's token has been withdrawn since the request was admitted."""
        if self.token is not None:
            self._tokens.refresh()
            if self.token not in self._tokens:
                raise HttpProblem(ProblemCode.UNAUTHORIZED, "the token was withdrawn")

    def move_to(self, quota: Quota) -> None:
        """Count the request against `quota` instead of its current quota.

        Raises:
            HttpProblem: The new quota is exhausted.
        """
        quota.take(self.user)
        self.end()
        self._quota = quota

    def end(self) -> None:
        """Release the request's unit."""
        self._quota.release(self.user)


def check_head(scope: Scope) -> None:
    """Refuse a request whose URL or headers would be expensive to decode.

    Raises:
        HttpProblem: The URL or the headers are too large, or `Host` or `Origin` is not a short ASCII string.
    """
    query, headers = scope["query_string"], scope["headers"]
    if len(scope["path"]) + len(query) > MAX_URL_BYTES or query.count(b"&") >= MAX_FIELDS:
        raise HttpProblem(ProblemCode.TOO_LARGE, f"the URL exceeds {MAX_URL_BYTES:,} bytes or {MAX_FIELDS} parameters")
    if len(headers) > MAX_FIELDS or sum(len(name) + len(value) for name, value in headers) > MAX_HEADER_BYTES:
        raise HttpProblem(ProblemCode.TOO_LARGE, f"the headers exceed {MAX_HEADER_BYTES:,} bytes or {MAX_FIELDS} lines")
    for name, value in headers:
        # Clients send international names in their ASCII form. Converting a name takes many milliseconds.
        if name in (b"host", b"origin") and not (len(value) <= MAX_NAME_BYTES and value.isascii()):
            raise HttpProblem(
                ProblemCode.MALFORMED, f"the {name.decode()} must be at most {MAX_NAME_BYTES} ASCII characters"
            )


def require(request: HTTPConnection, right: Right, parameters: Collection[str] | None = ()) -> Admission:
    """Check that a request has `right` and no input that its route would ignore, and return its `Admission`.

    Every route that serves data must call this function. `parameters` names the URL parameters that the route reads.
    It is None if they are the arguments of a query, which the route must check itself.

    Raises:
        HttpProblem: The request lacks the right, or has an unknown parameter or an unexpected body.
    """
    admission: Admission = request.scope[ADMISSION]
    if right in admission.rights:
        if parameters is not None and request.scope["query_string"]:
            check_parameters(request, parameters)
        if request.scope.get("method") != "POST" or right is Right.CONTROL:
            _refuse_body(request)
        return admission
    if admission.token is None:
        raise HttpProblem(
            ProblemCode.UNAUTHORIZED,
            f"authentication required: send a token with the '{right}' right as `Authorization: Bearer TOKEN`; create "
            "one with `bftkit gateway token add`",
        )
    raise HttpProblem(ProblemCode.FORBIDDEN, f"permission denied: {admission.user} lacks the '{right}' permission")


def check_parameters(request: HTTPConnection, known: Collection[str]) -> None:
    """Raise HttpProblem if a URL parameter is not in `known`, or is repeated. Only the filter `kind` is a list."""
    for name in request.query_params:
        if name not in known:
            expected = f"expected {', '.join(known)}" if known else "this request takes no parameters in its URL"
            raise HttpProblem(ProblemCode.MALFORMED, f"unknown parameter {name[:100]!r}; {expected}")
        if name != "kind" and len(request.query_params.getlist(name)) > 1:
            raise HttpProblem(ProblemCode.MALFORMED, f"repeated parameter {name!r}")


def _refuse_body(request: HTTPConnection) -> None:
    if request.headers.get("content-length", "").strip("0") or "transfer-encoding" in request.headers:
        raise HttpProblem(ProblemCode.MALFORMED, "unexpected body: this request takes parameters only in its URL")


class Guard:
    """Authenticates requests and enforces the gateway's rate and concurrency limits."""

    def __init__(self, tokens: Tokens, settings: GatewaySettings) -> None:
        self.calls: Quota = Quota("calls", settings.calls)
        self.anonymous_calls: Quota = Quota("anonymous_calls", settings.calls)
        """The quota for requests that have neither a token nor the rights of a loopback client."""
        self.users: dict[str, User] = {}
        """The users that have sent a request, by name."""
        self._tokens = tokens
        self._settings = settings
        self._hosts = {"localhost", *map(host_key, settings.hosts)}

    def admit(self, request: HTTPConnection) -> Admission:
        """Authenticate and admit a request that has passed `check_head`.

        The caller must call `end` on the result.

        Raises:
            HttpProblem: The host, origin or token is not accepted, or a limit is reached.
        """
        headers = request.headers
        authority, origin = headers.get("host", ""), headers.get("origin")
        host = _host_in(authority)
        # Prevent DNS rebinding: any site can point its name at this machine. IP addresses cannot be rebound.
        # A request without `Host` is not a browser's, but the HTTP/1.0 of a health check.
        if "host" in headers and host_key(host) not in self._hosts and ip_of(host) is None:
            raise HttpProblem(ProblemCode.UNKNOWN_HOST, f"unknown host {host!r}; the operator can allow it with --host")
        origins = f"http://{authority}", f"https://{authority}", *self._settings.origins
        if origin is not None and not is_among_origins(origin, origins):
            raise HttpProblem(
                ProblemCode.FORBIDDEN, f"origin {origin} is not allowed; the operator can allow it with --origin"
            )
        text = _token_in(request)
        token = None if text is None else self._tokens.find(text)
        if text is not None and token is None:
            raise HttpProblem(ProblemCode.UNAUTHORIZED, "invalid token: unknown or withdrawn")
        peer = request.client.host if request.client else ""
        is_forwarded = "forwarded" in headers or "x-forwarded-for" in headers
        # For an image or a script, a browser sends no `Origin`; the page would still learn whether a query succeeds.
        is_embedded = origin is None and headers.get("sec-fetch-site") in ("cross-site", "same-site")
        is_local = (
            is_loopback(peer)
            and is_loopback(host)
            and not (is_forwarded or is_embedded or self._settings.require_token)
        )
        rights = frozenset(token.rights if token else ()).union(
            LOCAL_RIGHTS if is_local else (), [Right.RELAY] if self._settings.open_relay else ()
        )
        name = token.name if token else LOOPBACK if is_local else ANONYMOUS
        user = self.users.get(name) or self.users.setdefault(name, User(name, self._settings.timeout_s))
        user.count_request(self._settings.rate)
        return Admission(user, token, rights, self.anonymous_calls if name == ANONYMOUS else self.calls, self._tokens)


def _token_in(request: HTTPConnection) -> str | None:
    if (header := request.headers.get("authorization")) is not None:
        scheme, _, text = header.partition(" ")
        return text.strip() if scheme.lower() == "bearer" else ""
    is_stream = request.scope["type"] == "websocket" or "text/event-stream" in request.headers.get("accept", "")
    found = _TOKEN_IN_QUERY.search(request.scope["query_string"].decode("latin-1")) if is_stream else None
    return None if found is None else found[1]


@lru_cache(maxsize=64)
def _host_in(authority: str) -> str:
    try:
        return urlsplit(f"//{authority}").hostname or ""
    except ValueError:
        return ""


def is_among_origins(origin: str, allowed: Iterable[str]) -> bool:
    """Return whether an origin matches any allowed origin in scheme, host and port."""
    parts = (each.partition("://") for each in (origin, *allowed))
    own, *others = ((scheme, address_key(authority)) for scheme, _, authority in parts)
    return own in others
