"""A program that tries an installation of the wheel; `nox -s package` runs it in an otherwise empty environment.

With the argument `library` no extra is installed, with `command` only `cli`.
"""

import json
import os
import subprocess
import sys
from contextlib import AsyncExitStack, chdir
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio

import bftkit
from bftkit import Client, Cluster, Node, blocking
from bftkit.admin.testnet import NewCluster, choose_ports, write_testnet
from bftkit.batteries.counter import Counter
from bftkit.extras import EXTRAS
from bftkit.testing import check_engine, simulate

ENGINES = ("hotstuff", "pbft", "raft")


def command(line: str, code: int = 0) -> str:
    """Run the installed command, check its exit code, and return its output."""
    done = subprocess.run(["bftkit", *line.split()], capture_output=True, text=True, timeout=120, check=False)
    output = done.stdout + done.stderr
    assert done.returncode == code and "Traceback" not in output, f"bftkit {line}: {done.returncode}\n{output}"
    return done.stdout if "--json" in line else output


async def replicate_in_memory(engine: str) -> None:
    async with Cluster.in_memory(4, Counter, engine=engine) as cluster:
        assert await cluster.call(Counter.add, 5) == 5
        assert await cluster.call(Counter.value) == 5


async def replicate_over_tls() -> None:
    def read() -> int:
        with blocking.Client.open("net") as client:
            return client.call(Counter.value)

    write_testnet(Path("net"), NewCluster(base_port=0))
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(Node.open(f"net/n{index}", Counter())) for index in range(4)]
        client = await stack.enter_async_context(Client.open("net"))
        assert await client.call(Counter.add, 5) == 5
        assert await nodes[0].call(Counter.add, 2) == 7
        assert await anyio.to_thread.run_sync(read) == 7
        assert (await nodes[0].status()).tls


def try_library() -> None:
    assert not [module for module in (*EXTRAS, "pytest", "hypothesis") if find_spec(module)]
    for package in (bftkit, bftkit.admin, bftkit.blocking, bftkit.testing):
        for name in package.__all__:
            getattr(package, name)
    for engine in ENGINES:
        anyio.run(replicate_in_memory, engine)
        outcome = simulate(Counter, engine=engine, seed=7)
        assert outcome.ok, outcome.violations
        check_engine(engine, properties=["adversary", "codec"], members=[5], seeds=[1])  # 4 would start a deep search
    anyio.run(replicate_over_tls)
    assert "pip install 'bftkit[cli]'" in command("--help", 2)


def try_command() -> None:
    assert command("--version") == f"bftkit {version('bftkit')}\n"
    # This process reserves the ports: the reservation of `testnet new` would end before the nodes listen.
    command(f"testnet new net --base-port {choose_ports(0, 8).start}")
    try:
        command("up net --detach")
        command("call put colour blue")
        command("engine swap hotstuff")
        assert json.loads(command("call get colour --json"))["result"] == "blue"
    finally:
        command("down net")
    assert "pip install 'bftkit[dask]'" in command("sim run --engine raft --seeds 0:1 --dask tcp://127.0.0.1:1", 2)


if __name__ == "__main__":
    assert Path(bftkit.__file__).is_relative_to(sys.prefix), bftkit.__file__
    os.environ["PATH"] = str(Path(sys.executable).parent)  # no program of another environment is found
    with TemporaryDirectory() as directory, chdir(directory):
        {"library": try_library, "command": try_command}[sys.argv[1]]()
