"""Apply an operation to the groups of a sharded cluster sequentially."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TypeVar

from msgspec.structs import replace

from bftkit.admin.operator import Operator
from bftkit.client.config import cluster_of
from bftkit.client.reconfigure import AlreadyDone, NextConfig
from bftkit.core.epoch import EpochConfig
from bftkit.errors import BftkitError, ConfigurationError, NotReady, Rejected
from bftkit.host.config.groups import group_genesis

T = TypeVar("T")


class GroupTurns:
    """Connects to the groups of a sharded cluster one at a time.

    Args:
        where: The cluster directory.
        address: See `Operator.open`.
        group: Operate only on this group.
        open_timeout: Seconds to wait for a connection to each group.
        progress: Called with a line of text for each step.

    Raises:
        ConfigurationError: The cluster is not sharded, or has no such group.
    """

    def __init__(
        self,
        where: Path | str,
        *,
        address: str = "",
        group: int | None = None,
        open_timeout: float = 10.0,
        progress: Callable[[str], None] = lambda line: None,
    ) -> None:
        self.where: Path = Path(where)
        self.address = address
        self.group = group
        self.progress = progress
        self._open_timeout = open_timeout
        genesis = cluster_of(self.where)
        if not genesis.groups:
            raise ConfigurationError(
                f"this operation requires a sharded cluster, but the cluster in {where} is not sharded"
            )
        group_genesis(genesis, group or 0)  # only for its exception
        self.groups: range = range(len(genesis.groups)) if group is None else range(group, group + 1)
        """The numbers of the selected groups."""

    @asynccontextmanager
    async def operator(self, group: int) -> AsyncIterator[Operator]:
        """Connect to one group and fetch its epochs.

        Error messages are prefixed with the group number.

        Args:
            group: The group number.

        Yields:
            An operator for the group.

        Raises:
            NotReady: The group is unreachable.
        """
        try:
            opening = Operator.open(self.where, address=self.address, timeout=self._open_timeout, group=group)
            async with opening as operator:
                await operator.refresh()
                yield operator
        except BftkitError as error:
            error.args = (f"group {group}: {error}",)
            raise

    async def each(
        self,
        work: Callable[[Operator], Awaitable[T]],
        next_config: NextConfig | None = None,
        *,
        member: str = "",
        timeout: float = 0.0,
        keep_going: bool = False,
    ) -> dict[int, T]:
        """Run an operation on each group in sequence.

        Args:
            work: Called with each group's operator.
            next_config: If given, skip groups whose configuration this function would not change.
            member: If given, skip groups that do not include this member.
            timeout: Seconds to wait for a pending change before evaluating `next_config`, or 0 to not wait.
            keep_going: Continue after a group fails, and raise Rejected at the end.

        Returns:
            The results of `work` by group.

        Raises:
            Rejected: A group rejects the operation, or no group has `member`.
            NotReady: A group is unreachable.
        """
        results, failures, is_known = {}, [], False
        for group in self.groups:
            try:
                async with self.operator(group) as operator:
                    if member and member not in operator.genesis.config.names():
                        continue
                    is_known = True
                    if timeout:
                        await operator.wait_until_idle(timeout)
                    if next_config is None or not _is_done(operator.genesis.config, next_config):
                        results[group] = await work(operator)
            except (NotReady, Rejected) as error:
                if not keep_going:
                    raise
                failures.append(str(error))
        if failures or not is_known:
            raise Rejected("; ".join(failures) or f"{member} is not a member of any group")
        return results


def _is_done(config: EpochConfig, next_config: NextConfig) -> bool:
    try:
        return replace(next_config(config), epoch=config.epoch).in_order() == config.in_order()
    except AlreadyDone:
        return True
