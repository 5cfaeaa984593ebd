"""Programs that fork while they run a node or a client: children keep neither its lock nor its ports nor its peers."""

import asyncio
import multiprocessing
import os
import signal
import subprocess
import sys
from contextlib import suppress

import anyio
import anyio.to_thread
import pytest

from bftkit import Client
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.errors import NotReady
from tests.host.network.loopback_net import loopback_net
from tests.machines import get, put, result

pytestmark = [
    pytest.mark.processes,
    pytest.mark.network,
    pytest.mark.filterwarnings("ignore:This process:DeprecationWarning"),  # It says that forking threads is unsafe.
]
HANG_S = 60

PROGRAM = """
import multiprocessing, os, signal, sys, time
import anyio
from bftkit import Node
from bftkit.batteries.dictionary import Dict

async def main():
    async with Node.open("net/n0/bftkit.toml", Dict()) as node:
        await node.call(Dict.put, "k", "v")
        child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
        child.start()
        print(child.pid, flush=True)
        os.kill(os.getpid(), signal.SIGKILL)

anyio.run(main, backend_options={"use_uvloop": sys.argv[1] == "uvloop"})
"""


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_a_killed_node_starts_again_while_its_child_lives(tmp_path, loop):
    write_testnet(tmp_path / "net", NewCluster(replicas=1, engine="raft", base_port=0))
    children = []
    try:
        for attempt in range(2):
            # The child inherits the output, so a pipe would stay open.
            with (tmp_path / f"{attempt}.txt").open("w+") as output:
                command = [sys.executable, "-c", PROGRAM, loop]
                run = subprocess.run(command, cwd=tmp_path, stdout=output, stderr=output, timeout=HANG_S, check=False)
                output.seek(0)
                text = output.read()
            assert run.returncode == -signal.SIGKILL, text
            children.append(int(text))
            os.kill(children[-1], 0)  # The child lives.
    finally:
        for child in children:
            with suppress(ProcessLookupError):
                os.kill(child, signal.SIGKILL)


def report(client, directory, writer):
    """In a child: send what a call of the parent's client says, and the result of an own client."""

    async def use():
        with pytest.raises(NotReady) as caught:
            await client.submit(put(b"k", b"1"))
        async with Client.open(directory) as own:
            await own.submit(put(b"k", b"2"))
            return str(caught.value), result(await own.query(get(b"k"))).value

    writer.send(asyncio.run(use()))


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", [("asyncio", {"use_uvloop": use}) for use in (False, True)], ids=str)
@pytest.mark.parametrize("way", ["os.fork", "multiprocessing"])
async def test_a_child_cannot_use_the_client_of_its_parent_but_its_own(tmp_path, way):
    async with loopback_net(tmp_path, "raft", 1) as net, Client.open(net.directory) as client:
        reader, writer = multiprocessing.Pipe(duplex=False)
        if way == "multiprocessing":
            child = multiprocessing.get_context("fork").Process(target=report, args=(client, net.directory, writer))
            child.start()
        elif not os.fork():
            try:
                report(client, net.directory, writer)
            finally:
                os._exit(0)
        writer.close()
        with anyio.fail_after(HANG_S):
            refusal, value = await anyio.to_thread.run_sync(reader.recv, abandon_on_cancel=True)
        assert refusal == "this client belongs to the parent process; open a new instance in this process"
        assert value == b"2"
        # The child has not disturbed the connections of its parent.
        assert result(await client.query(get(b"k"))).value == b"2"
