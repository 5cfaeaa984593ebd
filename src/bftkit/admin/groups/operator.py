"""An operator of all groups of a sharded cluster.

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

_AT_ONCE = ChangeConditions()


class ShardedOperator(GroupTurns):
    """Does what `Operator` does, with each group in turn, and moves groups between machines.

    Changes return the new epochs by group. They skip groups that are done, and raise at the first that fails, so
    repeating a call finishes it. A `timeout` is in seconds, for each epoch.
    """

    async def change(
        self, next_config: NextConfig, conditions: ChangeConditions, *, timeout: float = 30.0, member: str = ""
    ) -> dict[int, EpochRecord]:
        """Begin another epoch in each group, or in each that has a `member`; see `Operator.change`."""

        async def work(operator: Operator) -> EpochRecord:
            return await operator.with_pause(await operator.change(next_config, conditions, timeout=timeout))

        return await self.each(work, next_config, member=member, timeout=timeout)

    async def swap(self, request: SwapRequest, *, timeout: float = 30.0) -> dict[int, EpochRecord]:
        """Change the engine of each group."""
        return await self.change(next_engine(request), request, timeout=timeout)

    async def upgrade(self, version: int, *, timeout: float = 30.0) -> dict[int, EpochRecord]:
        """Let each group run a later version of the application."""
        return await self.change(partial(with_application_version, version=version), _AT_ONCE, timeout=timeout)

    async def raise_limits(self, limits: Mapping[str, int], *, timeout: float = 30.0) -> dict[int, EpochRecord]:
        """Raise limits of each group."""
        return await self.change(partial(with_limits, limits=limits), _AT_ONCE, timeout=timeout)

    async def history(self) -> dict[int, list[EpochRecord]]:
        """Return the verified epochs of each group."""

        async def work(operator: Operator) -> list[EpochRecord]:
            return operator.history()

        return await self.each(work)

    async def move(
        self,
        *,
        add: NewMachine | None = None,
        remove: str = "",
        replication: int = 0,
        conditions: ChangeConditions = _AT_ONCE,
        timeout: float = 30.0,
        dry_run: bool = False,
        drafts: bool = False,
    ) -> MoveReport:
        """Spread the groups and their leaders evenly, with one machine more or less; with both, one replaces the other.

        `replication` is another number of members for each group. `dry_run` changes nothing, and `drafts` returns only
        the next request, for other operators to sign. Raises Rejected if the groups cannot move so, and NotReady if a
        group or a machine does not answer.
        """
        mover = Mover(self, conditions, timeout)
        await mover.survey()
        report = await mover.plan(remove, add, replication, dry_run=dry_run)
        if not dry_run and report.to_start is None:
            await mover.carry_out(report, remove, drafts=drafts)
        return report
