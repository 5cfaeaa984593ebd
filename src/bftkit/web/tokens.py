"""Gateway access tokens.

Each token has a set of rights and its own key for signing commands.
"""

import logging
import re
import secrets
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from enum import StrEnum
from hashlib import sha256
from pathlib import Path
from typing import Annotated, Literal, Self

import msgspec

from bftkit.client.config import find_client_file
from bftkit.errors import ConfigurationError
from bftkit.host.config.file_format import read_json_file
from bftkit.host.platform import private_file_problem
from bftkit.host.storage.plain_file import locked_directory, reading_files, writing_private_file
from bftkit.protocol.wire.auth import SEED_BYTES, SigningKey

TOKENS_FILE = "tokens.json"
"""Name of the token file in a client's directory."""

_log = logging.getLogger("bftkit")


class Right(StrEnum):
    """A permission that a token can grant."""

    READ = "read"
    """Run queries and watches, and read the cluster status, the metrics and the OpenAPI description."""
    WRITE = "write"
    """Submit commands."""
    RELAY = "relay"
    """Relay signed transactions, and look them up by hash."""
    EVENTS = "events"
    """Read all events that the application emits."""
    BLOCKS = "blocks"
    """Read blocks and proofs, which expose the commands, results, events and rows of all clients."""
    CONTROL = "control"
    """Use the live page's controls, if the gateway has a `ClusterOwner`."""


USUAL_RIGHTS = (Right.READ, Right.WRITE, Right.EVENTS)


class Token(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The stored record of a token, which excludes the bearer secret."""

    name: str
    digest: bytes
    """SHA-256 of the bearer secret.

    The secret is random, so a slow hash is unnecessary.
    """
    rights: tuple[Right, ...]
    seed: Annotated[bytes, msgspec.Meta(min_length=SEED_BYTES, max_length=SEED_BYTES)]
    """Seed of the token's signing key.

    The token's holder never sees the seed, and therefore cannot sign after the token is withdrawn.
    """

    def __repr__(self) -> str:
        return f"<Token {self.name}>"

    @property
    def public_key(self) -> bytes:
        """The public key that `caller()` returns in this token's commands."""
        return SigningKey(self.seed).public_key


def _new_token(name: str, rights: Iterable[Right]) -> tuple[str, Token]:
    text = "bft_" + secrets.token_urlsafe(32)
    held = tuple(sorted(set(map(Right, rights))))
    return text, Token(name, sha256(text.encode()).digest(), held, SigningKey.generate().seed())


class _File(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    format: Literal["bftkit tokens 1"]
    tokens: list[Token]


class Tokens:
    """A token store, either in memory or backed by a private file that is reloaded when it changes."""

    def __init__(self, path: str | Path | None = None) -> None:
        """Open a token store.

        Args:
            path: The token file, which need not exist yet; None keeps the tokens in memory.

        Raises:
            ConfigurationError: The file is malformed or accessible to other users.
        """
        self.path: Path | None = None if path is None else Path(path)
        self._by_digest: dict[bytes, Token] = {}
        self._lent: dict[bytes, Token] = {}
        self._stamp: object = None
        self._problem = ""
        self._load()

    @classmethod
    def of_client(cls, directory: str | Path) -> Self:
        """Open the token store that `bftkit gateway token add` writes to.

        Args:
            directory: The directory of a client or testnet.

        Returns:
            The client's token store.

        Raises:
            ConfigurationError: No client is found, or its token file is invalid.
        """
        return cls(find_client_file(Path(directory)).parent / TOKENS_FILE)

    def __iter__(self) -> Iterator[Token]:
        return iter(self._by_digest.values())

    def __contains__(self, token: Token) -> bool:
        return token in (self._by_digest.get(token.digest), self._lent.get(token.digest))

    def find(self, text: str) -> Token | None:
        """Look up a token.

        Args:
            text: The bearer secret that a user presented.

        Returns:
            The token, or None if it is unknown or withdrawn.
        """
        self.refresh()
        digest = sha256(text.encode(errors="replace")).digest()
        return self._by_digest.get(digest) or self._lent.get(digest)

    def refresh(self) -> None:
        """Reload the token file if it has changed.

        If the file is invalid, an error is logged and all stored tokens are rejected until the file is fixed.
        """
        try:
            self._load()
        except ConfigurationError as error:
            if str(error) != self._problem:
                _log.error("the gateway rejects all stored tokens: %s", error)
            self._by_digest, self._problem = {}, str(error)
            if isinstance(error.__cause__, OSError):  # the next read may succeed although the file is unchanged
                self._stamp = None
        else:
            self._problem = ""

    def add(self, name: str, rights: Iterable[Right] = USUAL_RIGHTS) -> str:
        """Create and store a token.

        Args:
            name: A unique name of up to 64 letters, digits and `._-@`.
            rights: The rights to grant.

        Returns:
            The bearer secret, which is not stored and cannot be retrieved later.

        Raises:
            ConfigurationError: The name is invalid or already in use.
        """
        if not re.fullmatch(r"[\w.@-]{1,64}", name):
            raise ConfigurationError(f"invalid token name {name!r}: use up to 64 letters, digits and . _ - @")
        text, new = _new_token(name, rights)
        with self._changing() as tokens:
            if any(token.name == name for token in self):
                raise ConfigurationError(f"token {name} already exists: withdraw it first, or choose another name")
            tokens[new.digest] = new
        return text

    def lend(self, name: str, rights: Iterable[Right]) -> str:
        """Create a temporary token that is neither listed nor written to the file.

        Args:
            name: The name used for limits, and in metrics and error messages.
            rights: The rights to grant.

        Returns:
            The bearer secret, which only this store accepts.
        """
        text, new = _new_token(name, rights)
        self._lent[new.digest] = new
        return text

    def withdraw(self, name: str) -> None:
        """Delete a token and its signing key.

        Args:
            name: The token's name.

        Raises:
            ConfigurationError: No token has this name.
        """
        with self._changing() as tokens:
            names = {token.name: token.digest for token in self}
            if name not in names:
                raise ConfigurationError(f"unknown token {name}; available: {', '.join(names) or 'none'}")
            del tokens[names[name]]

    @contextmanager
    def _changing(self) -> Iterator[dict[bytes, Token]]:
        """Yield the tokens for modification, then save them.

        The directory is locked throughout, because a concurrent addition could otherwise undo a withdrawal.
        """
        if self.path is None:
            yield self._by_digest
            return
        with locked_directory(self.path.parent):
            self._stamp = None
            self._load()
            yield (tokens := dict(self._by_digest))
            with writing_private_file(self.path) as file:
                file.write(msgspec.json.format(msgspec.json.encode(_File("bftkit tokens 1", [*tokens.values()]))))
            self._load()

    @reading_files()
    def _load(self) -> None:
        if self.path is None:
            return
        try:
            status = self.path.stat()
        except FileNotFoundError:
            self._by_digest, self._stamp = {}, None
            return
        stamp = status.st_ino, status.st_ctime_ns, status.st_size
        if stamp == self._stamp:
            return
        self._stamp = stamp
        if (problem := private_file_problem(self.path, status)) is not None:
            raise ConfigurationError("; run: ".join(problem))
        try:
            file = msgspec.json.decode(read_json_file(self.path, "bftkit tokens 1"), type=_File)
        except (ValueError, RecursionError) as error:
            raise ConfigurationError(f"{self.path} is not a valid token file: {error}") from error
        self._by_digest = {token.digest: token for token in file.tokens}
