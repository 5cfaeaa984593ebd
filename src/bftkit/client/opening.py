"""Sign the requests that open a session, with the client's current grant."""

from collections.abc import Callable
from typing import NamedTuple

from bftkit.app.execution.requests import sign_opening
from bftkit.core.authority import Grant
from bftkit.core.batch import MAX_TIME_MS
from bftkit.core.ids import canonical
from bftkit.core.statement import PrivateKey


class SessionHolder(NamedTuple):
    """The party whose budget a client's sessions use."""

    credentials: Callable[[], tuple[Grant, PrivateKey]]
    """Returns the current grant and its private key, which change when the certificate is renewed."""
    wall_ms: Callable[[], int]
    """Returns the Unix time in milliseconds."""


class OpeningRequest:
    """The `OpenSession` request of one session.

    Each signed version can open one session, at a time that a Byzantine member may choose. A version is therefore
    reused until it is stale or the grant changes.
    """

    def __init__(self, key: PrivateKey, domain: bytes, nonce: bytes, holder: SessionHolder | None) -> None:
        self._key, self._domain, self._nonce, self._holder = key, domain, nonce, holder
        self._grant: Grant | None = None
        self._data = b""
        self._earliest_ms = 0
        self.signed_ms: int = 0
        """The timestamp in the latest version."""

    def encoded(self) -> bytes:
        """Return the encoded request, and sign a new version first if necessary."""
        holder = self._holder
        credentials = None if holder is None else holder.credentials()
        grant = None if credentials is None else credentials[0]
        if not self._data or grant != self._grant:
            if holder is not None:
                self.signed_ms = min(max(holder.wall_ms(), self._earliest_ms, self.signed_ms + 1), MAX_TIME_MS)
            self._grant = grant
            self._data = canonical(sign_opening(self._domain, self._key, self._nonce, credentials, self.signed_ms))
        return self._data

    def discard(self, earliest_ms: int = 0) -> None:
        """Discard the latest version, and set a lower bound for the next timestamp."""
        self._data, self._earliest_ms = b"", earliest_ms
