"""Measure how many requests per second a member verifies, with and without worker processes.

``uv run python -m benchmarks.verify_workers``. In each round, 64 clients send 10 new signed requests for a session.
The result shows whether worker processes pay off on this machine. The replica orders nothing meanwhile.
"""

import statistics
import time

import anyio
import anyio.lowlevel

from bftkit.host.platform import cores
from bftkit.node.signature_workers import SignatureWorkers
from bftkit.protocol.wire.auth import SigningKey
from bftkit.replication.member.effects import Verified, Verify
from tests.replication.member.parts import Driven, only
from tests.replication.replica.parts import open_session

CLIENTS = 64
REQUESTS = 10
ROUNDS = 15


async def _measure(count: int) -> None:
    keys = [SigningKey.generate() for _ in range(CLIENTS)]
    driven = Driven(workers=count)
    member, answered = driven.member, anyio.Event()
    lines = [driven.connect(key) for key in keys]

    def done(result: Verified) -> None:
        member.pipeline.verified(result)
        answered.set()

    workers = SignatureWorkers(count, driven.settings, done)
    rates, shares = [], []
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(workers.run)
        for shard in range(count):
            workers.verify(Verify(shard, [], []))  # a process starts with its first job
        while len(workers.ready) < count:
            await anyio.sleep(0.01)
        for turn in range(ROUNDS):
            nonces = [(turn * REQUESTS + number).to_bytes(16) for number in range(REQUESTS)]
            for key, line in zip(keys, lines, strict=True):
                driven.send(line, *(open_session(key, nonce) for nonce in nonces))
            began, worked = time.perf_counter(), time.process_time()
            while member.requests.waiting:
                answered = anyio.Event()
                member.requests.take()
                member.context.inputs.clear()
                for job in only(Verify, member.turn(driven.now, only_results=True)):
                    workers.verify(job)
                if member.requests.waiting and not member.requests.is_ready:
                    await answered.wait()
                else:
                    await anyio.lowlevel.checkpoint()
            rates.append(CLIENTS * REQUESTS / (time.perf_counter() - began))
            shares.append(1e6 * (time.process_time() - worked) / (CLIENTS * REQUESTS))
        tasks.cancel_scope.cancel()
    rate, own_us = statistics.median(rates), statistics.median(shares)
    print(f"{count} workers: {rate:8,.0f} requests/s, {own_us:5.1f} us of CPU time in the node's process per request")


if __name__ == "__main__":
    for workers in range(max(2, cores()) + 1):
        anyio.run(_measure, workers)
