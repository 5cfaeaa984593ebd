"""The tokens of a gateway's users. Each has rights, and a key of its own that signs its commands."""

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
"""Name of the file in the folder of a client."""

_log = logging.getLogger("bftkit")


class Right(StrEnum):
    """What a token allows."""

    READ = "read"
    """Queries, watches, the members' status and the description."""
    WRITE = "write"
    """Commands."""
    EVENTS = "events"
    """All events that the application emits."""
    BLOCKS = "blocks"
    """Blocks and proofs, which show the commands, results, events and rows of all clients."""
    CONTROL = "control"
    """The buttons of the live page, where its program owns the cluster."""


USUAL_RIGHTS = (Right.READ, Right.WRITE, Right.EVENTS)


class Token(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What a gateway knows of a token. That does not include its text."""

    name: str
    digest: bytes
    """SHA-256 of the text, which is random: a slow hash would add nothing."""
    rights: tuple[Right, ...]
    seed: Annotated[bytes, msgspec.Meta(min_length=SEED_BYTES, max_length=SEED_BYTES)]
    """Of its key. The token's user does not know it, and so cannot sign after the token is withdrawn."""

    def __repr__(self) -> str:
        return f"<Token {self.name}>"

    @property
    def public_key(self) -> bytes:
        """The key that `caller()` returns in its commands."""
        return SigningKey(self.seed).public_key


def _new_token(name: str, rights: Iterable[Right]) -> tuple[str, Token]:
    text = "bft_" + secrets.token_urlsafe(32)
    held = tuple(sorted(set(map(Right, rights))))
    return text, Token(name, sha256(text.encode()).digest(), held, SigningKey.generate().seed())


class _File(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    format: Literal["bftkit tokens 1"]
    tokens: list[Token]


class Tokens:
    """The tokens in a private file, which is read again when it changes; or in memory only."""

    def __init__(self, path: str | Path | None = None) -> None:
        """A file that does not exist has no tokens. Raises ConfigurationError if it is malformed, or not private."""
        self.path: Path | None = None if path is None else Path(path)
        self._by_digest: dict[bytes, Token] = {}
        self._lent: dict[bytes, Token] = {}
        self._stamp: object = None
        self._load()

    @classmethod
    def of_client(cls, folder: str | Path) -> Self:
        """Return those in the folder of a client, or of a testnet, where `bftkit gateway token add` puts them."""
        return cls(find_client_file(Path(folder)).parent / TOKENS_FILE)

    def __iter__(self) -> Iterator[Token]:
        return iter(self._by_digest.values())

    def __contains__(self, token: Token) -> bool:
        return token in (self._by_digest.get(token.digest), self._lent.get(token.digest))

    def find(self, text: str) -> Token | None:
        """Return the token that a user has shown, or None."""
        self.refresh()
        digest = sha256(text.encode(errors="replace")).digest()
        return self._by_digest.get(digest) or self._lent.get(digest)

    def refresh(self) -> None:
        """Read the file if it has changed. If it cannot be used, log that, and accept no token until it can."""
        stamp = self._stamp
        try:
            self._load()
        except ConfigurationError as error:
            if self._by_digest or stamp != self._stamp:
                _log.error("the gateway accepts no token: %s", error)
            self._by_digest = {}

    def add(self, name: str, rights: Iterable[Right] = USUAL_RIGHTS) -> str:
        """Make a token and return its text, which is stored nowhere; ConfigurationError for a bad or used name."""
        if not re.fullmatch(r"[\w.@-]{1,64}", name):
            raise ConfigurationError(f"{name!r} is no name for a token: use up to 64 letters, digits and . _ - @")
        text, new = _new_token(name, rights)
        with self._changing() as tokens:
            if any(token.name == name for token in self):
                raise ConfigurationError(f"there is a token named {name}: withdraw it first, or choose another name")
            tokens[new.digest] = new
        return text

    def lend(self, name: str, rights: Iterable[Right]) -> str:
        """Make a token that only this object knows, and return its text; it is neither listed nor written."""
        text, new = _new_token(name, rights)
        self._lent[new.digest] = new
        return text

    def withdraw(self, name: str) -> None:
        """Remove a token with its key; ConfigurationError if there is none of this name."""
        with self._changing() as tokens:
            names = {token.name: token.digest for token in self}
            if name not in names:
                raise ConfigurationError(f"there is no token named {name}; there are: {', '.join(names) or 'none'}")
            del tokens[names[name]]

    @contextmanager
    def _changing(self) -> Iterator[dict[bytes, Token]]:
        """Yield the tokens, and write them back. Without the lock, an addition could undo a withdrawal."""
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
            raise ConfigurationError(": ".join(problem))
        try:
            file = msgspec.json.decode(read_json_file(self.path, "bftkit tokens 1"), type=_File)
        except (ValueError, RecursionError) as error:
            raise ConfigurationError(f"{self.path} holds no tokens: {error}") from error
        self._by_digest = {token.digest: token for token in file.tokens}
