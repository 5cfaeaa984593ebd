"""A signer that knows only the table in `docs/reference/chain-format.md` can read and guard all that a key signs."""

import ast
import re
from collections import defaultdict
from functools import cache
from io import BytesIO
from types import SimpleNamespace

import msgspec
import pytest

from bftkit.apps.replicated import Call
from bftkit.apps.replicated.node.transaction import Transaction, sign
from bftkit.chain import EngineChoice, sign_labelled
from bftkit.chain.formats import erasure
from bftkit.chain.formats.extensions import extension_bytes
from bftkit.chain.keys.signer import guard
from bftkit.chain.network.handshake import Identity
from bftkit.ops import identity
from bftkit.testing.simulator.signing import SignatureRegistry
from bftkit.testing.simulator.world import ChainWorld
from tests.chain.parts import signing_key
from tests.chain.worlds import running
from tests.docs.pages import text_of
from tests.house.sources import product

ROW = re.compile(r"^\| ([a-z ]+) \| (label|prefix) `(\S+)` \| (.+) \|$", re.MULTILINE)
SIGNING_MODULES = {
    "bftkit.apps.replicated.node.transaction",
    "bftkit.chain.network.handshake",
    "bftkit.chain.protocol.epoch.checkpoints",
    "bftkit.chain.protocol.epoch.outbox",
    "bftkit.chain.protocol.extensions.own",
    "bftkit.chain.protocol.leader.proposer",
    "bftkit.chain.protocol.finality.votes",
    "bftkit.chain.protocol.spreading.deliveries",
    "bftkit.chain.protocol.swap",
}
PASSING_MODULES = {
    "bftkit.chain.keys.hsm",
    "bftkit.chain.protocol.epoch.members",
    "bftkit.chain.key_calls",
    "bftkit.chain.keys.signer.directory",
    "bftkit.chain.validator",
}
"""The modules that only pass bytes on to the key."""


@cache
def table() -> dict[str, tuple[bytes, list[tuple[str, str]]]]:
    """Return the first bytes of each kind, and the name and the type of each field."""
    kinds = {}
    for kind, form, text, fields in ROW.findall(text_of("docs/reference/chain-format.md")):
        label = f"bftkit/chain/{text}".encode()
        start = len(label).to_bytes(8) + label if form == "label" else text.encode() + b"\0"
        kinds[kind] = start, re.findall(r"`(\w+)` (\w+)", fields)
    return kinds


def read(stream: BytesIO, type_name: str):
    if type_name == "msgpack":
        return msgspec.msgpack.decode(stream.read(), type=tuple[str, int, int, bytes])
    if type_name == "integer":
        return int.from_bytes(stream.read(8))
    length = 32 if type_name == "raw" else read(stream, "integer")
    value = stream.read(length)
    assert len(value) == (length if type_name in ("name", "string") else 32)
    return value.decode() if type_name in ("name", "string") else value


def parse(data: bytes) -> SimpleNamespace:
    [(kind, start, fields)] = [(kind, *row) for kind, row in table().items() if data.startswith(row[0])]
    stream = BytesIO(data.removeprefix(start))
    values = {name: read(stream, type_name) for name, type_name in fields}
    assert not stream.read()
    return SimpleNamespace(kind=kind, **values)


@pytest.fixture(scope="module")
def recording() -> tuple[ChainWorld, dict[bytes, list[SimpleNamespace]]]:
    """Run a chain under each engine, and return it with all that each key has signed, in order."""
    signed, original = defaultdict(list), SignatureRegistry.sign

    def record(registry: SignatureRegistry, key: bytes, data: bytes) -> bytes:
        signed[key].append(parse(data))
        return original(registry, key, data)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SignatureRegistry, "sign", record)
        world = running("raft", depth=2, term_ms=300, checkpoint_interval=4, coded_above_bytes=0)
        for engine in "pbft", "hotstuff":
            for node in world.nodes:
                node.configure(EngineChoice(engine))
            blocks = world.checks.blocks
            world.expect("the swap", lambda: blocks[max(blocks)].header.engine.name == engine)
            world.expect_blocks(12)
    return world, signed


