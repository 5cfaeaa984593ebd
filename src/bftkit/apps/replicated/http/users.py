"""Who has sent a request, what that user may do, and how much at once."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import anyio

from bftkit.apps.garbage import Garbage
from bftkit.apps.replicated.http.config import HttpConfig
from bftkit.apps.replicated.http.messages import Request
from bftkit.apps.replicated.http.problems import Problem, ProblemCode
from bftkit.apps.replicated.http.tokens import CALL, GOVERN, READ, RELAY, WRITE, Token, digest_of_token, read_tokens
from bftkit.apps.replicated.http.watched_files import WatchedFiles
from bftkit.apps.replicated.model.procedures import BUILT_IN, Procedure
from bftkit.apps.replicated.node.transaction import LanePool
from bftkit.chain import HostGuard, ValidatorConfig

TOKEN_SUBPROTOCOL = "bearer."
"""A browser cannot set the headers of a WebSocket, so it offers this prefix with its token as a subprotocol."""
MAX_UNSENT_BYTES = 64 << 20
"""The size of a user's unread responses and messages at which its further large ones are refused, or wait."""
SMALL_BYTES = 4 << 10
"""The size up to which a value is converted in the event loop, and is sent whatever its user has left unread."""


class User:
    """The holder of one token, or all callers without a token."""

    def __init__(self, token: Token | None, garbage: Garbage) -> None:
        self._garbage = garbage
        self.name: str = token.name if token else ""
        self.title: str = f"the token {token.name}" if token else "an anonymous caller"
        self.rights: tuple[str, ...] | None = token.rights if token else (READ, RELAY)
        """The current rights, or None once the token is revoked."""
        self.lanes: LanePool = LanePool()
        """The lanes of the commands that have no `Idempotency-Key`."""
        self.converting: anyio.Lock = anyio.Lock()
        self.reading: anyio.Lock = anyio.Lock()
        """Lets one request at a time hold a block in memory."""
        self.requests: int = 0
        """The number of the user's admitted requests and WebSockets."""
        self.body_bytes: int = 0
        """The size of their large bodies."""
        self._unsent_bytes = 0
        self._has_sent = anyio.Event()

    def require(self, *rights: str) -> None:
        """Raise a Problem unless the token is still valid and has one of the rights, if any are given."""
        if self.rights is None:
            raise Problem(ProblemCode.UNAUTHORIZED, "the token has been revoked")
        if rights and not any(each in self.rights for each in rights):
            code = ProblemCode.FORBIDDEN if self.name else ProblemCode.UNAUTHORIZED
            raise Problem(code, f"this needs a token with the right {' or '.join(rights)}")

    def require_method(self, procedure: Procedure) -> None:
        """Raise a Problem unless the user may call a command or query."""
        general = READ if procedure.is_query else GOVERN if procedure.name.startswith(BUILT_IN) else WRITE
        self.require(general, CALL + procedure.name)

    def _has_room(self, size: int) -> bool:
        return size <= SMALL_BYTES or self._unsent_bytes <= MAX_UNSENT_BYTES

    async def wait_for_room(self, size: int) -> None:
        """Wait until `holding` would accept this many bytes."""
        while not self._has_room(size):
            await self._has_sent.wait()

    def hold(self, size: int) -> None:
        """Count bytes that wait for the user, or raise a Problem if too many do."""
        self._garbage.add(size)  # also if they are refused, because the traceback keeps them
        if not self._has_room(size):
            raise Problem(ProblemCode.BUSY, f"{self.title} has too many unread responses at this node")
        self._unsent_bytes += size

    def release(self, size: int) -> None:
        """Undo `hold`."""
        was_full, self._unsent_bytes = self._unsent_bytes > MAX_UNSENT_BYTES, self._unsent_bytes - size
        if was_full and self._unsent_bytes <= MAX_UNSENT_BYTES:
            self._has_sent.set()
            self._has_sent = anyio.Event()

    @contextmanager
    def holding(self, size: int) -> Iterator[None]:
        """Count bytes during a `with` block, as `hold` does."""
        self.hold(size)
        try:
            yield
        finally:
            self.release(size)


