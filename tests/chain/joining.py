"""A real process joins a pruned chain by snapshot, despite a hot swap, a lying source and a kill.

    python -m tests.chain.joining MEGABYTES

The four validators run in this process. The liar is the newcomer's named source, and exports other bytes than the rest.
"""

import json
import os
import shutil
import sys
import tempfile
import time
from contextlib import AsyncExitStack
from dataclasses import replace
from hashlib import file_digest, sha256
from pathlib import Path
from typing import Any

import anyio
import psutil
from anyio.streams.buffered import BufferedByteReceiveStream

from bftkit import SigningKey
from bftkit.chain import Executed, Genesis, Validator, ValidatorConfig, read_config, write_genesis

KEYS = [SigningKey(bytes([number]) * 32) for number in range(5)]
SNAPSHOT_HEIGHT = 10


class Store:
    """The state is one large file, and a count of the blocks."""

    def __init__(self, file: Path, digest: bytes = b"", served: Path | None = None) -> None:
        self.file, self.digest, self.served, self.height = file, digest, served or file, 0

    def tip(self):
        return self.height

    def result(self, height):
        retained = SNAPSHOT_HEIGHT - 1 if height > SNAPSHOT_HEIGHT else 0
        return Executed(height, sha256(self.digest + b"%d" % height).digest(), retain_height=retained)

    def propose(self, context):
        return b"tick"

    def validate(self, block, pending):
        return True

    def execute(self, block):
        return self.result(block.height)

    def commit(self, block, certificate):
        self.height = block.height

    def export(self, highest):
        return (SNAPSHOT_HEIGHT, self.served.open("rb")) if highest >= SNAPSHOT_HEIGHT else None

    def restore(self, height, file):
        with self.file.open("w+b") as state:
            shutil.copyfileobj(file, state)
            state.seek(0)
            self.digest, self.height = file_digest(state, "sha256").digest(), height
        return self.result(height)


async def newcomer(directory: Path) -> None:
    """Print the status until killed."""
    async with Validator(read_config(directory / "node.toml"), KEYS[4], Store(directory / "state")) as validator:
        while True:
            status = validator.status()
            os.write(1, json.dumps([status.height, status.engine.name, status.snapshot_progress]).encode() + b"\n")
            await anyio.sleep(0.002)


async def watch(directory: Path, until) -> dict:
    """Run the newcomer until its status meets a condition, and kill it."""
    command = [sys.executable, "-m", "tests.chain.joining", "newcomer", str(directory)]
    async with await anyio.open_process(command, stderr=None) as process:
        assert process.stdout is not None
        lines, first, mib = BufferedByteReceiveStream(process.stdout), None, 0
        try:
            while not until(*(status := json.loads(await lines.receive_until(b"\n", 999)))):
                first, mib = first or status, max(mib, psutil.Process(process.pid).memory_info().rss >> 20)
        finally:
            process.kill()
    return {"first": first, "last": status, "mib": mib}


async def join(directory: Path, megabytes: int) -> dict:
    size, digest = megabytes * 10**6, sha256()
    with (directory / "true").open("wb") as true, (directory / "false").open("wb") as false:
        for _ in range(megabytes):
            digest.update(part := os.urandom(10**6))
            true.write(part)
        false.truncate(size - 1)
    genesis = Genesis("joining", {key.public_key: 1 for key in KEYS[:4]}, block_interval_ms=100)
    async with AsyncExitStack() as stack:
        validators: list[Validator] = []
        stores = [Store(directory / "true", digest.digest(), directory / "false") for _ in range(4)]
        for node, store in enumerate(stores):
            seeds = [str(each.address) for each in validators[:1]]
            access: dict[str, Any] = {"listen": "127.0.0.1:0", "allowed_peers": [KEYS[4].public_key]}
            config = ValidatorConfig(genesis, directory / str(node), seeds=seeds, **access)
            validators.append(await stack.enter_async_context(Validator(config, KEYS[node], store)))
        await validators[0].wait_for_height(SNAPSHOT_HEIGHT + 3)
        block, _ = await validators[0].block(SNAPSHOT_HEIGHT - 1)
        write_genesis(genesis, directory / "genesis.toml")
        (directory / "node.toml").write_text(
            f"seeds = {json.dumps([each.address for each in validators])}\n[state_sync]\ntrust_period_s = 86400\n"
            f'trusted_height = {block.height}\ntrusted_hash = "{block.hash.hex()}"\n'
            f'sources = ["{KEYS[0].public_key.hex()}"]'
        )
        for store in stores[1:]:
            store.export = lambda highest: None  # type: ignore[method-assign]

        def is_halfway(height, engine, progress) -> bool:
            """Let the newcomer hear the liar alone, until it has restored the false state."""
            if (directory / "state").exists() and vars(stores[1]).get("export"):
                for store in stores[1:]:
                    store.served = store.file
                    del store.export
                for validator in validators:
                    validator.config = replace(validator.config, engine="hotstuff")
            return height > 0 or (progress[1] == size and progress[0] > size // 3)

        began, killed = time.monotonic(), await watch(directory, is_halfway)
        resumed = await watch(directory, lambda height, engine, _: engine == "hotstuff" and height > SNAPSHOT_HEIGHT)
        assert validators[0].status().first_block > 1
    with (directory / "state").open("rb") as state:
        assert file_digest(state, "sha256").digest() == digest.digest()
    return {"killed": killed, "resumed": resumed, "s": round(time.monotonic() - began, 1)}


if __name__ == "__main__":
    if sys.argv[1] == "newcomer":
        anyio.run(newcomer, Path(sys.argv[2]))
    else:
        with tempfile.TemporaryDirectory() as name:
            os.write(1, json.dumps(anyio.run(join, Path(name), int(sys.argv[1]))).encode() + b"\n")
