"""The backup of a sharded cluster: a folder with one backup for each group, and a list of those saved into it.

Each group's backup is consistent by itself. The groups share no log, so their backups are of no common instant.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from bftkit.admin.backup.writing import SavedBackup
from bftkit.admin.each_group import named_groups
from bftkit.core.bounds import Number
from bftkit.core.epoch import Genesis, GroupDigests
from bftkit.core.ids import DECODE_ERRORS, MAX_GROUPS
from bftkit.errors import ConfigurationError
from bftkit.host.config.file_format import read_json_file
from bftkit.host.platform import sync_directory
from bftkit.host.storage.plain_file import reading_files, write_json
from bftkit.node.backup.file import BackupFile

LIST_FILE = "groups.json"
LIST_FORMAT: Final = "bftkit backups 1"


class _SavedGroups(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of `LIST_FILE`."""

    groups: GroupDigests
    """`Genesis.groups` of the cluster."""
    saved: Annotated[dict[Number, SavedBackup], Meta(max_length=MAX_GROUPS)]
    format: Literal["bftkit backups 1"] = LIST_FORMAT


class BackupSet:
    """Such a folder. One process at a time may add to it."""

    @reading_files()
    def __init__(self, folder: Path, first: Genesis | None = None) -> None:
        """Open the folder. With `first`, the first genesis of any group of a cluster, it may be new or empty.

        Raises ConfigurationError if it holds something else, or backups of another cluster than that.
        """
        self.folder = folder
        path = folder / LIST_FILE
        if path.is_file():
            try:
                self._list = msgspec.json.decode(read_json_file(path, LIST_FORMAT), type=_SavedGroups)
            except DECODE_ERRORS as error:
                raise ConfigurationError(f"{path} is no list of backups: {error}") from error
        elif first is None or folder.is_file() or any(folder.glob("*")):
            raise ConfigurationError(f"{folder} is no backup of a sharded cluster, which is a folder with {LIST_FILE}")
        else:
            self._list = _SavedGroups(first.groups or (), {})
            folder.mkdir(mode=0o700, exist_ok=True)
            write_json(path, self._list)
            sync_directory(str(folder.absolute().parent))
        if first is not None and first.groups != self._list.groups:
            raise ConfigurationError(f"{folder} holds backups of another cluster: choose another name")

    @property
    def saved(self) -> dict[int, SavedBackup]:
        """The backups that were saved here and are still here, by group."""
        return {group: each for group, each in sorted(self._list.saved.items()) if self.file(group).is_file()}

    @property
    def missing(self) -> list[int]:
        """The groups without a file."""
        return [group for group in range(len(self._list.groups)) if not self.file(group).is_file()]

    def file(self, group: int) -> Path:
        """Return the place for the backup of a group."""
        return self.folder / f"group-{group}.backup"

    def add(self, group: int, saved: SavedBackup) -> None:
        """Note that the file of a group is written; raises ConfigurationError if that fails."""
        self._list.saved[group] = saved
        write_json(self.folder / LIST_FILE, self._list)

    def verified(self, groups: int | None, *, allow_mixed: bool) -> Sequence[BackupFile]:
        """Return the backups, for a cluster of so many groups; None accepts any number.

        Raises ConfigurationError if the number differs, or a file is missing, damaged, or of another group or cluster;
        and, without `allow_mixed`, if it is not the one that was saved into this folder.
        """
        if groups not in (None, len(self._list.groups)):
            raise ConfigurationError(
                f"{self.folder} is of a cluster with {len(self._list.groups)} groups, and the new one has {groups}: "
                f"keys belong to their groups, so write it with --groups {len(self._list.groups)}"
            )
        if self.missing:
            raise ConfigurationError(f"{self.folder} is incomplete: it lacks {named_groups(self.missing)}")
        backups = [BackupFile(self.file(group)) for group in range(len(self._list.groups))]
        for group, backup in enumerate(backups):
            first, listed = backup.manifest.first, self._list.saved.get(group)
            if (first.groups, first.config.group) != (self._list.groups, group):
                raise ConfigurationError(f"{backup.path} is a backup of another group or cluster")
            found = backup.manifest.saved_at, backup.manifest.checkpoint.height
            if not allow_mixed and (listed is None or (listed.at, listed.height) != found):
                raise ConfigurationError(
                    f"{backup.path}, of {found[0]:%Y-%m-%d %H:%M}, was not saved into this folder: pass --allow-mixed "
                    "if the application can go on with groups of different ages"
                )
        return backups
