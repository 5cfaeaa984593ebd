"""A process that holds a lock is killed, in a cluster of processes."""

import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest

from bftkit.batteries.locks import Locks
from bftkit.blocking import Client, Lock
from tests.integration.process_cluster import ProcessCluster

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.network]

TTL_S = 4
HOLDER = f"""
import sys
from bftkit.blocking import Client, Lock

with Client.open(sys.argv[1], open_timeout_s=60) as client, Lock(client, "leader", ttl={TTL_S}) as lease:
    print(lease.token, flush=True)
    sys.stdin.read()
"""


@pytest.mark.parametrize(("engine", "replicas"), [("raft", 3), ("pbft", 4), ("hotstuff", 4)])
def test_the_lock_of_a_killed_holder_passes_on_after_its_lease(tmp_path, engine, replicas):
    store = "bftkit.batteries.store:Store"
    with (
        ProcessCluster(tmp_path, replicas=replicas, engine=engine, application=store) as cluster,
        Client.open(cluster.directory, open_timeout_s=60) as client,
        subprocess.Popen(
            [sys.executable, "-c", HOLDER, str(cluster.directory)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as holder,
    ):
        token = int(holder.stdout.readline())
        last = client.call(Locks.lease, "leader")
        holder.kill()
        with Lock(client, "leader", ttl=TTL_S) as lease:
            assert lease.until - timedelta(seconds=TTL_S) >= last.until  # both are in agreed time
            assert datetime.now(UTC) >= last.until
            assert lease.token > token == last.token
