"""Retire the folders of nodes that the group has removed, so that they are not started again.

A retired folder keeps its data. Its `bftkit.toml` has the name `RETIRED_FILE`.
"""

from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

import msgspec

from bftkit.core.epoch import EpochConfig
from bftkit.errors import ConfigurationError
from bftkit.host.config.chain_file import read_chain
from bftkit.host.config.loader import NODE_FILE, RETIRED_FILE, load_node_config
from bftkit.node.from_files import own_keys
from bftkit.plugins import load_engines
from bftkit.protocol.reconfig.change import keys_of


def removed_folders(directory: Path, epochs: Sequence[EpochConfig]) -> list[Path]:
    """Return the node folders in a directory whose member has left in one of these epochs, the first to the newest."""
    if epochs and epochs[0].first_turn is not msgspec.UNSET:
        return []  # a machine of a sharded cluster that leaves one group stays for the others
    keys = [keys_of(epoch.members + epoch.learners) for epoch in epochs]
    left = {name for before, after in pairwise(keys) for name in before if name not in after}
    folders = sorted(path.parent for path in directory.glob(f"*/{NODE_FILE}"))
    return [folder for folder in folders if left and _has_left(folder, keys)]


def _has_left(folder: Path, epochs: Sequence[dict[str, bytes]]) -> bool:
    """Judge a folder by its key, too: a later member may have the name of one that has left."""
    try:
        config = load_node_config(folder, load_engines())
        key = own_keys(config).first.public_key
        if config.node.chain and len(read_chain(Path(config.node.chain)).links) >= len(epochs):
            return False  # its own chain has epochs that are not known here
    except ConfigurationError:
        # The member may have been replaced because its keys are lost.
        return folder.name not in epochs[-1] and any(folder.name in keys for keys in epochs)
    name = config.node.name
    # After the last epoch that lists its first key, the member may have stayed with other keys.
    last = max((number for number, keys in enumerate(epochs) if keys.get(name) == key), default=len(epochs))
    return any(name not in keys for keys in epochs[last:])


def retire(folder: Path) -> None:
    """Keep the node of a folder from starting again; raises ConfigurationError if the folder cannot be changed."""
    try:
        (folder / NODE_FILE).rename(folder / RETIRED_FILE)
    except OSError as error:
        raise ConfigurationError(f"{folder} is of a removed node, and cannot be retired: {error.strerror}") from error


def retired_folders(directory: Path) -> list[Path]:
    """Return the retired folders in a directory."""
    found = sorted(path.parent for path in directory.glob(f"*/{RETIRED_FILE}"))
    return [folder for folder in found if not (folder / NODE_FILE).is_file()]
