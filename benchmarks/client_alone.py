"""Measure how many commands per second a client process can submit if replies are immediate.

Usage: ``uv run python -m benchmarks.client_alone``. A real client connects over TLS to four fake replicas in another
process, which reply without executing anything. The result is in commands per second of client CPU time, which is the
rate that the client could reach on a dedicated core.
"""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import anyio
from anyio.abc import TaskStatus

from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.app.execution.requests import (
    CloseSession,
    OpenSession,
    Reply,
    SessionClosed,
    SessionOpened,
    SignedCommands,
    decode_request,
)
from bftkit.client.client import Client
from bftkit.client.retry_policy import SessionPolicy
from bftkit.core.ids import canonical
from bftkit.host.platform import die_with_parent
from bftkit.node.from_files import node_parts
from bftkit.node.frontend.client_listener import ClientConnection
from bftkit.protocol.wire.framing import Frame, FrameType, encode_frame

COMMAND = b"c" * 128
TASKS_ALONE = 6_400
"""Tasks that submit one command at a time."""
OUTSTANDING = 25_600
"""Commands in flight with `submit_many`."""
SECONDS = 5.0
READY = "ready"

Submit = Callable[[Client], Awaitable[int]]


class FakeReplicas:
    """Four fake replicas that all reply immediately when any of them receives a request."""

    def __init__(self) -> None:
        self._connections: list[ClientConnection] = []

    def take_frames(self, connection: ClientConnection, frames: list[Frame]) -> None:
        """Reply to requests; other frames are ignored."""
        for frame in frames:
            if frame.type is FrameType.REQUEST:
                request = decode_request(frame.payload)
                if isinstance(request, OpenSession):
                    session = int.from_bytes(request.nonce[:4], "big"), 0
                    reply: SessionOpened | SessionClosed | Reply = SessionOpened(request.nonce, session)
                elif isinstance(request, CloseSession):
                    reply = SessionClosed(request.nonce)
                elif isinstance(request, SignedCommands):
                    results = (b"ok",) * request.count
                    reply = Reply(request.session, request.first, request.count, request.first, results)
                else:
                    continue
                encoded = encode_frame(FrameType.REPLY, canonical(reply))
                for other in self._connections:
                    if other.public_key == connection.public_key:
                        other.send(encoded)

    def connect(self, connection: ClientConnection) -> None:
        """Add a client's connection."""
        self._connections.append(connection)

    def disconnect(self, connection: ClientConnection) -> None:
        """Remove a client's connection."""
        self._connections.remove(connection)


async def serve(net: Path, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
    """Listen on the client ports of all nodes of a testnet until cancelled."""
    replicas = FakeReplicas()
    async with anyio.create_task_group() as tasks:
        for directory in sorted(net.glob("n?")):
            await tasks.start(node_parts(str(directory / "bftkit.toml")).port.run, replicas)
        sys.stdout.write(f"{READY}\n")
        sys.stdout.flush()
        task_status.started()


async def together(count: int, client: Client) -> int:
    """Submit some commands together and wait for the replies."""
    return len(await client.submit_many([COMMAND] * count, timeout=60))


async def alone(client: Client) -> int:
    """Submit one command and wait for its reply."""
    await client.submit(COMMAND, timeout=60)
    return 1


async def rate(net: Path, signed_together: int, submit: Submit, tasks: int) -> float:
    """Return the commands per second of CPU time, after a second of warm-up."""
    policy = SessionPolicy(run_commands=signed_together)
    done = 0
    async with Client.open(net, policy=policy, sessions=4) as client, anyio.create_task_group() as group:

        async def submit_forever() -> None:
            nonlocal done
            while True:
                count = await submit(client)
                done += count  # `done += await ...` would lose what other tasks added meanwhile

        for _ in range(tasks):
            group.start_soon(submit_forever)
        await anyio.sleep(1)
        before, began = done, time.process_time()
        await anyio.sleep(SECONDS)
        commands_per_s = (done - before) / (time.process_time() - began)
        group.cancel_scope.cancel()
    return commands_per_s


async def measure(net: Path) -> None:
    """Measure and print the rate of each submission method."""
    for count in (100, 1_000):
        found = await rate(net, count, partial(together, count), OUTSTANDING // count)
        print(f"submit_many, {count:>5,} signed together: {found:>10,.0f} commands/s")
    print(f"submit from {TASKS_ALONE:,} tasks: {await rate(net, 100, alone, TASKS_ALONE):>20,.0f} commands/s")


def main() -> None:
    """Measure, with the fake replicas in a child process."""
    if len(sys.argv) == 3:
        die_with_parent(int(sys.argv[1]))
        anyio.run(serve, Path(sys.argv[2]), backend_options={"use_uvloop": True})
        return
    with tempfile.TemporaryDirectory() as directory:
        net = Path(directory) / "net"
        write_testnet(net, NewCluster(base_port=0))
        command = [sys.executable, "-m", "benchmarks.client_alone", str(os.getpid()), str(net)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as replicas:
            try:
                if replicas.stdout is None or replicas.stdout.readline().strip() != READY:
                    raise SystemExit("the replicas did not start")
                anyio.run(measure, net, backend_options={"use_uvloop": True})
            finally:
                replicas.kill()


if __name__ == "__main__":
    main()
