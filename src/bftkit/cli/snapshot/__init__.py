"""`bftkit snapshot`: back up a cluster, and restore it."""

from collections.abc import Mapping
from typing import ClassVar

import rich_click as click

from bftkit.cli.main import LazyGroup


class SnapshotCommands(LazyGroup):
    """The commands of `bftkit snapshot`."""

    verbs: ClassVar[Mapping[str, str]] = {"save": "snapshot.save:save", "restore": "snapshot.restore:restore"}


@click.group(cls=SnapshotCommands)
def snapshot() -> None:
    """Back up a cluster, and restore a backup into a new one."""
