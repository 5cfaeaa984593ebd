"""Replace the key with which a node votes, when its chain gives the next key the power.

The files in the home are the only state, and each step is one atomic rename. So any step can be interrupted:

1. `prepare` writes next.key, and then next.toml, which is the next public.toml.
2. `change_over` keeps node.key as old.key, and renames next.key to node.key, and then next.toml to public.toml.

Each key has its own log of votes, and the next key signs no vote before step 2. So neither key can sign twice.
A copy of the home may be older than step 2. After a restore from a backup, the next key therefore abstains too.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

lazy import anyio

from bftkit.core.statement import PrivateKey
from bftkit.errors import ConfigurationError
from bftkit.ops.home import Home
from bftkit.ops.identity import NAME, Identity
from bftkit.ops.polling import poll_in_thread
from bftkit.plain_file import create_file, create_private_file, read_private_file
from bftkit.platform import rename_over, sync_directory
from bftkit.signatures import SigningKey
lazy from bftkit.chain import Validator, admit_next_key, read_private_key, write_private_key

NEXT_KEY_FILE, NEXT_PUBLIC_FILE, OLD_KEY_FILE = "next.key", "next.toml", "old.key"

POLL_S = 0.5
"""Interval at which a running node looks for a next key, in seconds."""


def next_identity(home: Home) -> Identity | None:
    """Return the node's next public.toml, or None if no rotation is prepared."""
    with suppress(ConfigurationError):
        return Identity.read(home.path / NEXT_PUBLIC_FILE)
    return None


def prepare(home: Home, key: PrivateKey | None = None) -> Identity:
    """Prepare the rotation to a key that has never voted, by default a new one, or return the prepared one.

    Raises:
        ConfigurationError: Another key is prepared, the key cannot sign, or a file is invalid. Or no key is given,
            although the present one is in an HSM or a signer.
    """
    file, prepared = home.path / NEXT_KEY_FILE, next_identity(home)
    chosen = prepared.public_key if prepared else read_private_key(file).public_key if file.exists() else None
    if key is not None and chosen not in (None, key.public_key):
        raise ConfigurationError(f"{file} already holds another key; finish that rotation first")
    if prepared is not None:
        return prepared
    key = read_private_key(file) if chosen else key or _new_key(home)
    if key.public_key == home.public_key():
        raise ConfigurationError("that is the node's present key; `bftkit signer init --from` moves a key")
    call_key = read_private_key(home.call_key_file) if home.call_key_file.exists() else None
    name, address, sentries = _name_and_addresses(home)
    identity = Identity.signed(name, address, key, call_key, sentries)  # so a key that fails gets no power
    if chosen is None:
        write_private_key(file, key)
    create_file(home.path / NEXT_PUBLIC_FILE, identity.text().encode(), 0o644)
    return identity


def _new_key(home: Home) -> PrivateKey:
    """Generate a key for a file, unless the node would silently lose the protection of an HSM or a signer."""
    if not isinstance(home.key(), SigningKey):
        raise ConfigurationError(
            "the node's key is in an HSM or a signer, but a new one would be in a plain file; create the next key with "
            "`bftkit keys new FILE --hsm URI` or `bftkit signer init`, and pass its file as --to"
        )
    return SigningKey.generate()


def _name_and_addresses(home: Home) -> tuple[str, str, Sequence[str]]:
    """Return what the next public file says. A node that has begun to hide must not publish its old address again."""
    sentries = home.strings("sentries")
    if home.public_file.exists():
        current = Identity.read(home.public_file)
        return current.name, "" if sentries else current.address, current.sentries or sentries
    config = home.config()  # a program with its own transport has no address
    address = "" if sentries else config.advertise or config.listen or "unknown.invalid:1"
    return home.name if NAME.fullmatch(home.name) else "node", address, sentries


def is_due(powers: Mapping[bytes, int], key: bytes, next_key: bytes) -> bool:
    """Return whether a node is of more use to its chain with its next key."""
    return next_key != key and powers.get(next_key, 0) >= max(1, powers.get(key, 0))


def published_call_key(home: Home) -> str | None:
    """Return the call key in public.toml, or None if that file cannot be read."""
    with suppress(ConfigurationError):
        return Identity.read(home.public_file).call_key
    return None


async def wait_until_due(validator: Validator, home: Home, call_key: str | None) -> None:
    """Wait until a node must be opened again: for its next key, or for another call key than before it was opened."""

    def read() -> tuple[Identity | None, str | None]:
        return next_identity(home), published_call_key(home)

    def is_another(current: str | None) -> bool:
        return None not in (current, call_key) and current != call_key

    while True:
        await anyio.sleep(POLL_S)
        identity, current = await poll_in_thread(read, lambda found: found[0] or is_another(found[1]), POLL_S)
        if identity is not None and is_due(validator.status().validators, validator.public_key, identity.public_key):
            return
        if is_another(current):
            return


def change_over(home: Home) -> bool:
    """Give a stopped node its next key if its stored blocks give that key the power, and return whether they do.

    Raises:
        ConfigurationError: next.key and next.toml do not match, or a file cannot be written.
        StorageError: The node is running.
    """
    if (identity := next_identity(home)) is None:
        return False
    if (file := home.path / NEXT_KEY_FILE).exists():
        if not admit_next_key(home.config(), home.public_key(), identity.public_key):
            return False
        if read_private_key(file).public_key != identity.public_key:
            raise ConfigurationError(f"{file} is not the key in {NEXT_PUBLIC_FILE}")
        (home.path / OLD_KEY_FILE).unlink(missing_ok=True)
        create_private_file(home.path / OLD_KEY_FILE, read_private_file(home.key_file))
        rename(file, home.key_file)
    elif home.key().public_key != identity.public_key:
        raise ConfigurationError(f"{file} is missing; restore it, or delete {NEXT_PUBLIC_FILE} to keep the present key")
    rename(home.path / NEXT_PUBLIC_FILE, home.public_file)
    return True


def rename(source: Path, target: Path) -> None:
    """Replace a file with another in its directory, atomically and durably."""
    rename_over(source, target)
    sync_directory(str(target.parent))
