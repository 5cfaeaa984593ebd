"""On real processes, an explorer follows many blocks from height 0, is killed, and resumes."""

import os
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

import anyio
import pytest

from bftkit import Client, encode_call
from tests.integration.process_cluster import ProcessCluster
from tests.node.history.diary import PATIENCE_S, Diary

BLOCKS = int(os.environ.get("EXPLORER_BLOCKS", "2000"))

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(200 + BLOCKS // 20)]

EXPLORER = """
import sys
from bftkit import blocking
from tests.node.history.diary import Noted

with open(sys.argv[2], "r+b", buffering=0) as file, blocking.Client.open(sys.argv[1], open_timeout_s=60) as client:
    whole, _, _ = file.read().rpartition(b"\\n")
    file.truncate(file.seek(len(whole) + bool(whole)))
    for block in client.blocks(after=len(whole.splitlines())):
        words = block.height, block.parent.hex(), block.hash.hex(), *(each.number for each in block.emitted(Noted))
        file.write(" ".join(map(str, words)).encode() + b"\\n")
"""


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize(("engine", "members"), [("raft", 3), ("pbft", 4), ("hotstuff", 4)])
async def test_an_explorer_follows_from_height_0_is_killed_and_resumes(tmp_path: Path, engine, members):
    cluster = ProcessCluster(tmp_path, engine=engine, replicas=members, application="tests.node.history.diary:Diary")
    for file in cluster.directory.glob("n*/bftkit.toml"):
        file.write_text(file.read_text().replace("\nmax_bytes = 0", '\nmax_bytes = "all"'))
    (output := tmp_path / "blocks.txt").touch()
    notes, heights = 0, [0]

    async def write_until(height: int) -> None:
        nonlocal notes
        while (receipt := await client.submit(encode_call(Diary.note), timeout=PATIENCE_S)).height < height:
            notes += 1
        notes, heights[0] = notes + 1, max(heights[0], receipt.height)

    async def explore_until(height: int) -> None:
        with subprocess.Popen([sys.executable, "-c", EXPLORER, cluster.directory, output]) as explorer:
            try:
                with anyio.fail_after(PATIENCE_S + BLOCKS / 50):
                    while output.read_bytes().count(b"\n") < height:
                        assert explorer.poll() is None
                        await anyio.sleep(0.2)
            finally:
                explorer.kill()

    with cluster:
        async with Client.open(cluster.directory, open_timeout_s=PATIENCE_S) as client:
            await write_until(BLOCKS // 2)
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(write_until, BLOCKS)
                await explore_until(BLOCKS // 4)
                cluster.kill("n0")
                cluster.start("n0")
            await explore_until(heights[0])
    lines = [line.split() for line in output.read_text().split("\n")[: heights[0]]]
    assert [int(line[0]) for line in lines] == list(range(1, heights[0] + 1))
    assert all(later[1] == line[2] for line, later in pairwise(lines))
    assert [int(word) for line in lines for word in line[3:]] == list(range(1, notes + 1))
