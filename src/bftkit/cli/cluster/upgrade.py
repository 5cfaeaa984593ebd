"""`bftkit cluster upgrade`: let a running cluster use a later version of its application."""

import rich_click as click

from bftkit.cli.options import Integer
from bftkit.cli.reconfiguration import EpochChange, changes_the_cluster


@click.command("upgrade")
@click.argument("version", type=Integer(2))
@changes_the_cluster
def upgrade(version: int) -> EpochChange:
    """Let the cluster run VERSION of its application, as soon as every member can.

    Start each node again with the new program before. --dry-run says which members still run an older one.
    """
    from bftkit.client.reconfigure import with_application_version

    return EpochChange(f"application version {version}", lambda config: with_application_version(config, version))
