"""The Node.js program that signs its own transaction."""

import json

import anyio
import pytest
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from bftkit import Rejected, Replicated, caller, command
from tests.apps.replicated.client.parts import LOSE, problem, served
from tests.docs.pages import ROOT
from tests.outside.programs import program

pytestmark = [pytest.mark.anyio, pytest.mark.processes, pytest.mark.network]


@pytest.fixture
def anyio_backend():
    return "asyncio"


class Book(Replicated):
    count: int = 0

    @command(open_to_all=True)
    def write(self, text: str, marks: dict[str, list[float | None]], step: int, is_new: bool) -> tuple[int, str, str]:
        self.count += step
        return self.count, caller().account, f"{text} {marks} {is_new}"

    @write.check
    def is_short(self, text: str, marks: dict[str, list[float | None]], step: int, is_new: bool) -> None:
        if len(text) > 10:
            raise Rejected("too long")


async def test_the_program_signs_a_call_that_runs_once(tmp_path):
    async def run(text, genesis_hash=None):
        arguments = map(json.dumps, [text, {"a": [1.5, None]}, -3, True])
        script, chain_hash = ROOT / "examples/nodejs/sign_call.mjs", genesis_hash or chain.cluster.genesis.hash
        line = [program("node"), script, tmp_path / "key.pem", chain_hash.hex(), ",".join(chain.urls), "write"]
        done = await anyio.run_process([*line, *arguments], check=False)
        return done.returncode, json.loads(done.stdout)

    async with served(Book) as chain:
        chain.proxies[0].faults += [LOSE]
        outcome = await run("你好")
        key = load_pem_private_key((tmp_path / "key.pem").read_bytes(), None).public_key().public_bytes_raw()
        assert outcome == (0, {"result": [-3, key.hex(), "你好 {'a': [1.5, None]} True"]})
        assert (await run("again"))[1]["result"][:2] == [-6, key.hex()]
        for code, refusal in (await run("a" * 11), await run("a", bytes(32))):
            assert (code, refusal["error"]) == (1, "transaction_rejected")
        chain.proxies[0].faults += [LOSE]
        chain.proxies[1].faults += [problem(401, "unauthorized")]
        assert (await run("a"))[1]["error"] == "outcome_unknown"
