"""Run small chains, and keep all that they leave behind. `record.py` is the program."""

import json
import shutil
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio

from bftkit.chain import ScheduledSwap, write_genesis
from bftkit.chain.formats.messages import CODEC, Vote, has_type
from bftkit.chain.keys.signer.directory import create_signer
from bftkit.chain.storage.files import FileStorage
from bftkit.chain.storage.store import ChainStore
from bftkit.core.ids import canonical
from bftkit.ops import Home, homes_at, operate
from bftkit.plugins import load_engine
from tests.apps.abci.parts import members
from tests.ops.commands import bftkit
from tests.ops.in_process import node_in
from tests.ops.networks import new_testnet
from tests.releases import stored
from tests.releases.applications import STOPS, validators_in
from tests.releases.archives import insecure_keys, pack


def record(directory: Path) -> None:
    with TemporaryDirectory() as name, insecure_keys():
        root = Path(name)
        facts = _record_chain(root)
        _record_signer(root)
        _record_class(root)
        facts |= anyio.run(_record_abci, root)
        directory.mkdir(exist_ok=True)
        pack(root, directory / "files.tar.xz")
    (directory / "facts.json").write_text(json.dumps(facts, indent=1) + "\n")
    lines = (
        {"union": union, "type": type(each).__name__, "bytes": canonical(each).hex(), "values": stored.values_of(each)}
        for union, each in stored.examples()
    )
    (directory / "messages.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))


def epoch_of(home: Home) -> dict[str, object]:
    """Return what the engines of all validators must derive alike from a stopped node's last block."""
    with closing(ChainStore(FileStorage(home.data_dir), home.config().genesis, home.public_key())) as store:
        handoff = store.state.handoff
    leaders = [handoff.leaders().leader(view) for view in range(8)]
    return {"domain": handoff.domain(load_engine(handoff.engine.name).version).hex(), "leaders": leaders}


class _WithoutLastVote:
    """A transport that loses the finality votes of one height, so that this block stays in the logs."""

    def __init__(self, transport, height: int, votes: dict) -> None:
        self.peers, self.receive = transport.peers, transport.receive
        self._transport, self._height, self._votes = transport, height, votes

    async def send(self, peer: bytes, data: bytes) -> None:
        if has_type(data, Vote) and (message := CODEC.decode(data)).height == self._height:
            self._votes[self] = message
        else:
            await self._transport.send(peer, data)


async def _save_backup(validator, file: Path) -> None:
    file.write_bytes(b"".join([part async for part in validator.backup()]))


async def _run_until_voted(homes: list[Home], height: int, backup: Path) -> Vote:
    votes = {}
    async with validators_in(homes, lambda transport: _WithoutLastVote(transport, height, votes)) as validators:
        while len(votes) < len(homes):
            await anyio.sleep(0.01)
        await _save_backup(validators[0], backup)
    return votes.popitem()[1]


def _record_chain(root: Path) -> dict:
    """Run four validators through all engines, and copy their homes once under each."""
    homes, facts = new_testnet(root / "running", "--embedded"), {}
    swaps = [ScheduledSwap(engine, height=height - 3) for engine, height in list(STOPS.items())[1:]]
    genesis = replace(homes[0].config().genesis, engine="pbft", swaps=swaps, block_interval_ms=10, term_ms=60_000)
    for home in homes:
        home.genesis_file.unlink()
        write_genesis(genesis, home.genesis_file)
    for engine, height in STOPS.items():
        vote = anyio.run(_run_until_voted, homes, height, root / "chain.backup")
        shutil.copytree(root / "running", root / engine)
        facts[engine] = {"voted_block": vote.result.block_hash.hex(), "epoch": epoch_of(homes[0])}
    bftkit("prove", root / "block.proof", "--home", homes[0].path)
    bftkit("verify", root / "block.proof", "--genesis", homes[0].genesis_file, "--save", root / "trusted.header")
    return facts


def _record_signer(root: Path) -> None:
    """Move a key into a signer, which takes over the node's last vote."""
    home = homes_at(root / "running")[0]
    create_signer(root / "signer", "192.0.2.3:26650", node=(home.config(), home.key_file))
    shutil.rmtree(root / "running")


def _record_class(root: Path) -> None:
    [home] = new_testnet(root / "class", "--class", "tests.releases.applications:Shop", validators=1)
    home.edit(application=home.application() | {"python_path": None})
    at = "--home", home.path
    with node_in(home, tools=operate):
        bftkit("call", *at, "deliver", "tea", 200, "--id", "first")
        bftkit("call", *at, "put", "colour", "blue")
        bftkit("call", *at, "deliver", "tea", 0, code=1)
        bftkit("call", *at, "put_for", "offer", "cheap", 3600)
        bftkit("call", *at, "acquire", "door", "ann", 3600)
        bftkit("call", *at, "push", "orders", "tea")
        for _ in range(10):
            (root / "class.backup").unlink(missing_ok=True)
            if bftkit("backup", "save", home.path, root / "class.backup")["snapshot_height"]:
                break
            bftkit("call", *at, "put", "colour", "blue")
        bftkit("prove", root / "row.proof", *at, "items", '["tea", 2]')
        bftkit("prove", root / "result.proof", *at, "deliver", "tea", 200, "--id", "first")
    bftkit("state", "export", home.path, root / "class.jsonl")


async def _record_abci(root: Path) -> dict:
    async with members(root / "abci", empty_blocks=True) as [member]:
        await member.start()
        height = await member.commit(b"colour=blue")
        await member.validator.wait_for_height(12)  # the application takes a snapshot every 10 blocks
        await _save_backup(member.validator, root / "abci.backup")
        await member.stop()
    return {"abci_height": height}
