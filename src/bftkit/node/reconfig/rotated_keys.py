"""Further signing keys of a member, for epochs that list it with another key than its first one.

The files are beside the first key, numbered by age: ``consensus-1.key``, ``consensus-2.key``. A running node finds new
ones without a restart.
"""

import re
from pathlib import Path

from bftkit.errors import ConfigurationError
from bftkit.host.network.credentials import read_signing_key, write_signing_key
from bftkit.host.network.hsm import TokenKey
from bftkit.protocol.wire.auth import SigningKey

_NAME = re.compile(r"consensus-([1-9][0-9]{0,8})\.key")


def rotated_key_files(keys: Path) -> dict[int, Path]:
    """Return the files by number, ascending."""
    found = {int(name[1]): path for path in keys.glob("*.key") if (name := _NAME.fullmatch(path.name))}
    return dict(sorted(found.items()))


def read_rotated_keys(keys: Path) -> tuple[SigningKey, ...]:
    """Return the further keys in a folder, the oldest first; files that cannot be used are skipped."""
    found: list[SigningKey] = []
    for path in rotated_key_files(keys).values():
        try:
            found.append(read_signing_key(path))
        except ConfigurationError:
            continue  # half written, or readable by others: an epoch that needs the key reports that it is missing
    return tuple(found)


class KeyFiles:
    """The keys of a node that has no signer; `SignerLink` has the same methods."""

    def __init__(self, first: Path) -> None:
        """Read the first key; raises ConfigurationError."""
        self.first: SigningKey = read_signing_key(first)
        self._folder = first.parent

    def later(self) -> tuple[SigningKey, ...]:
        """Return the rotated keys, the newest last."""
        return read_rotated_keys(self._folder)

    def find(self, public_key: bytes) -> SigningKey | None:
        """Return the key with this public half, or None."""
        return next((key for key in (self.first, *self.later()) if key.public_key == public_key), None)


def write_rotated_key(keys: Path, key: SigningKey | TokenKey, out: Path | None = None) -> Path:
    """Write a further key for a key folder, there or in `out`; return its file."""
    path = (out or keys) / f"consensus-{max(rotated_key_files(keys), default=0) + 1}.key"
    write_signing_key(path, key)
    return path
