"""Compare the members' genesis files, because members with different settings refuse to connect."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import msgspec

from bftkit.host.config.chain_file import GENESIS_FILE
from bftkit.host.config.errors import Problem
from bftkit.host.config.genesis_schema import GenesisConfig, LimitsSection
from bftkit.host.config.render import consensus_settings
from bftkit.host.config.toml_file import ConfigFile
from bftkit.host.config.toml_positions import KeyPath
from bftkit.protocol.wire.shared_settings import differing_keys

KEPT_SETTINGS = (
    "Shared settings are fixed at a member's first start, so its genesis file can only be corrected before then. "
    "If it started with the wrong ones, replace it (`bftkit cluster replace`), or create a new cluster."
)
"""Advice shown when a member's genesis file differs from the other members' files."""


def differing_settings(files: Mapping[str, tuple[str, GenesisConfig]]) -> list[Problem]:
    """Return a problem for each setting in which a member differs from most other members.

    `files` maps the members' names to the path and the content of their genesis file.
    """
    settings = {name: dict(consensus_settings(genesis)) for name, (_, genesis) in files.items()}
    problems: list[Problem] = []
    for key in differing_keys(*settings.values()):
        for name, message in unusual_values(
            key, {name: values.get(key, "nothing") for name, values in settings.items()}
        ):
            file = ConfigFile(Path(files[name][0]), problems)
            file.note(_place(key, files[name][1]), message, "members with different settings refuse each other")
    return problems


def ignored_limits(cluster: Path, member_files: Iterable[Path]) -> list[Problem]:
    """Return a warning for each limit in a cluster directory's genesis file that no member's genesis file has."""
    if not (cluster / GENESIS_FILE).is_file():
        return []
    copies = [_limits_in(path) for path in member_files if path.is_file()]
    problems: list[Problem] = []
    for name, value in _limits_in(cluster / GENESIS_FILE).items():
        if copies and all(copy[name] != value for copy in copies):
            ConfigFile(cluster / GENESIS_FILE, problems).note(
                ("limits", name),
                f"{name} has no effect here: the members read their own copies, which have {copies[0][name]}",
                "edit every copy before the first start, or use `bftkit cluster raise-limits` afterwards",
                severity="warning",
            )
    return problems


def _limits_in(path: Path) -> dict[str, object]:
    """Return a genesis file's limits without validating them, with defaults for those that are missing."""
    table, defaults = ConfigFile(path, []).content.get("limits"), msgspec.structs.asdict(LimitsSection())
    return {name: table.get(name, usual) for name, usual in defaults.items()} if isinstance(table, dict) else defaults


def unusual_values(key: str, values: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield each member whose value differs from the most common one, with a message that shows both values."""
    for usual, _ in Counter(values.values()).most_common(1):
        others = ", ".join(name for name, value in values.items() if value == usual)
        for name, value in values.items():
            if value != usual:
                yield name, f"{key}: {name} has {value}, and {others} {usual}"


def _place(key: str, genesis: GenesisConfig) -> KeyPath:
    """Return a setting's key path in the genesis file, given its name in `consensus_settings`."""
    table, _, field = key.rpartition(".")
    for number, member in enumerate(genesis.members):
        if table == f"members.{member.name}":
            return ("members", number, field)
    return tuple(key.split("."))
