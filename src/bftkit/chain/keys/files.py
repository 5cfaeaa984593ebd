"""Read and write key files, which hold an Ed25519 seed or a reference to a key in a PKCS#11 token."""

import os
import re
from pathlib import Path
from typing import Final

from bftkit.chain.keys.hsm import TokenKey
from bftkit.errors import ConfigurationError
from bftkit.plain_file import create_private_file, read_private_file
from bftkit.signatures import SigningKey

_TOKEN_LINES: Final = re.compile(r"(pkcs11:.*)(?:\npublic:([0-9a-f]{64}))?\n?")
_SEED_LINE: Final = re.compile(r"ed25519:([0-9a-f]{64})\n?")


def write_private_key(path: str | os.PathLike[str], key: SigningKey) -> None:
    """Write a key file that only its owner can read, and create its directory if that is missing.

    Args:
        path: The file to create. An existing file is never overwritten.
        key: The key to store.

    Raises:
        ConfigurationError: The file exists or cannot be written.
    """
    create_private_file(Path(path), f"ed25519:{key.seed().hex()}\n".encode())


def read_private_key(path: str | os.PathLike[str]) -> SigningKey | TokenKey:
    """Read a key file, which holds an Ed25519 seed or refers to a key in an HSM.

    A reference is one line with a PKCS#11 URI, such as
    ``pkcs11:token=LABEL;object=LABEL?module-path=LIBRARY&pin-source=FILE``. If a second line has ``public:`` and the
    public key in hexadecimal, the token is not accessed until the first signature.

    Args:
        path: A file that only its owner can read, as written by `write_private_key`.

    Returns:
        The key.

    Raises:
        ConfigurationError: The file is unreadable or malformed. The message never contains a secret.
    """
    text = read_private_file(Path(path)).decode("ascii", "replace")
    if match := _SEED_LINE.fullmatch(text):
        return SigningKey(bytes.fromhex(match[1]))
    if match := _TOKEN_LINES.fullmatch(text):
        try:
            return TokenKey(match[1], bytes.fromhex(match[2] or ""))
        except ConfigurationError as error:
            raise type(error)(f"{path}: {error}") from error
    raise ConfigurationError(f"{path} does not contain a signing key (expected ed25519: and 64 hex digits)")