class Users:
    """The users of one node."""

    def __init__(self, account: str, config: HttpConfig, node_config: ValidatorConfig) -> None:
        self._account, self._config = account, config
        sites = [urlsplit(origin).hostname or "" for origin in config.origins]  # their pages may read anyway
        self._guard = HostGuard.for_node(node_config, config.listen, sites)
        path = None if config.tokens is None else Path(config.tokens)
        self._file = None if path is None else WatchedFiles([path], partial(read_tokens, path))
        self.tokens: dict[str, Token] = {}
        """The file's tokens by digest. A change of the file makes a new object."""
        self._by_digest: dict[str, User] = {}
        self.garbage: Garbage = Garbage()
        self._anonymous = User(None, self.garbage)
        self._converting, self._rested_at = anyio.Lock(), 0.0
        self.refresh()

    def refresh(self) -> None:
        """Apply the changes of the token file, also to the users that have requests in flight."""
        if self._file is None or (tokens := self._file.get()) is self.tokens:
            return
        earlier, self._by_digest, self.tokens = self._by_digest, {}, tokens
        for digest, token in tokens.items():
            if token.account == self._account:
                is_known = digest in earlier and earlier[digest].name == token.name
                user = self._by_digest[digest] = earlier.pop(digest) if is_known else User(token, self.garbage)
                user.rights = token.rights
        for user in earlier.values():
            user.rights = None

    def identify(self, request: Request) -> User:
        """Return the user who has sent a request, or raise a Problem."""
        shown = [] if (header := request.header(b"authorization")) is None else [header]
        for offered in request.scope.get("subprotocols", ()):
            shown += [offered.replace(".", " ", 1)] if offered.startswith(TOKEN_SUBPROTOCOL) else []
        if not shown and self._config.public:
            self._refuse_foreign_pages(request)
            return self._anonymous
        if not shown and request.path == "/transactions":
            needed = f"this node is not public, so even a signed transaction needs a token with the right {RELAY}"
            raise Problem(ProblemCode.UNAUTHORIZED, needed)
        scheme, _, text = shown[0].partition(" ") if len(shown) == 1 else ("", "", "")
        if scheme.lower() != "bearer" or request.is_repeated(b"authorization"):
            raise Problem(ProblemCode.UNAUTHORIZED, "send one token, as `Authorization: Bearer TOKEN`")
        self.refresh()
        if (user := self._by_digest.get(digest_of_token(text.strip()))) is None:
            raise Problem(ProblemCode.UNAUTHORIZED, "the token is unknown, revoked, or of another account")
        return user

    def _refuse_foreign_pages(self, request: Request) -> None:
        """Raise a Problem if a page that is not in `origins` may have sent a request. The network may be private."""
        if "*" in self._config.origins:
            return
        # After DNS rebinding, the browser takes this port for the page's own site, and a GET has no `Origin`.
        host = request.header(b"host")
        if self._config.tls_certificate is None and not self._guard.admits(host):
            raise Problem(ProblemCode.MISDIRECTED, self._guard.refusal(host))
        # CORS does not stop a page's WebSockets.
        origin = request.header(b"origin")
        if origin is not None and origin not in self._config.origins:
            raise Problem(ProblemCode.FORBIDDEN, "the request's origin is not in the node's `origins`")

    async def convert[T](self, user: User, size: int, function: Callable[[], T]) -> T:
        """Run a function that converts about `size` bytes to or from JSON. A user without room gets a Problem."""
        if size <= SMALL_BYTES:
            return function()
        with user.holding(size):
            async with user.converting:
                return await self.in_thread(function)

    async def in_thread[T](self, function: Callable[[], T]) -> T:
        """Convert a large value, which would delay the node's votes. One thread does so in at most half of the time.

        The caller holds its user's lock `converting`, so that users alternate.
        """
        async with self._converting:
            await anyio.sleep(max(0.0, self._rested_at - time.monotonic()))
            began = time.monotonic()
            try:
                return await anyio.to_thread.run_sync(function)
            finally:
                self._rested_at = 2 * time.monotonic() - began
