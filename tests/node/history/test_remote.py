"""Readers that are connected by TLS: failures, liars, the right to read, threads, and the command line."""

import json
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio
import pytest

from bftkit import Client, Node, Rejected, blocking, encode_call
from bftkit.admin import Operator, SwapRequest
from bftkit.admin.certificates import renew
from bftkit.admin.clients import add_client
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.cli.main import FINE, run
from bftkit.client.admin_messages import GetBodies
from bftkit.host.config.genesis_schema import LimitsSection
from tests.node.history.diary import PATIENCE_S, Diary, Noted, chain_of, take
from tests.node.state.clusters import TUNING, snapshot_position, until

DIARY = "tests.node.history.diary:Diary"

pytestmark = [pytest.mark.network, pytest.mark.anyio]


@pytest.fixture
def anyio_backend():
    return "asyncio"


class Net:
    def __init__(self, directory: Path, stack: AsyncExitStack) -> None:
        self.directory, self.stack, self.nodes = directory, stack, dict[str, Node]()

    async def start(self, name: str) -> None:
        def adapt(parts):
            parts.settings.tuning = TUNING
            return parts

        self.nodes[name] = await self.stack.enter_async_context(Node.open(self.directory / name, Diary(), adapt=adapt))

    async def client(self, directory: Path | str | None = None) -> Client:
        return await self.stack.enter_async_context(Client.open(directory or self.directory, open_timeout_s=PATIENCE_S))


@asynccontextmanager
async def running(members: int, engine: str):
    with TemporaryDirectory() as temporary:
        directory, limits = Path(temporary, "net"), LimitsSection(checkpoint_interval=4)
        write_testnet(
            directory, NewCluster(base_port=0, replicas=members, engine=engine, limits=limits, application=DIARY)
        )
        async with AsyncExitStack() as stack:
            net = Net(directory, stack)
            for file in sorted(directory.glob("n*/bftkit.toml")):
                file.write_text(file.read_text().replace("\nmax_bytes = 0", '\nmax_bytes = "all"'))
                await net.start(file.parent.name)
            yield net


@pytest.mark.timeout(280)
@pytest.mark.slow
async def test_a_reader_misses_nothing_across_a_state_transfer_three_engines_and_a_restart_of_all():
    async def follow() -> None:
        async for event in reader.emitted(Noted):
            events.append(event.number)

    async def watch() -> None:
        async for text in reader.watch(Diary.page, "last"):
            texts.append(text)

    async def note(times: int) -> None:
        for _ in range(times):
            number = await writer.within(PATIENCE_S).call(Diary.note)
        await writer.within(PATIENCE_S).call(Diary.write, "last", str(number))
        await until(lambda: len(events) >= number and texts[-1:] == [str(number)])
        assert events == list(range(1, number + 1))

    async with running(4, "pbft") as net, anyio.create_task_group() as tasks:
        writer, reader, events, texts = await net.client(), await net.client(), [], []
        tasks.start_soon(follow)
        tasks.start_soon(watch)
        await note(2)
        await net.nodes["n0"].close()  # the primary
        while len(events) < 60:
            await note(20)
        await until(lambda: snapshot_position(net.nodes["n1"]) > 20)
        await net.start("n0")
        await until(lambda: net.nodes["n0"].runtime.apply_loop.executor.height >= len(events))
        assert net.nodes["n0"].runtime.apply_loop.commands < len(events) - 2  # so it has fetched the state
        assert [each.number for each in await take(net.nodes["n0"].emitted(Noted), len(events))] == events
        arguments = ["blocks", "--member", "n0", "--after", "0", "--cluster", str(net.directory), "--timeout", "100"]
        assert await anyio.to_thread.run_sync(run, arguments) == FINE
        for engine in ("hotstuff", "raft"):
            async with Operator.open(net.directory, timeout=PATIENCE_S) as operator:
                await operator.swap(SwapRequest(engine=engine, allow_downgrade=True), timeout=PATIENCE_S)
            await note(2)
        for node in net.nodes.values():
            await node.close()
        for name in ("n0", "n1", "n2"):
            await net.start(name)
        await note(2)
        blocks = await take(reader.blocks(), await reader.newest_height(timeout=PATIENCE_S))
        assert [event.number for block in blocks for event in block.emitted(Noted)] == events
        assert all(later.parent == block.hash for block, later in pairwise(blocks))
        assert all(one != other for one, other in pairwise(texts))
        tasks.cancel_scope.cancel()


