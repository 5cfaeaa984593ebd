"""A sharded cluster in a thread of this process, for the command line; and backups of it with exchanged files."""

import shutil
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from anyio.from_thread import start_blocking_portal

from bftkit import ConfigurationError, Node
from bftkit.admin.backup.backup_set import BackupSet
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.batteries.store import Store
from bftkit.cli.main import FINE, run
from bftkit.client.config import cluster_of
from bftkit.host.config.loader import LimitsSection


def write_groups(directory, groups=2, replicas=2):
    """Write a cluster in which each group has one member."""
    shape = {"replicas": replicas, "groups": groups, "replication": 1, "limits": LimitsSection(checkpoint_interval=8)}
    write_testnet(directory, NewCluster(engine="raft", base_port=0, **shape))
    return directory


@asynccontextmanager
async def _nodes(directory, groups):
    async with AsyncExitStack() as stack:
        for group in groups:
            (name,) = cluster_of(directory).groups[group].members
            await (await stack.enter_async_context(Node.open(directory / name, Store(), group=group))).ready()
        yield


@contextmanager
def in_thread(directory, *groups):
    """Run some groups."""
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(_nodes(directory, groups)):
        yield


def _look_at(source, *, allow_mixed):
    with TemporaryDirectory() as name:
        here = Path(name)
        with in_thread(write_groups(here / "net"), 0, 1):
            for backup in ("old", "new"):
                assert run(["snapshot", "save", f"{here}/{backup}", "--cluster", f"{here}/net", "--timeout=60"]) == FINE
        shutil.copyfile(here / source, here / "new/group-1.backup")
        try:
            BackupSet(here / "new").verified(2, allow_mixed=allow_mixed)
        except ConfigurationError:
            return None
    return f"{source} passes for the new backup of group 1"


def look_at_a_foreign_file():
    return _look_at("new/group-0.backup", allow_mixed=True)


def look_at_an_older_file():
    return _look_at("old/group-1.backup", allow_mixed=False)
