"""`bftkit cluster`: create, inspect and reconfigure a cluster.

Start with `ClusterCommands.verbs`, which maps each subcommand to its module.
"""

from collections.abc import Mapping
from typing import ClassVar

import click

from bftkit.cli.main import LazyGroup


class ClusterCommands(LazyGroup):
    """Subcommands of `bftkit cluster`."""

    verbs: ClassVar[Mapping[str, str]] = {
        "new": "cluster.new:new",
        "kubernetes": "cluster.new:kubernetes",
        "status": "cluster.status:status",
        "explain": "cluster.status:explain",
        "add": "cluster.members:add",
        "prepare": "cluster.members:prepare",
        "remove": "cluster.members:remove",
        "replace": "cluster.members:replace",
        "leader-share": "cluster.members:leader_share",
        "operators": "cluster.members:operators",
        "upgrade": "cluster.upgrade:upgrade",
        "limits": "cluster.limits:show_limits",
        "raise-limits": "cluster.raise_limits:raise_limits",
    }


@click.group(cls=ClusterCommands)
def cluster() -> None:
    """Create or inspect a cluster, or change its members, limits or application version."""
