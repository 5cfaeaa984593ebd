"""Run a single-group operation on all groups of a sharded cluster or machine."""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

import anyio

from bftkit.admin.node_dir import data_dir
from bftkit.client.config import cluster_of
from bftkit.errors import BftkitError, NotReady
from bftkit.host.config.groups import group_dirs
from bftkit.host.config.loader import NODE_FILE, NodeConfig, group_config
from bftkit.node.from_files import is_placed
from bftkit.node.safety.first_start import FirstStart

CONCURRENT_GROUPS = 64
"""Maximum number of groups to process concurrently.

A limit is needed because each group uses one connection per member, and often only 1,024 files may be open.
"""

T = TypeVar("T")


def groups_in(where: Path) -> range:
    """Return the group numbers for a cluster or client directory, or an empty range if the cluster is not sharded."""
    return range(len(cluster_of(where).groups))


def hosted_groups(machine: NodeConfig) -> dict[int, NodeConfig]:
    """Return the configuration for each group that `machine` hosts.

    The result is empty if the cluster is not sharded.
    """
    configs = {group: group_config(machine, group) for group in range(len(machine.genesis.groups))}
    return {group: config for group, config in configs.items() if is_placed(config)}


def stored_groups(directory: Path) -> dict[int, Path]:
    """Return the data directory of each group that has run, given a machine directory or its data directory."""
    found = group_dirs(data_dir(directory) if (directory / NODE_FILE).is_file() else directory)
    return {group: data for group, data in found.items() if not FirstStart(data).is_allowed()}


async def in_each_group(groups: Sequence[int], work: Callable[[int], Awaitable[T]]) -> dict[int, T | BftkitError]:
    """Run `work` for all groups concurrently, and return each group's result or error in the order of `groups`."""
    results: dict[int, T | BftkitError] = {}
    limit = anyio.Semaphore(CONCURRENT_GROUPS)

    async def run(group: int) -> None:
        async with limit:
            try:
                results[group] = await work(group)
            except BftkitError as error:
                results[group] = error

    async with anyio.create_task_group() as tasks:
        for group in groups:
            tasks.start_soon(run, group)
    return {group: results[group] for group in groups}


async def through_machine(
    address: str, groups: Sequence[int], work: Callable[[int, str], Awaitable[T]]
) -> dict[int, T | BftkitError]:
    """Run `work` for all groups concurrently, connecting through the machine at `address`.

    The machine may not host every group. If only some groups respond, the others are retried with an empty address,
    which makes `Client.open` use the configured addresses.
    """
    results = await in_each_group(groups, lambda group: work(group, address))
    elsewhere = [group for group, result in results.items() if isinstance(result, NotReady)]
    if address and len(elsewhere) < len(groups):
        results |= await in_each_group(elsewhere, lambda group: work(group, ""))
    return results


def all_results(results: Mapping[int, T | BftkitError]) -> dict[int, T]:
    """Unwrap the results of `in_each_group`.

    If any group failed, raise the first error with a note that names the group.
    """
    found = {}
    for group, result in results.items():
        if isinstance(result, BftkitError):
            result.add_note(f"in group {group}")
            raise result
        found[group] = result
    return found


def by_groups(texts: Iterable[tuple[int, str]]) -> list[str]:
    """Return each distinct message once, prefixed with the affected groups.

    Messages are merged because one failed machine often causes the same error in many groups.
    """
    groups: dict[str, list[int]] = {}
    for group, text in dict.fromkeys(texts):
        groups.setdefault(text, []).append(group)
    return [f"{named_groups(numbers)}: {text}" for text, numbers in groups.items()]


def named_groups(groups: Sequence[int]) -> str:
    """Format sorted group numbers, for example as "group 2" or "groups 0-3, 7"."""
    firsts = [group for group in groups if group - 1 not in groups]
    lasts = [group for group in groups if group + 1 not in groups]
    runs = (str(first) if first == last else f"{first}-{last}" for first, last in zip(firsts, lasts, strict=True))
    return f"{'group' if len(groups) == 1 else 'groups'} {', '.join(runs)}"
