"""A sharded cluster on real sockets, in this process, whose groups start and stop one by one."""

from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count

from bftkit import Node, ShardRouter
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.batteries.store import Store
from bftkit.client.config import cluster_of


def key_in(group, groups=2, prefix="k"):
    """Return a text that belongs to a group."""
    return next(key for number in count() if ShardRouter(groups).group_of(key := f"{prefix}{number}") == group)


KEYS = key_in(0), key_in(1)


def write_two_groups(directory):
    """Write a cluster of two machines, each of which is the only member of a group."""
    write_testnet(directory, NewCluster(replicas=2, groups=2, replication=1, engine="raft", base_port=0))
    return directory


@asynccontextmanager
async def running(directory, *groups, application=Store):
    async with AsyncExitStack() as stack:
        for group in groups:
            (name,) = cluster_of(directory).groups[group].members
            node = await stack.enter_async_context(
                Node.open(directory / name / "bftkit.toml", application(), group=group)
            )
            await node.ready()
        yield
