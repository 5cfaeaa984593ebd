"""Admission control for every request: `Host`, `Origin`, token, rate limit and concurrency limit."""

import time
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import lru_cache
from ipaddress import IPv6Address, IPv6Network
from urllib.parse import urlsplit

import anyio
from starlette.requests import HTTPConnection

from bftkit.host.config.hosts import address_key, host_key, ip_of, is_loopback
from bftkit.web.problems import HttpProblem, ProblemCode
from bftkit.web.settings import GatewaySettings
from bftkit.web.tokens import TOKEN_PATTERN, Right, Token, Tokens
from bftkit.web.turns import Turns

ADMISSION = "bftkit.admission"
"""Key of a request's `Admission` in its ASGI scope."""

TOKEN_PARAMETER = "access_token"
"""Name of the query parameter that carries a stream's token (RFC 6750 §2.3).

The parameter is needed because browsers cannot set headers on an EventSource or a WebSocket.
"""

LOCAL_RIGHTS = frozenset({Right.READ, Right.EVENTS, Right.BLOCKS})
"""Rights granted to loopback clients without a token."""

RATES_KEPT = 10_000
"""Maximum number of tokens and addresses that the rate limiter tracks."""

_TOO_MANY_ANONYMOUS = "too many requests without a token; retry later"


class ConcurrencyLimit:
    """A concurrency limit under which no user may hold more than half of the slots."""

    def __init__(self, most: int, what: str) -> None:
        self.taken: int = 0
        self.most: int = most
        self._what = what
        self._by_user: Counter[str] = Counter()
        self.waiting: dict[Admission, anyio.CancelScope] = {}
        """The requests that may lose their slot to a less busy user, oldest first."""

    def take(self, user: str) -> None:
        """Acquire a slot for `user`.

        Raises:
            HttpProblem: The per-user limit or the total limit is reached.
        """
        if 2 * self._by_user[user] >= self.most:
            raise HttpProblem(ProblemCode.TOO_MANY, f"{user} has too many {self._what}; retry later", retry_after=1)
        if self.taken >= self.most and self.waiting:
            busiest = max(self.waiting, key=lambda each: self._by_user[each.user])
            if self._by_user[busiest.user] > self._by_user[user]:
                self.waiting.pop(busiest).cancel()
                busiest.end()
        if self.taken >= self.most:
            raise HttpProblem(
                ProblemCode.UNAVAILABLE,
                f"too many {self._what}: the gateway's limit is {self.most}; retry later",
                retry_after=1,
            )
        self.taken += 1
        self._by_user[user] += 1

    def release(self, user: str) -> None:
        """Release one of a user's slots."""
        self.taken -= 1
        self._by_user[user] -= 1
        if not self._by_user[user]:
            del self._by_user[user]


class Admission:
    """An admitted request."""

    def __init__(self, user: str, token: Token | None, rights: frozenset[Right], limit: ConcurrencyLimit) -> None:
        limit.take(user)
        self.user: str = user
        """A human-readable label for the request's token or address."""
        self.token: Token | None = token
        self.rights: frozenset[Right] = rights
        self._limit, self._has_slot = limit, True

    @property
    def is_anonymous(self) -> bool:
        """Whether the request has neither a token nor the rights of a loopback client."""
        return self.token is None and self.rights <= {Right.RELAY}

    @contextmanager
    def evictable(self) -> Iterator[None]:
        """Let a less busy address take the slot of an anonymous request, while the request only waits.

        Raises:
            HttpProblem: The request lost its slot.
        """
        if not self.is_anonymous:
            yield
            return
        with anyio.CancelScope() as self._limit.waiting[self]:
            try:
                yield
            finally:
                self._limit.waiting.pop(self, None)
        if not self._has_slot:
            raise HttpProblem(ProblemCode.TOO_MANY, _TOO_MANY_ANONYMOUS, retry_after=1)

    def move_to(self, limit: ConcurrencyLimit) -> None:
        """Count the request against `limit` instead of its current concurrency limit.

        Raises:
            HttpProblem: The new limit is reached.
        """
        limit.take(self.user)
        self.end()
        self._limit, self._has_slot = limit, True

    def end(self) -> None:
        """Release the request's slot, if it still has one."""
        if self._has_slot:
            self._has_slot = False
            self._limit.release(self.user)


class AnonymousTurns:
    """Limits how many requests without a token reach the members at once, of which one address gets at most half.

    A member serves each connection in order, so a flood must wait at the gateway, where other users can overtake it.
    """

    def __init__(self, most: int, timeout_s: float) -> None:
        self._turns, self._timeout_s = Turns(most), timeout_s

    @asynccontextmanager
    async def turn(self, admission: Admission) -> AsyncIterator[None]:
        """Wait for a request's turn, unless the request has a token.

        Raises:
            HttpProblem: The turn did not come in time.
        """
        async with AsyncExitStack() as held:
            if admission.token is None:
                with admission.evictable(), anyio.move_on_after(self._timeout_s) as wait:
                    await held.enter_async_context(self._turns.turn(admission.user))
                if wait.cancelled_caught:
                    raise HttpProblem(ProblemCode.TOO_MANY, _TOO_MANY_ANONYMOUS, retry_after=1)
            yield


