"""Compare the genesis files of a group's members: members with different settings refuse each other."""

from collections import Counter
from collections.abc import Mapping
from pathlib import Path

from bftkit.config.errors import Problem
from bftkit.config.genesis_schema import GenesisConfig
from bftkit.config.render import consensus_settings
from bftkit.config.toml_file import ConfigFile
from bftkit.config.toml_positions import KeyPath


def differing_settings(files: Mapping[str, tuple[str, GenesisConfig]]) -> list[Problem]:
    """Return a problem for each setting of a member that differs from what most members have.

    `files` maps the members' names to the path and the content of their genesis file.
    """
    settings = {name: dict(consensus_settings(genesis)) for name, (_, genesis) in files.items()}
    problems: list[Problem] = []
    for key in sorted({key for values in settings.values() for key in values}):
        held = {name: values.get(key, "nothing") for name, values in settings.items()}
        usual = Counter(held.values()).most_common(1)[0][0]
        others = ", ".join(name for name, value in held.items() if value == usual)
        for name, value in held.items():
            if value != usual:
                file = ConfigFile(Path(files[name][0]), problems)
                message = f"{key}: {name} has {value}, and {others} {usual}"
                file.note(_place(key, files[name][1]), message, "members with different settings refuse each other")
    return problems


def _place(key: str, genesis: GenesisConfig) -> KeyPath:
    """Return where a genesis file has a setting, given its name in `consensus_settings`."""
    table, _, field = key.rpartition(".")
    for number, member in enumerate(genesis.members):
        if table == f"members.{member.name}":
            return ("members", number, field)
    return tuple(key.split("."))
