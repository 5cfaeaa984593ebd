"""Wait until a group is placed on this machine."""

import anyio

from bftkit.config.loader import NodeConfig


def is_placed(config: NodeConfig) -> bool:
    """Return whether this machine is in the group of `config`, as far as its files show."""
    return bool(config.node.chain) or any(member.name == config.node.name for member in config.genesis.members)


async def wait_until_placed(config: NodeConfig, *, has_left: bool) -> None:
    """Return once this machine can start a node in the group of `config`; `has_left` if its last one was removed."""
    if has_left or not is_placed(config):
        await anyio.sleep_forever()
