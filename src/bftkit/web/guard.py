"""What every request passes first: `Host`, `Origin`, the token, the rate, and a place among those that are handled."""

import time
from collections import Counter, OrderedDict
from collections.abc import Iterable
from urllib.parse import urlsplit

from starlette.requests import HTTPConnection

from bftkit.host.config.hosts import address_key, host_key, ip_of, is_loopback
from bftkit.web.problems import HttpProblem, ProblemCode
from bftkit.web.settings import GatewaySettings
from bftkit.web.tokens import Right, Token, Tokens

VISIT = "bftkit.visit"
"""Key of a request's `Visit` in its ASGI scope."""

TOKEN_PARAMETER = "access_token"
"""RFC 6750 §2.3, for streams only: a browser cannot add a header to an EventSource or a WebSocket."""

LOCAL_RIGHTS = frozenset({Right.READ, Right.EVENTS, Right.BLOCKS})
"""What a program on this machine may do without a token."""

RATES_KEPT = 10_000
"""Most tokens and addresses whose recent requests are counted."""


class Places:
    """A bounded number of places, of which one user gets at most half."""

    def __init__(self, most: int, what: str) -> None:
        self.taken: int = 0
        self._most = most
        self._what = what
        self._by_user: Counter[str] = Counter()

    def take(self, user: str) -> None:
        """Take a place, or raise the problem."""
        if 2 * self._by_user[user] >= self._most:
            raise HttpProblem(ProblemCode.TOO_MANY, f"{user} has its share of the {self._what}", retry_after=1)
        if self.taken >= self._most:
            raise HttpProblem(ProblemCode.UNAVAILABLE, f"the gateway has {self._most} {self._what}", retry_after=1)
        self.taken += 1
        self._by_user[user] += 1

    def release(self, user: str) -> None:
        """Give a place back."""
        self.taken -= 1
        self._by_user[user] -= 1
        if not self._by_user[user]:
            del self._by_user[user]


class Visit:
    """An admitted request."""

    def __init__(self, user: str, token: Token | None, rights: frozenset[Right], places: Places) -> None:
        places.take(user)
        self.user: str = user
        """The token or the address, in words."""
        self.token: Token | None = token
        self.rights: frozenset[Right] = rights
        self._places = places

    def move_to(self, places: Places) -> None:
        """Exchange its place for another kind, or raise the problem."""
        places.take(self.user)
        self.end()
        self._places = places

    def end(self) -> None:
        """Give its place back."""
        self._places.release(self.user)


def require(request: HTTPConnection, right: Right) -> Visit:
    """Return the visit of a request that has a right; otherwise raise the problem. Every route with data calls it."""
    visit: Visit = request.scope[VISIT]
    if right in visit.rights:
        return visit
    if visit.token is None:
        raise HttpProblem(
            ProblemCode.UNAUTHORIZED,
            f"this needs a token with the right '{right}', as `Authorization: Bearer TOKEN`: "
            "`bftkit gateway token add` makes one",
        )
    raise HttpProblem(ProblemCode.FORBIDDEN, f"{visit.user} lacks the right '{right}'")


class Guard:
    """Admits requests."""

    def __init__(self, tokens: Tokens, settings: GatewaySettings) -> None:
        self.calls: Places = Places(settings.calls, "requests under way")
        self._without_rights = Places(settings.calls, "requests without a token under way")
        """A peer that reads no response holds its place until it is cut off."""
        self._tokens = tokens
        self._settings = settings
        self._hosts = {"localhost", *map(host_key, settings.hosts)}
        self._paid_until: OrderedDict[str, float] = OrderedDict()
        """For each user, when its rate will have covered all its requests; the least recent user first."""

    def admit(self, request: HTTPConnection) -> Visit:
        """Return the visit of a request, which the caller must end; or raise the problem."""
        headers = request.headers
        authority, origin = headers.get("host", ""), headers.get("origin")
        host = _host_in(authority)
        # A page of any site reaches this machine once its name resolves to it. An address cannot be rebound.
        if host_key(host) not in self._hosts and ip_of(host) is None:
            raise HttpProblem(
                ProblemCode.UNKNOWN_HOST, f"this gateway is not {host!r}: its operator names it with --host"
            )
        origins = f"http://{authority}", f"https://{authority}", *self._settings.origins
        if origin is not None and not is_among_origins(origin, origins):
            raise HttpProblem(
                ProblemCode.FORBIDDEN, f"pages of {origin} may not call: the operator allows it with --origin"
            )
        text = _token_in(request)
        token = None if text is None else self._tokens.find(text)
        peer = request.client.host if request.client else ""
        user = f"the address {peer}" if token is None else f"the token {token.name}"
        self._count(user)
        if text is not None and token is None:
            raise HttpProblem(ProblemCode.UNAUTHORIZED, "the token is unknown, or was withdrawn")
        rights = frozenset(token.rights if token else ())
        is_forwarded = "forwarded" in headers or "x-forwarded-for" in headers
        # For an image or a script, a browser sends no `Origin`; the page would still learn whether a query succeeds.
        is_embedded = origin is None and headers.get("sec-fetch-site") in ("cross-site", "same-site")
        if (
            is_loopback(peer)
            and is_loopback(host)
            and not (is_forwarded or is_embedded or self._settings.require_token)
        ):
            rights |= LOCAL_RIGHTS
        return Visit(user, token, rights, self.calls if rights else self._without_rights)

    def _count(self, user: str) -> None:
        """Count a request against the rate of its user, or raise the problem."""
        now, rate = time.monotonic(), self._settings.rate
        paid_until = max(self._paid_until.get(user, now), now)
        if (early := paid_until - now - 2) >= 0:
            raise HttpProblem(ProblemCode.TOO_MANY, f"{user} may send {rate:g} requests a second", retry_after=early)
        self._paid_until[user] = paid_until + 1 / rate
        self._paid_until.move_to_end(user)
        if len(self._paid_until) > RATES_KEPT:
            self._paid_until.popitem(last=False)


def _token_in(request: HTTPConnection) -> str | None:
    if (header := request.headers.get("authorization")) is not None:
        scheme, _, text = header.partition(" ")
        return text.strip() if scheme.lower() == "bearer" else ""
    is_stream = request.scope["type"] == "websocket" or "text/event-stream" in request.headers.get("accept", "")
    return request.query_params.get(TOKEN_PARAMETER) if is_stream else None


def _host_in(authority: str) -> str:
    try:
        return urlsplit(f"//{authority}").hostname or ""
    except ValueError:
        return ""


def is_among_origins(origin: str, allowed: Iterable[str]) -> bool:
    """Return whether an origin has the scheme, host and port of an allowed one."""
    parts = (each.partition("://") for each in (origin, *allowed))
    own, *others = ((scheme, address_key(authority)) for scheme, _, authority in parts)
    return own in others
