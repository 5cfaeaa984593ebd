"""`bftkit cluster upgrade`: activate a new application version on a running cluster."""

import rich_click as click

from bftkit.cli.options import Integer
from bftkit.cli.reconfiguration import EpochChange, reconfiguration_command


@click.command("upgrade")
@click.argument("version", type=Integer(2))
@reconfiguration_command
def upgrade(version: int) -> EpochChange:
    """Activate VERSION of the application once every member supports it.

    First restart each node with the new code. VERSION is usually the current version plus 1, and the new schema takes
    effect with it. Use --dry-run to see which members still run different code.
    """
    from bftkit.client.reconfigure import with_application_version

    return EpochChange(f"application version {version}", lambda config: with_application_version(config, version))
