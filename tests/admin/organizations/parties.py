"""Organizations with one member each, which found a cluster from their public files."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from bftkit.admin.organizations.founding import Founded, assemble_genesis, create_organization, join_cluster
from bftkit.admin.testnet import NewCluster

NAMES = ("acme", "bolt", "cora", "dune")


def publish(root: Path, names: Sequence[str] = NAMES) -> list[Path]:
    """Create the organizations, and return their public files."""
    return [create_organization(root / name, "trade", {f"{name}-1": f"{name}.example:27100"}) for name in names]


def assemble(root: Path, **settings: Any) -> Founded:
    return assemble_genesis(publish(root), root / "genesis.toml", NewCluster(**settings))


def found(root: Path, **settings: Any) -> Founded:
    founded = assemble(root, **settings)
    for name in NAMES:
        join_cluster(root / name, root / "genesis.toml", founded.fingerprint)
    return founded


def contents(directory: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}
