"""Which web pages may use the RPC. It has no authentication, and a browser lets any page reach a private address."""

import logging
import math
import re
from collections.abc import Sequence
from http import HTTPStatus
from typing import NamedTuple

import anyio
from starlette.middleware.cors import CORSMiddleware
from starlette.types import ASGIApp, Scope

from bftkit.chain import HostGuard

REPORT_INTERVAL_S = 60
"""The shortest time between two log lines about refused requests."""

_logger = logging.getLogger("bftkit.abci")


class Refusal(NamedTuple):
    """Why a request is not answered."""

    status: HTTPStatus
    reason: str


def _text(value: bytes | None) -> str | None:
    return None if value is None else value.decode("latin-1")


class Pages:
    """Admits programs, and the pages of the listed origins.

    Args:
        hosts: The node's names.
        origins: The setting `cors_origins`. "*" opens the RPC to all pages, under any name.
    """

    def __init__(self, hosts: HostGuard, origins: Sequence[str]) -> None:
        self._hosts = hosts
        self._origins = origins
        self._pattern = "(?i)" + "|".join(re.escape(origin).replace(r"\*", ".*") for origin in origins)
        self._next_report = -math.inf
        self._last_host: str | None = None
        """The last name that was admitted. Most requests repeat it, and parsing an IP address is slow."""

    def with_cors(self, application: ASGIApp) -> ASGIApp:
        """Add the headers with which a browser lets a listed page read the replies."""
        if not self._origins:
            return application
        everyone = ["*"] if "*" in self._origins else []
        methods, headers = ("HEAD", "GET", "POST"), ("Origin", "X-Requested-With", "X-Server-Time")
        return CORSMiddleware(application, everyone, methods, headers, allow_origin_regex=self._pattern)

    def refusal(self, scope: Scope) -> Refusal | None:
        """Return why a request or a WebSocket may be a foreign page's, or None if the RPC may answer it."""
        refusal = None if "*" in self._origins else self._judge(dict(scope["headers"]), scope["path"])
        if refusal is not None and anyio.current_time() >= self._next_report:
            self._next_report = anyio.current_time() + REPORT_INTERVAL_S
            _logger.warning("the RPC has refused a request: %s", refusal.reason)
        return refusal

    def _judge(self, headers: dict[bytes, bytes], path: str) -> Refusal | None:
        host, origin = _text(headers.get(b"host")), _text(headers.get(b"origin"))
        if host != self._last_host and not self._hosts.admits(host):
            return Refusal(HTTPStatus.MISDIRECTED_REQUEST, self._hosts.refusal(host))
        self._last_host = host
        if origin is None:
            # An image or a link names no origin. Its page cannot read the reply, but could send a transaction.
            is_foreign = headers.get(b"sec-fetch-site") in (b"cross-site", b"same-site")
            if is_foreign and path.strip("/").startswith(("broadcast_tx", "check_tx")):
                return Refusal(HTTPStatus.FORBIDDEN, "a link or an image on another site cannot send a transaction")
            return None
        # CORS stops neither a WebSocket nor the effect of a POST. Some libraries name the node itself as the origin.
        if origin.partition("://")[2] == host or (self._origins and re.fullmatch(self._pattern, origin)):
            return None
        return Refusal(HTTPStatus.FORBIDDEN, f"the origin {origin!a:.100} is not in the node's cors_origins")
