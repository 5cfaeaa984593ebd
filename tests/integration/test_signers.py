"""Real nodes with real signers: a signer that hangs or is killed, and a start without it."""

import signal
import subprocess

import anyio
import pytest

from bftkit import Client
from tests.integration.signer_cluster import BFTKIT, SignerCluster
from tests.machines import add
from tests.node.signing.parts import PATIENCE_S, short_dir, until

pytestmark = [pytest.mark.processes, pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture
def anyio_backend():
    return "asyncio"


def bftkit(*words: object) -> str:
    done = subprocess.run([*BFTKIT, *map(str, words)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()


async def until_signer_is(client: Client, state: str, name: str = "n0") -> None:
    with anyio.fail_after(PATIENCE_S):
        while (name, state) not in [(each.id, getattr(each, "signer", None)) for each in await client.admin.status()]:
            await anyio.sleep(0.2)


@pytest.mark.parametrize("engine", ["hotstuff", "pbft"])
async def test_a_needed_member_goes_on_after_each_absence_of_its_signer(engine):
    with short_dir() as directory:
        cluster = SignerCluster(directory, engine=engine)
        cluster.add_signer("n0")
        cluster.names.remove("s0")
        with cluster:
            await until(lambda: "waits_for_signer" in cluster.log("n0"))
            process = cluster._running["n0"]
            cluster.stop("n0")
            assert (process.returncode, "error" in cluster.log("n0").lower()) == (0, False), cluster.log("n0")
            cluster.start("n0")
            cluster.start("s0")
            await until(lambda: all("is ready" in cluster.log(name) for name in cluster.names))
            key = bftkit("keys", "new", cluster.directory / "s0")
            bftkit("keys", "rotate", "n0", "--public-key", key, "--cluster", cluster.directory, "--timeout", PATIENCE_S)
            cluster.kill("n0")
            cluster.start("n0")
            await until(lambda: cluster.log("n0").count("is ready") == 2)
            cluster.kill("n3")
            async with Client.open(cluster.directory, open_timeout_s=PATIENCE_S) as client:
                await client.submit(add(b"count", 1), timeout=PATIENCE_S)
                cluster._running["s0"].send_signal(signal.SIGSTOP)
                await until_signer_is(client, "silent")
                cluster.kill("s0")
                cluster.start("s0")
                await until_signer_is(client, "ready")
                await client.submit(add(b"count", 1), timeout=PATIENCE_S)


async def test_a_member_joins_with_a_signer():
    with short_dir() as directory, SignerCluster(directory, engine="raft", replicas=3) as cluster:
        await until(lambda: all("is ready" in cluster.log(name) for name in cluster.names))
        bftkit("cluster", "replace", "n2", "n3", "--cluster", cluster.directory, "--timeout", PATIENCE_S)
        cluster.add_signer("n3", "tls")
        cluster.start("n3")
        cluster.start("s3")
        await until(lambda: "is ready" in cluster.log("n3"))
        async with Client.open(cluster.directory, open_timeout_s=PATIENCE_S) as client:
            await until_signer_is(client, "ready", "n3")
