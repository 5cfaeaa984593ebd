"""`bftkit cluster upgrade`: activate a new application version on a running cluster."""

from typing import TYPE_CHECKING, Any

import rich_click as click

from bftkit.cli.options import Integer
from bftkit.cli.reconfiguration import EpochChange, reconfiguration_command

if TYPE_CHECKING:
    from bftkit.admin.operator import Operator
    from bftkit.client.reconfigure import ChangeConditions


class _Upgrade(EpochChange):
    async def make(self, operator: "Operator", conditions: "ChangeConditions", timeout: float) -> dict[str, Any]:
        from bftkit.client.status.node_status import require_migrated

        report = await super().make(operator, conditions, timeout)
        require_migrated(report["application_version"], await operator.status(), operator.genesis.config.quorum.weak)
        return report


@click.command("upgrade")
@click.argument("version", type=Integer(2))
@reconfiguration_command
def upgrade(version: int) -> EpochChange:
    """Activate VERSION of the application once every member supports it.

    First restart each node with a class that declares VERSION and its `previous` class. All members switch to the new
    class at the same height. Use --dry-run to try the migration, and to see which members lack the new schema.
    """
    from bftkit.client.reconfigure import with_application_version

    return _Upgrade(f"application version {version}", lambda config: with_application_version(config, version))
