"""What all recordings share: keys that are known to be worthless, and archives that name no user or time."""

import tarfile
from itertools import count
from pathlib import Path
from unittest.mock import patch

from bftkit import SigningKey

RELEASES = sorted(Path(__file__).parent.glob("[0-9]*.*"), key=lambda path: [*map(int, path.name.split("."))])
"""The directory of each recorded release, oldest first."""


def insecure_keys():
    """Return a context in which new keys say what they are."""
    seeds = (f"insecure test key {number}".encode().ljust(32) for number in count())
    return patch.object(SigningKey, "generate", lambda: SigningKey(next(seeds)))


def pack(directory: Path, file: Path) -> None:
    with tarfile.open(file, "w:xz") as archive:
        for path in sorted(directory.iterdir()):
            archive.add(path, path.name, filter=_anonymous)


def unpack(file: Path, directory: Path) -> None:
    with tarfile.open(file) as archive:
        archive.extractall(directory, filter="data")


def _anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    return member.replace(mtime=0, uid=0, gid=0, uname="", gname="", deep=False)
