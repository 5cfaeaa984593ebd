"""The settings of one group of a sharded cluster, derived from the files that describe all its groups.

Lower layers treat a group as an ordinary cluster, with its own members, ports, data directory and epoch chain.
"""

import re
from pathlib import Path

from msgspec.structs import asdict, replace

from bftkit.errors import ConfigurationError
from bftkit.host.config.genesis_schema import GenesisConfig, MemberSection

PORTS_PER_GROUP = 2
"""Number of ports per group: one for peers and one for clients."""


class GroupGenesis(GenesisConfig, frozen=True, kw_only=True):
    """The genesis of one group of a sharded cluster."""

    whole: GenesisConfig
    """The complete genesis file, including all groups."""

    def machines(self) -> tuple[MemberSection, ...]:
        """Return every machine in the genesis file, with its addresses for this group.

        Non-members are included because the group may move to any machine.
        """
        return tuple(_in_group(member, self.cluster.group) for member in self.whole.members)


def group_genesis(genesis: GenesisConfig, group: int | None) -> GenesisConfig:
    """Return the genesis settings for one group.

    `group` may be None if the cluster is not sharded.

    Raises:
        ConfigurationError: The group does not exist, or the cluster is sharded and `group` is None.
    """
    count = len(genesis.groups)
    if not count:
        if group not in (None, genesis.cluster.group):
            raise ConfigurationError(f"unknown group {group}: this cluster is not sharded")
        return genesis
    if group is None:
        raise ConfigurationError(
            f"no group selected: this cluster has {count} groups; select one with --group or `group=`"
        )
    if not 0 <= group < count:
        raise ConfigurationError(f"unknown group {group}: this cluster has groups 0 to {count - 1}")
    section = genesis.groups[group]
    own = {
        "cluster": replace(genesis.cluster, group=group),
        "members": tuple(_in_group(member, group) for member in genesis.members if member.name in section.members),
        "start": section.start,
        "groups": (),
    }
    return GroupGenesis(whole=genesis, **asdict(genesis) | own)


def _in_group(member: MemberSection, group: int) -> MemberSection:
    peers, clients = group_address(member.peer_address, group), group_address(member.client_address, group)
    return replace(member, peer_address=peers, client_address=clients)


def group_address(address: str, group: int) -> str:
    """Derive a machine's address for a group from its address for group 0.

    An empty address is returned unchanged.
    """
    host, _, port = address.rpartition(":")
    return f"{host}:{int(port) + PORTS_PER_GROUP * group}" if address else ""


def group_of_dir(directory: Path) -> int | None:
    """Return the group number in a directory name of the form "group-N", or None."""
    found = re.fullmatch("group-([0-9]+)", directory.name)
    return int(found[1]) if found else None


def group_dirs(directory: Path) -> dict[int, Path]:
    """Return the group subdirectories of a data or client directory, sorted by group number."""
    found = ((group_of_dir(path), path) for path in directory.glob("group-*/"))
    return dict(sorted((group, path) for group, path in found if group is not None))


def group_dir(directory: Path, genesis: GenesisConfig) -> Path:
    """Return a group's subdirectory of a data or client directory, or the directory itself if unsharded."""
    return directory / f"group-{genesis.cluster.group}" if isinstance(genesis, GroupGenesis) else directory
