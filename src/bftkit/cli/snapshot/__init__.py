"""`bftkit snapshot`: back up and restore clusters.

Start with `save.py`.
"""

from collections.abc import Mapping
from typing import ClassVar

import rich_click as click

from bftkit.cli.main import LazyGroup


class SnapshotCommands(LazyGroup):
    """The subcommands of `bftkit snapshot`."""

    verbs: ClassVar[Mapping[str, str]] = {
        "save": "snapshot.save:save",
        "restore": "snapshot.restore:restore",
        "export": "snapshot.export:export",
        "compact": "snapshot.compact:compact",
    }


@click.group(cls=SnapshotCommands)
def snapshot() -> None:
    """Back up a cluster, restore a backup into a new cluster, or export a backup.

    To import an export, pass it to `cluster new` or `testnet new` as --initial-state.
    """
