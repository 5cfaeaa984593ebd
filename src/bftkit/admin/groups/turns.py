"""Make one change in the groups of a sharded cluster, one group after the other."""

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
    """The groups of the sharded cluster in a folder, or one `group` of it. It connects to one at a time.

    `address` and `open_timeout` are as in `Operator.open`. `progress` is called with a line of text for each step.
    Raises ConfigurationError if the cluster is not sharded, or has no such group.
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
            raise ConfigurationError(f"the cluster in {where} is not sharded")
        group_genesis(genesis, group or 0)  # only for its exception
        self.groups: range = range(len(genesis.groups)) if group is None else range(group, group + 1)
        """The groups that are meant."""

    @asynccontextmanager
    async def operator(self, group: int) -> AsyncIterator[Operator]:
        """Connect to one group, and fetch its epochs; errors name the group."""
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
        persists: bool = False,
    ) -> dict[int, T]:
        """Call `work` with each group in turn; return its results by group.

        Groups are skipped if `next_config` would not change them, or they lack the `member`. Before that is judged, a
        pending change gets `timeout` seconds to end. The first error ends the turns; with `persists`, the other groups
        have theirs before Rejected is raised.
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
                    known = len(operator.links)
                    if next_config is None or not _is_done(operator.genesis.config, next_config):
                        results[group] = await work(operator)
                    if any(link.fell_back for link in operator.links[known:]):
                        raise Rejected("the new engine decided nothing, and the group has returned to the last one")
            except (NotReady, Rejected) as error:
                if not persists:
                    raise
                failures.append(str(error))
        if failures or not is_known:
            raise Rejected("; ".join(failures) or f"{member} is no member of any group")
        return results


def _is_done(config: EpochConfig, next_config: NextConfig) -> bool:
    try:
        return (
            replace(next_config(config), epoch=config.epoch, fallback=config.fallback).in_order() == config.in_order()
        )
    except AlreadyDone:
        return True
