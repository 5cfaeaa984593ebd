"""Clusters on the loopback interface that are backed up and restored."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import anyio

from bftkit import Client
from bftkit.admin.backup.from_members import BackupOptions
from bftkit.admin.backup.restore import restore_backup
from bftkit.admin.testnet import NewCluster
from bftkit.host.config.loader import LimitsSection
from tests.host.network.loopback_net import LoopbackNet
from tests.machines import add, get, result

APPLICATION = "tests.machines:KeyValue"
PATIENT = BackupOptions(timeout_s=60)


def new_net(directory: Path, engine: str = "raft", replicas: int = 1, **more: Any) -> LoopbackNet:
    """Write a cluster with frequent checkpoints."""
    settings: dict[str, Any] = {"application": APPLICATION, "limits": LimitsSection(checkpoint_interval=8), **more}
    return LoopbackNet(directory, NewCluster(replicas=replicas, engine=engine, base_port=0, insecure=True, **settings))


def restored_net(file: Path, directory: Path, engine: str = "raft", replicas: int = 1, **more: Any) -> LoopbackNet:
    """Write a cluster that starts from a backup."""
    net = new_net(directory, engine, replicas, **more)
    restore_backup(file, directory, allow_uncertified=True)
    return net


@asynccontextmanager
async def running(net: LoopbackNet) -> AsyncIterator[LoopbackNet]:
    """Run all nodes until the context is left."""
    async with anyio.create_task_group() as net._tasks:
        for name in net.names:
            await net.start(name)
        yield net
        for name in list(net.nodes):
            await net.stop(name)


async def count(net: LoopbackNet, times: int = 1) -> int:
    """Add 1 to a number so many times; return the height of the last command."""
    async with Client.open(net.directory, open_timeout_s=60) as client:
        return [(await client.submit(add(b"n", 1), timeout=60)).height for _ in range(times)][-1]


async def counted(net: LoopbackNet) -> int:
    """Return that number."""
    async with Client.open(net.directory, open_timeout_s=60) as client:
        return int(result(await client.query(get(b"n"), timeout=60)).value or b"0")


def contents(directory: Path) -> dict[Path, bytes]:
    """Return all files below a directory."""
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}