def test_no_kind_starts_like_another():
    starts = [start for start, _ in table().values()]
    assert [other for start in starts for other in starts if other.startswith(start)] == starts


def test_the_table_has_exactly_the_kinds_that_a_key_signs(recording):
    world, signed = recording
    parsed = [each for sequence in signed.values() for each in sequence]

    def record(data: bytes) -> bytes:
        parsed.append(parse(data))
        return signing_key(1).sign(data)

    key = SimpleNamespace(public_key=signing_key(1).public_key, sign=record)
    Identity(key, world.genesis.hash, "localhost:1", 7)
    assert (parsed[-1].key, parsed[-1].serial, parsed[-1].address) == (key.public_key, 7, "localhost:1")
    sign(Transaction(key.public_key, "acme", (Call("", "lane", 1, 1, b"command"),)), key, world.genesis.hash)
    record(extension_bytes(world.genesis.hash, 1, bytes(32), b"price"))
    assert {each.genesis for each in parsed} == {world.genesis.hash}
    sign_labelled(key, "label", b"data")
    assert {each.kind for each in parsed} == set(table()) - (set() if erasure.IS_AVAILABLE else {"shards"})


def test_a_signer_knows_exactly_the_kinds_in_the_table():
    assert {guard._VOTE, *guard._UNGUARDED} == {identity._LABEL, *(start for start, _ in table().values())}


def asks_for_signature(node: ast.AST) -> bool:
    """Return whether code uses a key's `sign`, or calls `Signing.signature`."""
    match node:
        case ast.Attribute(attr="sign"):
            return True
        case ast.Call(ast.Attribute(owner, "signature")):
            return ast.unparse(owner) != "inspect"
    return False


def test_no_other_module_of_a_node_signs():
    sources = [each for each in product() if each.module.startswith(("bftkit.chain", "bftkit.apps", "bftkit.core"))]
    signing = {each.module for each in sources if any(map(asks_for_signature, each.nodes))}
    assert signing - PASSING_MODULES == SIGNING_MODULES, "describe the new signature in chain-format.md"


def test_a_signer_can_read_heights_epochs_and_engines(recording):
    world, signed = recording
    blocks, results = world.checks.blocks, world.checks.results
    engines = {block.header.epoch: block.header.engine.name for block in blocks.values()}
    statements, requested, proposed = defaultdict(set), set(), set()
    for each in (each for sequence in signed.values() for each in sequence):
        if each.kind == "vote" and each.height in results:
            assert each.result_hash == results[each.height].hash
        elif each.kind == "statement" and each.epoch < max(blocks):
            statements[engines[each.epoch]].add(each.statement[0])
        elif each.kind == "swap request":
            requested.add(each.engine)
        elif each.kind == "proposal":
            proposed.add((each.height, each.block_hash))
    assert proposed >= {(height, block.hash) for height, block in blocks.items()}
    assert requested == {"pbft", "hotstuff"}
    assert statements["raft"] == {"checkpoint"}
    assert statements["pbft"] > {"checkpoint"}
    assert statements["hotstuff"] - {"checkpoint"}


def test_the_guards_of_a_signer_refuse_nothing_that_a_running_node_asks_for(recording):
    for sequence in recording[1].values():
        heights = [each.height for each in sequence if each.kind == "vote"]
        assert len(heights) > 20
        assert heights == sorted(set(heights))
        statements, contents = [each for each in sequence if each.kind == "statement"], {}
        assert [each.epoch for each in statements] == sorted(each.epoch for each in statements)
        for each in statements:
            *slot, content = each.statement
            assert contents.setdefault((each.epoch, each.setup, *slot), content) == content
