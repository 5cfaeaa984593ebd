"""Deployment files: systemd units, a Containerfile, a Helm chart and instructions.

Start with `page.md`.
"""

from importlib.resources import files
from pathlib import Path
from string import Template

from bftkit.host.config.groups import PORTS_PER_GROUP
from bftkit.host.config.loader import GenesisConfig, split_address
from bftkit.host.storage.plain_file import replace_file

UNIT_FILE = "bftkit@.service"
SIGNER_UNIT_FILE = "bftkit-signer@.service"
CONTAINER_DIR = "container"
"""The directory that serves as the container build context.

This directory must not contain keys, because a build uploads the entire context.
"""
PAGE_FILE = "README.md"

_GROUPS = """
The cluster has {} groups, and each has its own two ports. Open all of them on every machine: groups move when machines
are added or removed. One service runs all groups of its machine. `cluster status` first says how many are healthy.
"""


def write_unit(directory: Path, unit: str = UNIT_FILE) -> None:
    """Write the systemd unit into the directory of a node or a signer."""
    replace_file(directory / unit, _text(unit).encode())


def write_instructions(directory: Path, genesis: GenesisConfig) -> None:
    """Write the deployment instructions and the Containerfile into a new cluster directory."""
    rows = []
    for member in genesis.members:
        (host, port), (_, client_port) = split_address(member.peer_address), split_address(member.client_address)
        rows.append(f"| `{member.name}` | {host} | {_ports(port, genesis)} | {_ports(client_port, genesis)} |")
    values = {"cluster": genesis.cluster.id, "name": genesis.members[0].name, "rows": "\n".join(rows)}
    values["groups"] = _GROUPS.format(len(genesis.groups)) if genesis.groups else ""
    replace_file(directory / PAGE_FILE, Template(_text("page.md")).substitute(values).encode())
    (directory / CONTAINER_DIR).mkdir()
    replace_file(directory / CONTAINER_DIR / "Containerfile", _text("Containerfile").encode())


def _ports(first: int, genesis: GenesisConfig) -> str:
    ports = [str(first + PORTS_PER_GROUP * group) for group in range(len(genesis.groups) or 1)]
    return ", ".join(ports if len(ports) <= 4 else [*ports[:2], "…", ports[-1]])


def _text(name: str) -> str:
    return files(__name__).joinpath(name).read_text(encoding="utf-8")
