"""Operators edit `engine` in the files of four validators, which are connected by TLS and are never without work."""

from contextlib import AsyncExitStack, asynccontextmanager
from hashlib import sha256
from io import BytesIO
from pathlib import Path

import anyio
import pytest

from bftkit import SigningKey, TransactionRejected
from bftkit.chain import Executed, Genesis, Mempool, Validator, read_config, write_genesis
from tests.chain.test_operation import until

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.network]

KEYS = [SigningKey(bytes([number]) * 32) for number in range(1, 5)]
SNAPSHOT_INTERVAL = 5


@pytest.fixture
def anyio_backend():
    return "asyncio"


class Words:
    """Appends the words of each block to a list. It accepts a repeated word, so that the test would see one."""

    def __init__(self) -> None:
        self.height, self.retain_height = 0, 0
        self.words: list[bytes] = []
        self.snapshots: dict[int, int] = {}
        """The number of words at each height that has a snapshot."""

    def admit(self, word):
        if word in self.words:
            raise TransactionRejected("it is final")

    def tip(self):
        return self.height

    def propose(self, context):
        return b" ".join(context.transactions) or None

    def validate(self, block, pending):
        return True

    def execute(self, block):
        app_hash = sha256(b" ".join(self.words + block.payload.split())).digest()
        return Executed(block.height, app_hash, retain_height=self.retain_height)

    def commit(self, block, certificate):
        self.height, self.words = block.height, self.words + block.payload.split()
        if block.height % SNAPSHOT_INTERVAL == 0:
            self.snapshots[block.height] = len(self.words)

    def export(self, highest):
        height = max((each for each in self.snapshots if each <= highest), default=0)
        return (height, BytesIO(b" ".join(self.words[: self.snapshots[height]]))) if height else None

    def restore(self, height, file):
        self.height, self.words = height, (data := file.read()).split()
        return Executed(height, sha256(data).digest())


class Chain:
    """The files and the running validators. Validator 0 is the seed."""

    def __init__(self, directory: Path, engine: str, depth: int) -> None:
        self.applications = [Words() for _ in KEYS]
        self.validators: dict[int, Validator] = {}
        self.mempools: dict[int, Mempool[bytes]] = {}
        self.submitted: list[bytes] = []
        self._files = [directory / str(node) / "node.toml" for node in range(len(KEYS))]
        genesis = Genesis("words", {key.public_key: 1 for key in KEYS}, engine=engine, depth=depth)
        for file in self._files:
            file.parent.mkdir()
            write_genesis(genesis, file.with_name("genesis.toml"))

    @asynccontextmanager
    async def run(self, node: int, engine: str, more: str = ""):
        seeds = f'seeds = ["{self.validators[0].address}"]' if node else ""
        self._files[node].write_text(f'engine = "{engine}"\nlisten = "127.0.0.1:0"\nworkers = 0\n{seeds}\n{more}')
        application = self.applications[node]
        self.mempools[node] = mempool = Mempool(bytes, application.admit, split=bytes.split)
        async with Validator(read_config(self._files[node]), KEYS[node], application, mempool=mempool) as validator:
            self.validators[node] = validator
            yield validator
            del self.validators[node]

    async def swap(self, engine: str) -> None:
        """Edit the files of the running validators, and wait until the new engine has ordered transactions."""
        for node in self.validators:
            _, rest = self._files[node].read_text().split("\n", 1)
            self._files[node].write_text(f'engine = "{engine}"\n{rest}')
        await until(lambda: all(each.status().engine.name == engine for each in self.validators.values()))
        await self.grow(3)

    async def grow(self, blocks: int) -> None:
        height = max(each.status().height for each in self.validators.values()) + blocks
        for validator in self.validators.values():
            await validator.wait_for_height(height)

    @asynccontextmanager
    async def under_load(self):
        """Let eight callers submit words to validators 0 and 1, and finally wait for each word."""
        is_running = True

        async def call(mempool):
            while is_running:
                self.submitted.append(word := b"w%d" % len(self.submitted))
                await (await mempool.submit(word)).finalized()

        async with anyio.create_task_group() as tasks:
            for caller in range(8):
                tasks.start_soon(call, self.mempools[caller % 2])
            yield
            is_running = False
        await self.grow(0)

    def expect_each_word_once(self) -> None:
        words = [self.applications[node].words for node in self.validators]
        assert sorted(words[0]) == sorted(self.submitted) and all(each == words[0] for each in words)


@pytest.fixture(autouse=True)
def files_are_watched_closely(monkeypatch):
    monkeypatch.setattr("bftkit.chain.monitoring.reporter.WATCH_INTERVAL_S", 0.02)
    monkeypatch.setattr("bftkit.chain.config.watcher.SETTLE_S", 0.02)


@pytest.mark.quick("4")
@pytest.mark.parametrize("depth", [1, 4])
async def test_no_transaction_is_lost_or_repeated_through_all_six_swaps(tmp_path, depth):
    chain = Chain(tmp_path, "pbft", depth)
    async with AsyncExitStack() as stack:
        for node in range(4):
            await stack.enter_async_context(chain.run(node, "pbft"))
        async with chain.under_load():
            for engine in ("raft", "hotstuff", "pbft", "hotstuff", "raft", "pbft"):
                await chain.swap(engine)
        chain.expect_each_word_once()


@pytest.mark.slow
@pytest.mark.parametrize(("old", "new"), [("pbft", "hotstuff"), ("hotstuff", "raft"), ("raft", "pbft")])
async def test_a_validator_that_has_missed_a_swap_and_its_blocks_joins_from_a_snapshot(tmp_path, old, new):
    chain = Chain(tmp_path, old, depth=2)
    async with chain.run(0, old) as first, chain.run(1, old):
        async with chain.run(2, old):
            async with chain.run(3, old), chain.under_load():
                await chain.grow(3)
            async with chain.under_load():
                await chain.swap(new)
                trusted, _ = await first.block(first.status().height)
                for application in chain.applications[:3]:
                    application.retain_height = trusted.height
                await chain.grow(SNAPSHOT_INTERVAL + 2)
            assert all(each.status().first_block == trusted.height for each in chain.validators.values())

        # Validator 2 has left, so the chain now needs the votes of validator 3, whose file still names the old engine.
        header = f'trusted_height = {trusted.height}\ntrusted_hash = "{trusted.hash.hex()}"'
        state_sync = f"[state_sync]\n{header}\ntrust_period_s = 86400\nmax_bytes = 10_000_000"
        async with chain.run(3, old, state_sync) as joined:
            async with chain.under_load():
                await chain.grow(3)
            status = joined.status()
            assert status.engine.name == new and status.first_block > trusted.height and not status.swap_requests
            chain.expect_each_word_once()
