"""A bank on tables on the loopback interface. As a program, it runs one of its members: ``python -m ... net/n0``."""

import sys
from pathlib import Path
from typing import Any

import msgspec

from bftkit import Client, Replicated
from bftkit.admin.testnet import NewCluster
from bftkit.host.config.loader import LimitsSection
from bftkit.node.backup.file import MIN_CHUNK_BYTES
from bftkit.node.components import NodeComponents
from bftkit.node.process import run_node
from tests.host.network.loopback_net import LoopbackNet
from tests.node.state.clusters import INTERVAL, PATIENCE_S, TUNING, Bank, until

APPLICATION = "tests.node.state.clusters:Bank"
ACCOUNTS = 100


def tuned(parts: NodeComponents) -> NodeComponents:
    """Take snapshots often, and keep the log in short segments."""
    parts.settings.tuning = msgspec.structs.replace(TUNING, max_log_bytes=1 << 20, snapshot_chunk_bytes=MIN_CHUNK_BYTES)
    return parts


class BankNet(LoopbackNet):
    """A cluster whose members all run one program, unless `machines` says otherwise."""

    def __init__(
        self, directory: Path, engine: str = "raft", replicas: int = 1, program: type[Replicated] = Bank, **more: Any
    ) -> None:
        settings = {"application": APPLICATION, "limits": LimitsSection(checkpoint_interval=INTERVAL), **more}
        super().__init__(
            directory, NewCluster(replicas=replicas, engine=engine, base_port=0, insecure=True, **settings)
        )
        self.machines = dict.fromkeys([*self.names, "n4"], program)
        self.adapt = tuned

    def client(self) -> Client:
        """Return a patient client."""
        return Client.open(self.directory, open_timeout_s=PATIENCE_S)

    async def until_equal(self) -> None:
        """Wait until all running members have the same state."""
        replicas = [node.runtime.replica for node in self.nodes.values()]
        while True:
            await until(lambda: len({each.commits.executed for each in replicas}) == 1)
            found = {await node.runtime.apply_loop.roots() for node in self.nodes.values()}
            if len({height for height, _, _ in found}) == 1:
                assert len(found) == 1
                return


async def deposit(client: Client, times: int = 1) -> int:
    """Make deposits to account 0; return the number of all deposits."""
    return [await client.within(PATIENCE_S).call(Bank.deposit, 0) for _ in range(times)][-1]


if __name__ == "__main__":
    sys.exit(run_node(sys.argv[1], adapt=tuned))