@pytest.mark.full
async def test_a_member_neither_forges_nor_hides_a_block():
    forged, asked = chain_of(20, b"fake"), []

    async def false_blocks(height):
        return forged[height - 1 :]

    async def later_blocks(height):
        return await true_blocks(height + 1)

    async def false_bodies(request):
        asked.append(request)
        return bytes(request.length)

    async def silence(*arguments):
        pass

    async def slowly(height, read):
        await anyio.sleep(0.05)
        return await read(height)

    async with running(4, "pbft") as net:
        writer = await net.client()
        for _ in range(3):
            await writer.within(PATIENCE_S).call(Diary.note)
        expected = await take(writer.blocks(), await writer.newest_height(timeout=PATIENCE_S))
        liar, *others = (node.runtime._view.blocks for node in net.nodes.values())
        true_blocks = liar._read
        for other in others:  # the liar answers first
            other._read = lambda height, read=other._read: slowly(height, read)
        for part, lie in ("_read", false_blocks), ("_read", later_blocks), ("list_after", silence):
            setattr(liar, part, lie)
            assert await take(writer.blocks(), len(expected)) == expected
            delattr(liar, part)
        liar.bodies = false_bodies
        with anyio.fail_after(PATIENCE_S):
            while not asked:
                assert await take(writer.blocks(), len(expected)) == expected


async def test_only_a_reader_gets_blocks_and_proofs_also_after_a_renewal():
    async with running(1, "raft") as net:
        directories = [
            add_client(net.directory, "shop").directory,
            add_client(net.directory, "explorer", is_reader=True).directory,
        ]
        renew(net.directory, ["shop", "explorer"])
        shop, explorer = [await net.client(directory) for directory in directories]
        receipt = await shop.submit(encode_call(Diary.note), timeout=PATIENCE_S)
        assert await take(shop.watch(Diary.page, "a"), 1) == [None]
        for read in (
            lambda: take(shop.blocks(), 1),
            lambda: shop.prove(Diary.pages, "a", timeout=PATIENCE_S),
            lambda: shop.admin.prove(receipt, timeout=5),
        ):
            with pytest.raises(Rejected, match="the role client may not read blocks and proofs"):
                await read()
        assert await shop.find_transaction(bytes(32), timeout=PATIENCE_S) is None
        assert (await shop.admin.ask_one("n0", GetBodies(1, 0, 1), timeout=PATIENCE_S)).refusal
        assert await take(explorer.emitted(Noted), 1) == [Noted(1)]
        await explorer.prove(Diary.pages, "a", timeout=PATIENCE_S)


def test_threads_and_the_command_line_follow_a_cluster(tmp_path, capsys):
    def bftkit(line: str):
        capsys.readouterr()
        assert run([*line.split(), "--cluster", str(directory), "--json"]) == FINE
        return json.loads(capsys.readouterr().out)

    write_testnet(directory := tmp_path / "net", NewCluster(base_port=0, replicas=1, engine="raft", application=DIARY))
    with blocking.Node.open(directory / "n0", Diary()):
        with blocking.Client.open(directory, open_timeout_s=PATIENCE_S) as client:
            texts = client.watch(Diary.page, "a")
            assert next(texts) is None
            client.call(Diary.write, "a", "blue")
            client.call(Diary.note)
            assert (next(texts), next(client.emitted(Noted))) == ("blue", Noted(1))
            last = client.block_at(client.newest_height())
            assert next(client.blocks(after=last.height - 1)) == last
        assert [block["height"] for block in bftkit("blocks")["blocks"]][: last.height] == [*range(1, last.height + 1)]
        assert bftkit(f"blocks --after {last.height - 1}")["blocks"][0]["hash"] == last.hash.hex()
        assert "blue" in bftkit("watch page a --events 1")["answers"][0]["result"]
        assert [bftkit(f"clients add {words}")["is_reader"] for words in ("a", "b --reader")] == [False, True]
