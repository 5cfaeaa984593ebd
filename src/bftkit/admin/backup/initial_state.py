"""Import an export into the directory of a new cluster."""

import shutil
from collections.abc import Mapping
from pathlib import Path

from msgspec.structs import asdict, replace

from bftkit.core.engine import EngineSpec
from bftkit.core.epoch import Genesis
from bftkit.errors import ConfigurationError
from bftkit.host.config.genesis_schema import GenesisConfig, LimitsSection, StartSection
from bftkit.host.config.groups import group_dir, group_genesis
from bftkit.host.config.loader import first_genesis
from bftkit.host.storage.plain_file import writing_private_file
from bftkit.node.backup.from_export import import_export, imported_file
from bftkit.node.backup.progress import ShowProgress
from bftkit.node.backup.start_state import START_FILE
from bftkit.node.load_application import load_application
from bftkit.plugins import load_engine

_IMPORT_DIR = "_import"
"""Subdirectory of the cluster directory that holds the start files until the members have directories."""


def import_initial_state(
    path: Path, genesis: GenesisConfig, spec: EngineSpec, directory: Path, show: ShowProgress
) -> GenesisConfig:
    """Build the start files from the export at `path`, and return the genesis with its start sections and limits.

    Call `move_start_files` next. If `import_export` raises, no files are left.
    """
    groups, scratch = [first_genesis(each, spec) for each in _groups(genesis)], directory / _IMPORT_DIR
    scratch.mkdir(mode=0o700)
    try:
        machine = load_application(genesis.cluster.application, scratch)
        groups = import_export(path, machine, groups, scratch, show)
    except BaseException:
        shutil.rmtree(scratch)
        raise
    genesis = replace(genesis, limits=LimitsSection(**asdict(groups[0].config.limits)))
    starts = [*map(_start_of, groups)]
    if not genesis.groups:
        return replace(genesis, start=starts[0])
    sections = (replace(group, start=start) for group, start in zip(genesis.groups, starts, strict=True))
    return replace(genesis, groups=tuple(sections))


def repeat_import(path: Path, genesis: GenesisConfig, directory: Path, show: ShowProgress) -> None:
    """Build the start files like `import_initial_state`, for a genesis that another party has assembled.

    Raises:
        ConfigurationError: The export is invalid, or does not produce the state that the genesis names.
    """
    groups = tuple(replace(group, start=StartSection()) for group in genesis.groups)
    empty = replace(genesis, start=StartSection(), groups=groups)
    if import_initial_state(path, empty, load_engine(genesis.cluster.engine), directory, show) != genesis:
        raise ConfigurationError(
            f"initial state mismatch: {path} does not produce the state in the genesis; use the same export and the "
            "same release of the application, and set every field that has a random default"
        )


def move_start_files(directory: Path, genesis: GenesisConfig, nodes: Mapping[str, Path]) -> None:
    """Copy the start files from `directory` to the node directories of the named members, and remove the originals.

    Raises:
        ConfigurationError: A copy cannot be written.
    """
    scratch = directory / _IMPORT_DIR
    for number, group in enumerate(_groups(genesis)):
        for member in (each for each in group.members if each.name in nodes):
            (target := group_dir(nodes[member.name], group)).mkdir(exist_ok=True)
            with imported_file(scratch, number).open("rb") as source, writing_private_file(target / START_FILE) as file:
                shutil.copyfileobj(source, file)
    shutil.rmtree(scratch)


def _groups(genesis: GenesisConfig) -> list[GenesisConfig]:
    return [group_genesis(genesis, group) for group in range(len(genesis.groups))] or [genesis]


def _start_of(genesis: Genesis) -> StartSection:
    return StartSection(
        height=genesis.start.height,
        position=genesis.start.position,
        state_root=genesis.start.state_root.hex(),
        sessions_root=genesis.start.sessions_root.hex(),
        application_version=genesis.config.application_version,
        origin=genesis.parent.hex(),
    )
