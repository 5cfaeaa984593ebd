"""The backup format for sharded clusters, which is a directory with an index and one file per group.

Each group's backup is consistent by itself. The groups do not share a log, so the set as a whole is not a point-in-time
snapshot.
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
    """The index of a backup set, as stored in `LIST_FILE`."""

    groups: GroupDigests
    """The digests that identify the cluster's groups, copied from `Genesis.groups`."""
    saved: Annotated[dict[Number, SavedBackup], Meta(max_length=MAX_GROUPS)]
    format: Literal["bftkit backups 1"] = LIST_FORMAT


class BackupSet:
    """A directory with one backup file per group.

    Only one process at a time may add backups.
    """

    @reading_files()
    def __init__(self, directory: Path, first: Genesis | None = None) -> None:
        """Open a backup directory, or create it if `first` is given.

        Args:
            directory: The backup directory.
            first: The first genesis of any group of the cluster.

        Raises:
            ConfigurationError: The directory contains unrelated files, or backups of another cluster.
        """
        self.directory = directory
        path = directory / LIST_FILE
        if path.is_file():
            try:
                self._list = msgspec.json.decode(read_json_file(path, LIST_FORMAT), type=_SavedGroups)
            except DECODE_ERRORS as error:
                raise ConfigurationError(f"{path} is not a valid backup index: {error}") from error
        elif first is None or directory.is_file() or any(directory.glob("*")):
            raise ConfigurationError(
                f"{directory} is not a backup of a sharded cluster: expected a directory with {LIST_FILE}"
            )
        else:
            self._list = _SavedGroups(first.groups or (), {})
            directory.mkdir(mode=0o700, exist_ok=True)
            write_json(path, self._list)
            sync_directory(str(directory.absolute().parent))
        if first is not None and first.groups != self._list.groups:
            raise ConfigurationError(
                f"cannot save to {directory}: it holds backups of another cluster; choose another name"
            )

    @property
    def saved(self) -> dict[int, SavedBackup]:
        """The indexed backups whose files still exist, by group."""
        return {group: each for group, each in sorted(self._list.saved.items()) if self.file(group).is_file()}

    @property
    def missing(self) -> list[int]:
        """The groups that have no backup file."""
        return [group for group in range(len(self._list.groups)) if not self.file(group).is_file()]

    def file(self, group: int) -> Path:
        """Return the path of a group's backup file."""
        return self.directory / f"group-{group}.backup"

    def add(self, group: int, saved: SavedBackup) -> None:
        """Record a group's backup in the index.

        Raises:
            ConfigurationError: The index cannot be written.
        """
        self._list.saved[group] = saved
        write_json(self.directory / LIST_FILE, self._list)

    def verified(self, groups: int | None, *, allow_mixed: bool) -> Sequence[BackupFile]:
        """Verify and return the backups of all groups.

        Args:
            groups: The expected number of groups, or None to accept any number.
            allow_mixed: Accept files that do not match the index, such as copies from another backup set.

        Raises:
            ConfigurationError: The number of groups differs, or a file is missing, is damaged, belongs to another group
                or cluster, or does not match the index.
        """
        if groups not in (None, len(self._list.groups)):
            raise ConfigurationError(
                f"group count mismatch: {self.directory} has {len(self._list.groups)} groups, but the new cluster has "
                f"{groups}; create the cluster with --groups {len(self._list.groups)}, or use `bftkit snapshot "
                "export` and --initial-state"
            )
        if self.missing:
            raise ConfigurationError(
                f"{self.directory} is incomplete: it lacks {named_groups(self.missing)}; save each missing group with "
                f"`snapshot save --group`"
            )
        backups = [BackupFile(self.file(group)) for group in range(len(self._list.groups))]
        for group, backup in enumerate(backups):
            first, listed = backup.manifest.first, self._list.saved.get(group)
            if (first.groups, first.config.group) != (self._list.groups, group):
                raise ConfigurationError(
                    f"{backup.path} is a backup of another group or cluster: replace it with this cluster's backup of "
                    f"group {group}"
                )
            found = backup.manifest.saved_at, backup.manifest.checkpoint.height
            if not allow_mixed and (listed is None or (listed.at, listed.height) != found):
                raise ConfigurationError(
                    f"backup set mismatch: {backup.path} ({found[0]:%Y-%m-%d %H:%M}) was not saved as part of this "
                    "backup set; pass --allow-mixed if the application tolerates groups restored from different times"
                )
        return backups
