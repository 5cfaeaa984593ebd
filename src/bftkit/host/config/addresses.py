"""Resolve and validate a node's advertised and listen addresses, for peers and for clients."""

from collections.abc import Mapping
from typing import Any

import msgspec

from bftkit.core.membership import name_problem
from bftkit.host.config.genesis_schema import GenesisConfig
from bftkit.host.config.hosts import address_key
from bftkit.host.config.node_schema import NodeSection
from bftkit.host.config.schema import address_rule, is_wildcard, reachable_address_rule
from bftkit.host.config.toml_file import ConfigFile


class OwnAddresses(msgspec.Struct, frozen=True, kw_only=True):
    """A node's addresses, each as "host:port" or empty if not configured."""

    address: str
    """The address advertised to other members."""
    listen: str
    client_address: str
    """The address advertised to clients."""
    client_listen: str


def own_addresses(node: NodeSection, genesis: GenesisConfig) -> OwnAddresses:
    """Return a node's addresses from its configuration file, falling back to the genesis file."""
    hint, client_hint = address_hints(genesis).get(node.name, ("", ""))
    address = node.address or hint or ("" if is_wildcard(node.listen) else node.listen)
    # A node with an address of its own has moved, so the client address in the genesis file is out of date as well.
    has_moved = address_key(address) != address_key(hint)
    client_address = node.client_address or (next_port(address) if has_moved else client_hint)
    return OwnAddresses(
        address=address,
        listen=node.listen or address,
        client_address=client_address,
        client_listen=node.client_listen or next_port(node.listen) or client_address,
    )


def check_addresses(file: ConfigFile, node: NodeSection, peers: Mapping[str, Any], genesis: GenesisConfig) -> None:
    """Report invalid or missing addresses in a node's configuration file."""
    names = [member.name for member in genesis.members]
    for name, address in peers.items():
        if (problem := peer_problem(name, address)) is not None:
            file.note(("peers", name), problem)
    own = own_addresses(node, genesis)
    # An unknown name and a malformed address have already been reported.
    if not own.listen and node.name in names and not file.content["node"].get("address"):
        hint = 'add address = "HOST:PORT" to [node]'
        file.note(("node",), f"{node.name} has no address, here or in the genesis file", hint, at_key=True)
    elif own.listen and address_key(own.client_listen) in ("", address_key(own.listen)):
        hint = "set client_listen or client_address to another port"
        file.note(("node",), f"members connect at {own.listen}, so clients need a different port", hint, at_key=True)


def peer_problem(name: str, address: object) -> str | None:
    """Return an error message if a `[peers]` entry is invalid, otherwise None.

    The name may refer to a future member or to the node itself, so that all nodes can share the same table.
    """
    if not isinstance(address, str):
        return 'a [peers] entry must be name = "host:port"; quote names that contain a dot'
    return name_problem(name) or address_rule(address) or reachable_address_rule(address)


def address_hints(genesis: GenesisConfig) -> dict[str, tuple[str, str]]:
    """Return each member's peer address and client address from the genesis file.

    Either address may be empty.
    """
    return {
        member.name: (member.peer_address, member.client_address or next_port(member.peer_address))
        for member in genesis.members
    }


def next_port(address: str) -> str:
    """Return a "host:port" address with its port incremented by one.

    The result is empty if the address is empty or the port is 65535. Port 0 is left unchanged.
    """
    host, _, port = address.rpartition(":")
    if port == "0":
        return address  # the system chooses both ports
    return f"{host}:{int(port) + 1}" if port.isdecimal() and int(port) < 65_535 else ""