def require(request: HTTPConnection, right: Right) -> Admission:
    """Check that a request has `right`, and return its `Admission`.

    Every route that serves data must call this function.

    Raises:
        HttpProblem: The request lacks the right.
    """
    admission: Admission = request.scope[ADMISSION]
    if right in admission.rights:
        return admission
    if admission.token is None:
        raise HttpProblem(
            ProblemCode.UNAUTHORIZED,
            f"authentication required: send a token with the '{right}' right as `Authorization: Bearer TOKEN`; create "
            "one with `bftkit gateway token add`",
        )
    raise HttpProblem(ProblemCode.FORBIDDEN, f"permission denied: {admission.user} lacks the '{right}' permission")


class Guard:
    """Authenticates requests and enforces the gateway's rate and concurrency limits."""

    def __init__(self, tokens: Tokens, settings: GatewaySettings) -> None:
        self.calls: ConcurrencyLimit = ConcurrencyLimit(settings.calls, "requests in flight")
        self.without_rights: ConcurrencyLimit = ConcurrencyLimit(settings.calls, "unauthenticated requests in flight")
        """The concurrency limit for unauthenticated requests, which must not take the slots of tokens."""
        self._tokens = tokens
        self._settings = settings
        self._hosts = {"localhost", *map(host_key, settings.hosts)}
        self._paid_until: OrderedDict[str, float] = OrderedDict()
        """When each user's rate limit is fully replenished, least recently active user first."""

    def admit(self, request: HTTPConnection) -> Admission:
        """Authenticate and admit a request.

        The caller must call `end` on the result.

        Raises:
            HttpProblem: The host, origin or token is not accepted, or a limit is reached.
        """
        headers = request.headers
        authority, origin = headers.get("host", ""), headers.get("origin")
        host = _host_in(authority)
        # Prevent DNS rebinding: any site can point its name at this machine. IP addresses cannot be rebound.
        if host_key(host) not in self._hosts and ip_of(host) is None:
            raise HttpProblem(ProblemCode.UNKNOWN_HOST, f"unknown host {host!r}; the operator can allow it with --host")
        origins = f"http://{authority}", f"https://{authority}", *self._settings.origins
        if origin is not None and not is_among_origins(origin, origins):
            raise HttpProblem(
                ProblemCode.FORBIDDEN, f"origin {origin} is not allowed; the operator can allow it with --origin"
            )
        text = _token_in(request)
        token = None if text is None else self._tokens.find(text)
        peer = request.client.host if request.client else ""
        user = f"the address {subscriber_of(peer)}" if token is None else f"the token {token.name}"
        self._count(user)
        if text is not None and token is None:
            raise HttpProblem(ProblemCode.UNAUTHORIZED, "invalid token: unknown or withdrawn")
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
        limit = self.calls if rights else self.without_rights
        return Admission(user, token, rights | {Right.RELAY} if self._settings.open_relay else rights, limit)

    def user_in(self, unparsed: bytes) -> str | None:
        """Return the user of the first token in a connection's input, if it is valid and within its rate limit.

        The result only decides when the input is parsed, and grants no rights.
        """
        found = TOKEN_PATTERN.search(unparsed)
        if found is None or (token := self._tokens.find(found[0].decode())) is None:
            return None
        user = f"the token {token.name}"
        try:
            self._count(f"the input of {user}")  # a separate account, because `admit` charges the request
        except HttpProblem:
            return None
        return user

    def _count(self, user: str) -> None:
        """Charge a request to the user's rate limit.

        Raises:
            HttpProblem: The limit is exceeded.
        """
        now, rate = time.monotonic(), self._settings.rate
        paid_until = max(self._paid_until.get(user, now), now)
        if (early := paid_until - now - 2) >= 0:
            raise HttpProblem(
                ProblemCode.TOO_MANY,
                f"rate limit exceeded for {user}: at most {rate:g} requests per second",
                retry_after=early,
            )
        self._paid_until[user] = paid_until + 1 / rate
        self._paid_until.move_to_end(user)
        if len(self._paid_until) > RATES_KEPT:
            self._paid_until.popitem(last=False)


def subscriber_of(peer: str) -> str:
    """Return a peer's address or, for IPv6, its /64 network, in which one machine can use any address."""
    address = ip_of(peer)
    return str(IPv6Network((int(address), 64), strict=False)) if isinstance(address, IPv6Address) else peer


def _token_in(request: HTTPConnection) -> str | None:
    if (header := request.headers.get("authorization")) is not None:
        scheme, _, text = header.partition(" ")
        return text.strip() if scheme.lower() == "bearer" else ""
    is_stream = request.scope["type"] == "websocket" or "text/event-stream" in request.headers.get("accept", "")
    return request.query_params.get(TOKEN_PARAMETER) if is_stream else None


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
