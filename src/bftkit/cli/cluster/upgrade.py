"""`bftkit cluster upgrade`: let a running cluster use a later version of its application."""

import rich_click as click

from bftkit.cli.options import Integer
from bftkit.cli.reconfiguration import EpochChange, changes_the_cluster


@click.command("upgrade")
@click.argument("version", type=Integer(2))
@changes_the_cluster
def upgrade(version: int) -> EpochChange:
    """Let the cluster run VERSION of its application, as soon as every member can.

    Restart each node with the new program first. VERSION is usually the present one plus 1, and the schema of that
    program comes into force with it. --dry-run says which members still run another program.
    """
    from bftkit.client.reconfigure import with_application_version

    return EpochChange(f"application version {version}", lambda config: with_application_version(config, version))
