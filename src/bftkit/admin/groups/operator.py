"""Reconfigure all groups of a sharded cluster.

::

    await ShardedOperator("net", group=0).swap(SwapRequest(engine="hotstuff"))  # try it on one group
    await ShardedOperator("net").swap(SwapRequest(engine="hotstuff"))  # then on the others
"""

from collections.abc import Mapping
from functools import partial

from bftkit.admin.groups.moves import Mover, MoveReport, NewMachine
from bftkit.admin.groups.turns import GroupTurns
from bftkit.admin.operator import Operator, next_engine
from bftkit.client.reconfigure import (
    ChangeConditions,
    EpochRecord,
    NextConfig,
    SwapRequest,
    with_application_version,
    with_limits,
)

_IMMEDIATELY = ChangeConditions()


class ShardedOperator(GroupTurns):
    """Applies `Operator` actions to each group in sequence, and moves groups between machines.

    A reconfiguration skips groups that already have the requested configuration, and stops at the first failure. Repeat
    the call to complete it.
    """

    async def change(
        self, next_config: NextConfig, conditions: ChangeConditions, *, timeout: float = 30.0, member: str = ""
    ) -> dict[int, EpochRecord]:
        """Reconfigure each group.

        See `Operator.change`.

        Args:
            next_config: Maps a group's current configuration to the next one.
            conditions: When the change may take effect.
            timeout: Seconds to wait for each group.
            member: If given, change only the groups that include this member.

        Returns:
            The new epoch of each changed group.

        Raises:
            Rejected: A group rejects or cancels the change.
            NotReady: A group is unreachable.
        """

        async def work(operator: Operator) -> EpochRecord:
            return await operator.with_pause(await operator.change(next_config, conditions, timeout=timeout))

        return await self.each(work, next_config, member=member, timeout=timeout)

    async def swap(self, request: SwapRequest, *, timeout: float = 30.0) -> dict[int, EpochRecord]:
        """Hot-swap the engine of each group.

        Args:
            request: The engine, its options and the conditions for the swap.
            timeout: Seconds to wait for each group.

        Returns:
            The new epoch of each changed group.

        Raises:
            Rejected: A group rejects or cancels the change.
            NotReady: A group is unreachable.
        """
        return await self.change(next_engine(request), request, timeout=timeout)

    async def upgrade(self, version: int, *, timeout: float = 30.0) -> dict[int, EpochRecord]:
        """Upgrade the application in each group.

        Args:
            version: The new application version.
            timeout: Seconds to wait for each group.

        Returns:
            The new epoch of each changed group.

        Raises:
            Rejected: A group rejects or cancels the change.
            NotReady: A group is unreachable.
        """
        return await self.change(partial(with_application_version, version=version), _IMMEDIATELY, timeout=timeout)

    async def raise_limits(self, limits: Mapping[str, int], *, timeout: float = 30.0) -> dict[int, EpochRecord]:
        """Increase limits in each group.

        Args:
            limits: The new values by limit name.
            timeout: Seconds to wait for each group.

        Returns:
            The new epoch of each changed group.

        Raises:
            Rejected: A group rejects or cancels the change.
            NotReady: A group is unreachable.
        """
        return await self.change(partial(with_limits, limits=limits), _IMMEDIATELY, timeout=timeout)

    async def history(self) -> dict[int, list[EpochRecord]]:
        """Fetch and verify the epoch history of each group.

        Returns:
            Each group's epochs, oldest first.

        Raises:
            NotReady: A group is unreachable.
        """

        async def work(operator: Operator) -> list[EpochRecord]:
            return operator.history()

        return await self.each(work)

    async def move(
        self,
        *,
        add: NewMachine | None = None,
        remove: str = "",
        replication: int = 0,
        conditions: ChangeConditions = _IMMEDIATELY,
        timeout: float = 30.0,
        dry_run: bool = False,
        drafts: bool = False,
    ) -> MoveReport:
        """Rebalance groups and leaders, optionally adding, removing or replacing a machine.

        Args:
            add: A machine to add.
            remove: The name of a machine to remove. If `add` is also given, the new machine replaces it.
            replication: The new number of members per group, or 0 to keep the current number.
            conditions: When each change may take effect.
            timeout: Seconds to wait for each reconfiguration.
            dry_run: Only plan the moves.
            drafts: Only prepare the next request, for other operators to sign.

        Returns:
            The moves and the resulting placement.

        Raises:
            Rejected: The requested placement is impossible.
            NotReady: A group or machine is unreachable.
        """
        mover = Mover(self, conditions, timeout)
        await mover.survey()
        report = await mover.plan(remove, add, replication, dry_run=dry_run)
        if not dry_run and report.to_start is None:
            await mover.carry_out(report, remove, drafts=drafts)
        return report
