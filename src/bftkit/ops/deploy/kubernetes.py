"""Describe homes to the Helm chart, with the addresses and paths that they have in their pods."""

import re
import shlex
from collections.abc import Mapping, Sequence
from typing import Any

lazy import tomlkit

from bftkit.errors import ConfigurationError
from bftkit.ops.addresses import Address, Ports
from bftkit.ops.deploy.pod import SLASH
from bftkit.ops.founding import FIRST_PORT
from bftkit.ops.home import Home
from bftkit.ops.identity import Identity
from bftkit.ops.kind import Kind

PORTS = Ports.starting_at(FIRST_PORT)
"""The ports of every pod. The chart has the same numbers."""

_LABEL = re.compile(r"[a-z0-9]([a-z0-9-]{0,38}[a-z0-9])?")


def chart_values(nodes: Sequence[tuple[Home, Kind]]) -> dict[str, Any]:
    """Return the values that describe some nodes of one chain, or raise ConfigurationError. No key is read.

    A node with a loopback address, as in a testnet, gets the address of its Service. Every other node keeps its own.
    """
    identities = [Identity.read(home.public_file) for home, _ in nodes]
    if len({home.config().genesis.hash for home, _ in nodes}) > 1:
        raise ConfigurationError("the homes have different geneses, but a release of the chart runs one chain")
    for each in identities:
        if not _LABEL.fullmatch(each.name):
            raise ConfigurationError(f"Kubernetes needs a name of up to 40 of a-z, 0-9 and '-', not {each.name!r:.80}")
        if sum(each.name == other.name or each.key == other.key for other in identities) > 1:
            raise ConfigurationError(f"another home has the name or the key of {each.name}")
    configs = {home.name: home.config() for home, _ in nodes}
    own = {name: each.advertise or each.listen or "localhost:0" for name, each in configs.items() if not each.sentries}
    moved = {
        name: f"bftkit-{name}:{PORTS.peers}" if Address.parse(address).is_loopback else address
        for name, address in own.items()
    }
    services = {name: f"bftkit-{name}:{Address.parse(address).port}" for name, address in moved.items()}
    inside = {_canonical(own[name]): service for name, service in services.items()}
    return {"nodes": {home.name: _node(home, kind, moved.get(home.name), services, inside) for home, kind in nodes}}


def _canonical(address: str) -> str:
    parsed = Address.parse(address)
    return str(parsed._replace(host="localhost") if parsed.is_loopback else parsed)


def _node(
    home: Home, kind: Kind, address: str | None, services: Mapping[str, str], inside: Mapping[str, str]
) -> dict[str, Any]:
    """Describe a node, given its address unless it is hidden, and the others' Services by name and by address."""
    config = home.config()
    is_validator = home.public_key() in config.genesis.validators
    # A seed is trusted with blocks, and all these nodes have one operator.
    seeds = [seed for seed in config.seeds if not Address.parse(seed).is_loopback and _canonical(seed) not in inside]
    seeds += [service for name, service in services.items() if name != home.name]
    network: dict[str, Any] = {"listen": f"0.0.0.0:{PORTS.peers}", "advertise": address}
    if address is None:
        network = {"sentries": [inside.get(_canonical(each), each) for each in config.sentries]}
        if local := [each for each in network["sentries"] if Address.parse(each).is_loopback]:
            raise ConfigurationError(f"{home.name} has the sentry {local[0]}, which no pod can reach; add its home")
    settings = {name: value for name, value in home.settings().items() if name not in ("data_dir", "genesis")}
    settings |= network | {
        "seeds": seeds,
        "monitor": f"0.0.0.0:{PORTS.monitor}",
        "application": kind.in_container(home, PORTS)[0],
    }
    settings.setdefault("workers", 0)  # "auto" would count the machine's cores, and not the pod's
    files = {
        "node.toml": tomlkit.dumps(settings),
        "genesis.toml": home.genesis_file.read_text(encoding="utf-8"),
        "public.toml": home.public_file.read_text(encoding="utf-8"),
    }
    port, has_sidecar = Address.parse(address).port if address else PORTS.peers, "abci" in kind.addresses(home)
    values = {"validator": is_validator, "port": port, "sidecar": has_sidecar, "files": files}
    return values | ({"ward": min(config.sentry_for).hex()[:32]} if config.sentry_for else {})


def secrets_script(nodes: Sequence[tuple[Home, Kind]]) -> str:
    """Return a shell script that creates each node's Secret from the files in its home."""
    lines = ["#!/bin/sh", "# Creates a Secret for each node, and replaces none. Arguments go to kubectl.", "failed=0"]
    for home, kind in nodes:
        further = {name: path for name, path in kind.in_container(home, PORTS)[1].items() if path.exists()}
        sources = {"node.key": home.key_file} | further
        options = [f"--from-file={name.replace('/', SLASH)}={path}" for name, path in sources.items()]
        lines.append(f'kubectl create secret generic bftkit-{home.name} {shlex.join(options)} "$@" || failed=1')
    return "\n".join([*lines, 'exit "$failed"', ""])
