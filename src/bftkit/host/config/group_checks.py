"""Validate a sharded cluster's group settings and port ranges."""

from collections.abc import Mapping, Sequence
from typing import Any

from bftkit.core.ids import MAX_GROUPS
from bftkit.host.config.errors import did_you_mean
from bftkit.host.config.groups import PORTS_PER_GROUP
from bftkit.host.config.hosts import host_key
from bftkit.host.config.node_schema import NodeSection
from bftkit.host.config.toml_file import ConfigFile, Values
from bftkit.host.config.toml_positions import KeyPath

_LAST_PORT = 65_535


def check_groups(file: ConfigFile, values: Values) -> None:
    """Report problems in the `[[groups]]` tables of a genesis file."""
    groups, members = values["groups"], values.get("members", [])
    if not 2 <= len(groups) <= MAX_GROUPS:
        file.note(("groups",), f"a sharded cluster must have from 2 to {MAX_GROUPS} groups", at_key=True)
    if values.get("cluster", {}).get("group"):
        file.note(("cluster", "group"), "cluster.group cannot be used with [[groups]]", "remove this key")
    if "start" in values:
        file.note(("start",), "[start] cannot be used with [[groups]]: each group has its own start", at_key=True)
    names = [member.get("name", "") for member in members]
    for number, group in enumerate(groups):
        for name in group.get("members", ()):
            if name not in names:
                file.note(("groups", number, "members"), f'there is no member "{name}"', did_you_mean(name, names))
    pairs: dict[KeyPath, Sequence[Any]] = {
        ("members", number, "peer_address"): (member.get("peer_address"), member.get("client_address"))
        for number, member in enumerate(members)
    }
    check_ports(file, pairs, len(groups))


def check_node(file: ConfigFile, node: NodeSection, groups: int) -> None:
    """Report `[node]` settings that are invalid for the cluster's number of groups.

    `groups` is 0 if the cluster is not sharded.
    """
    if not node.skipped_by_group().keys() <= set(range(groups) or [None]):
        form = f"GROUP:HEIGHT/INDEX, with a group from 0 to {groups - 1}" if groups else "HEIGHT/INDEX"
        file.note(("node", "skip"), f"in this cluster, a skip entry must be {form}")
    if groups and node.has_run:
        file.note(
            ("node", "has_run"), "has_run is not supported in sharded clusters: a group that moves here starts empty"
        )
    if groups and node.chain:
        file.note(
            ("node", "chain"), "each group has its own chain", "put it at group-N/chain.json in the data directory"
        )


def check_ports(file: ConfigFile, pairs: Mapping[KeyPath, Sequence[str | None]], groups: int) -> None:
    """Report machines whose port ranges overlap or exceed 65535.

    `pairs` holds each machine's peer address and client address.
    """
    taken: set[tuple[str, int]] = set()
    for place, (address, client_address) in pairs.items():
        if not address:
            continue
        host, _, port = address.rpartition(":")
        client_host, _, client_port = (client_address or f"{host}:{int(port) + 1}").rpartition(":")
        own = {
            (host_key(name), int(first) + PORTS_PER_GROUP * group)
            for name, first in ((host, port), (client_host, client_port))
            for group in range(groups)
        }
        needed = PORTS_PER_GROUP * groups
        if len(own - taken) < needed or max(number for _, number in own) > _LAST_PORT:
            hint = "group G adds 2 * G to both the peer port and the client port"
            file.note(place, f"{groups} groups need {needed} dedicated ports, starting at {address}", hint)
        taken |= own
