"""Retire the directories of removed nodes, so that the nodes are not started again.

A retired directory keeps its data, but its `bftkit.toml` is renamed to `RETIRED_FILE`.
"""

from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

from bftkit.core.epoch import EpochConfig
from bftkit.errors import ConfigurationError
from bftkit.host.config.chain_file import read_chain
from bftkit.host.config.loader import NODE_FILE, RETIRED_FILE, load_node_config
from bftkit.node.from_files import own_keys
from bftkit.plugins import load_engines
from bftkit.protocol.reconfig.change import keys_of


def removed_dirs(directory: Path, epochs: Sequence[EpochConfig]) -> list[Path]:
    """Return the node directories whose member was removed during `epochs`, which must be ordered oldest first."""
    keys = [keys_of(epoch.members + epoch.learners) for epoch in epochs]
    left = {name for before, after in pairwise(keys) for name in before if name not in after}
    directories = sorted(path.parent for path in directory.glob(f"*/{NODE_FILE}"))
    return [location for location in directories if left and _has_left(location, keys)]


def _has_left(directory: Path, epochs: Sequence[dict[str, bytes]]) -> bool:
    """Return whether the member in `directory` has been removed from the group.

    Keys are compared as well as names, because a new member may reuse a name.
    """
    try:
        config = load_node_config(directory, load_engines())
        key = own_keys(config).first.public_key
        if config.node.chain and len(read_chain(Path(config.node.chain)).links) >= len(epochs):
            return False  # its own chain has epochs that are not known here
    except ConfigurationError:
        # The member may have been replaced because its keys are lost.
        return directory.name not in epochs[-1] and any(directory.name in keys for keys in epochs)
    name = config.node.name
    # After the last epoch that lists its first key, the member may have stayed with other keys.
    last = max((number for number, keys in enumerate(epochs) if keys.get(name) == key), default=len(epochs))
    return any(name not in keys for keys in epochs[last:])


def retire(directory: Path) -> None:
    """Prevent a node from starting again by renaming its configuration file.

    Raises:
        ConfigurationError: The node directory cannot be modified.
    """
    try:
        (directory / NODE_FILE).rename(directory / RETIRED_FILE)
    except OSError as error:
        raise ConfigurationError(f"cannot retire the removed node's directory {directory}: {error.strerror}") from error


def retired_dirs(directory: Path) -> list[Path]:
    """Return the retired node directories in a cluster directory."""
    found = sorted(path.parent for path in directory.glob(f"*/{RETIRED_FILE}"))
    return [location for location in found if not (location / NODE_FILE).is_file()]
