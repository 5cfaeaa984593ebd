"""The second key of an authority, which takes over once every group has accepted it."""

from collections.abc import Sequence
from pathlib import Path

from bftkit.admin.each_group import groups_in
from bftkit.core.epoch import EpochConfig
from bftkit.host.network.credentials import AUTHORITY_KEY_FILE, read_signing_key
from bftkit.host.storage.plain_file import writing_private_file

NEXT_KEY_FILE = "next.key"
"""Name of the file in the authority's directory that holds a key which issues no certificates yet."""

PREVIOUS_KEY_FILE = "previous.key"
"""Name of the file that holds the replaced key, which can revoke its certificates until the groups drop it."""


def activate_next_key(cluster: Path, directory: Path, configs: Sequence[EpochConfig]) -> None:
    """Replace the key in an authority's directory with its next key, if every group of the cluster lists that key."""
    if not (path := directory / NEXT_KEY_FILE).is_file():
        return
    key = read_signing_key(path).public_key
    accepted = sum(any(key in each.keys for each in config.authorities) for config in configs)
    if accepted and accepted >= len(groups_in(cluster)):
        current = directory / AUTHORITY_KEY_FILE
        if current.is_file() and read_signing_key(current).public_key != key:
            with writing_private_file(directory / PREVIOUS_KEY_FILE) as file:
                file.write(current.read_bytes())
        with writing_private_file(current) as file:
            file.write(path.read_bytes())
        path.unlink()
