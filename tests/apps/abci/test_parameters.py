"""Nothing in a genesis or a response is dropped in silence, and what release 0.5.0 has hashed keeps its hash."""

import json
from contextlib import closing
from dataclasses import replace

import pytest

from bftkit import SigningKey
from bftkit.apps.abci import Response
from bftkit.apps.abci.genesis import GenesisDocument, document_for, key_json
from bftkit.apps.abci.messages import unknown_fields
from bftkit.apps.abci.state import OtherParameters, Parameters, State
from bftkit.apps.abci.store import Database
from bftkit.chain import ValidatorSet, write_genesis
from bftkit.cli.main import run
from tests.apps.abci.parts import members
from tests.apps.abci.test_consensus import prepare_state_sync
from tests.apps.abci.test_home import DOCUMENT, KEY, adopted
from tests.apps.abci.test_unsupported import answer, ignore_unsupported, last_height

pytestmark = [pytest.mark.anyio, pytest.mark.network]

COUNCIL = {"authority": {"authority": "council"}}
SYNCHRONY = {"synchrony": {"precision": "5"}}
VALIDATORS = ValidatorSet.of({SigningKey(b"o" * 32).public_key: 1})
GROUP_7, EMPTY_GROUP_7, BLOCK_FIELD_3 = b"\x3a\x02\x08\x01", b"\x3a\x00", b"\x0a\x04\x08\x01\x18\x01"


def parameters(encoded: bytes):
    (message := Response().end_block.consensus_param_updates).MergeFromString(encoded)
    return message


def decoded(groups) -> GenesisDocument:
    fields = {"chain_id": "c", "genesis_time": "2026-01-01T00:00:00Z", "consensus_params": groups}
    return GenesisDocument.decode(json.dumps(fields).encode())


async def authority(node, height: int) -> str | None:
    shown = (await node.rpc("consensus_params", height=height))["consensus_params"]
    return shown.get("authority", {}).get("authority")


async def test_the_authority_reaches_the_application_and_follows_its_updates(tmp_path):
    async with members(tmp_path) as [node]:
        node.edit_genesis(consensus_params=None, consensus={"params": COUNCIL})
        answer(node, {2: {"consensus_param_updates": {"authority": {"authority": b"board"}}}})
        await node.start()
        [request] = node.application.calls("init_chain")
        assert request.consensus_params.SerializeToString().endswith(b"\x32\x09\x0a\x07council")
        await node.commit(b"a=1")
        await node.stop()
        await node.start()
        await node.commit(b"a=2")
        assert [await authority(node, height) for height in (1, 2, 3, 4)] == ["council", "council", "board", "board"]
        assert (await node.rpc("genesis"))["genesis"]["consensus_params"]["authority"] == COUNCIL["authority"]
        updates = (await node.rpc("block_results", height=2))["consensus_param_updates"]
        assert updates == {"authority": {"authority": "board"}}


async def test_a_snapshot_cannot_name_the_authority(tmp_path):
    async with members(tmp_path, 2) as (old, new):
        for node in (old, new):
            node.edit_genesis(consensus_params=COUNCIL)
        await prepare_state_sync(old, new)
        await new.start()
        await new.validator.wait_for_height(12)
        assert (await authority(old, 12), await authority(new, 12)) == ("council", None)


async def test_the_genesis_hash_covers_an_authority_unless_it_is_empty():
    assert decoded({"authority": {"authority": ""}}).digest() == decoded({}).digest() != decoded(COUNCIL).digest()


@pytest.mark.parametrize(
    ("fields", "name"),
    [
        ({"consensus_params": SYNCHRONY}, "the unknown group of parameters synchrony"),
        ({"consensus": {"params": {"block": {"max_bytes": "9", "max_gaz": "5"}}}}, "block.max_gaz"),
        ({"consensus_params": {"feature": {"pbts_enable_height": "1"}}}, "feature.pbts_enable_height"),
        ({"consensus_params": COUNCIL, "consensus": {"params": {"version": {"app": "2"}}}}, "consensus.params beside"),
    ],
)
def test_a_new_chain_refuses_what_init_chain_cannot_get(tmp_path, capsys, fields, name):
    validators = [{"pub_key": key_json(KEY.public_key), "power": "7"}]
    assert adopted(tmp_path / "named", validators=validators, **fields) == 2
    assert name in capsys.readouterr().err
    assert adopted(tmp_path / "chosen", **fields) == 0
    assert run(["node", "run", str(tmp_path / "chosen")]) == 2
    assert name in capsys.readouterr().err
    (source := tmp_path / "genesis.json").write_text(json.dumps(DOCUMENT | fields))
    assert run(["testnet", "new", str(tmp_path / "net"), "--abci", "--set", f"genesis_json={source}"]) == 2
    assert name in capsys.readouterr().err


async def test_a_chain_that_has_started_without_some_parameters_goes_on_without_them(tmp_path, caplog):
    async with members(tmp_path) as [node]:
        node.edit_genesis(consensus_params=COUNCIL | SYNCHRONY, abci_genesis={})
        started = replace(node.home.document(), authority="")
        write_genesis(chain := started.for_chain(started.validators), node.home.genesis_file)
        await node.start()
        await node.commit(b"a=1")
        assert node.validator.config.genesis.hash == chain.hash
        assert not node.application.calls("init_chain")[0].consensus_params.HasField("authority")
        for name in ("without the parameter authority", "group of parameters synchrony", "the key abci_genesis"):
            assert name in caplog.text


async def test_the_hashes_and_states_of_release_0_5_0_stay_valid(tmp_path):
    chain = decoded({}).for_chain(VALIDATORS)
    assert chain.hash.hex() == "1fb6a50f1f88af1938626f18f11c722c1d79554c2119302a3afd4210dc8d868f"
    assert document_for(chain, decoded(COUNCIL | SYNCHRONY)) == decoded({})
    updates = Response(end_block={"validator_updates": [{"pub_key": {"secp256k1": b"\2" * 33}, "power": 1}]}).end_block
    updates.consensus_param_updates.MergeFromString(b"\x32\x09\x0a\x07council" + GROUP_7)
    state = State(0, b"", b"", Parameters(), VALIDATORS, VALIDATORS, VALIDATORS).after(b"", [], updates)
    assert state.commitment().hex() == "12e649edd69b12aa1e797d761200c23affe751553c68c647836f7d9bb70e0a9e"
    row = bytes.fromhex(
        f"97c400c40098ce01500000ffce000186a0cf00009d29229e0000ce0010000091a765643235353139000000009292c421{'02' * 33}"
        "0192c420c86d01ad8b2fb694b22ff60e3c9d9e7ed90db5604772b74450d40913b9a9cbaf01c2"
    )
    with closing(Database(tmp_path)) as store:
        store.install(state, VALIDATORS)
        assert store.state(1) == state
        store._rows("UPDATE blocks SET state = ?", row)
        assert store.state(1) == state.certified()


@pytest.mark.parametrize(("method", "stop"), [("init_chain", 1), ("finalize_block", 2)])
async def test_an_unknown_parameter_in_a_response_stops_the_chain_until_the_operator_goes_on(tmp_path, method, stop):
    async with members(tmp_path, empty_blocks=True) as [node]:
        field = "consensus_params" if method == "init_chain" else "consensus_param_updates"
        node.application.edits[method] = lambda _, fields: fields | {field: parameters(GROUP_7)}
        for _ in range(2):
            await node.start()
            assert f"unknown consensus parameters (field 7) are not supported, but block {stop}" in await node.failure()
            assert last_height(node) == stop - 1
        ignore_unsupported(node)
        await node.start()
        await node.validator.wait_for_height(3)


async def test_an_unknown_parameter_lasts_until_its_group_is_replaced():
    others = OtherParameters().updated(parameters(GROUP_7 + BLOCK_FIELD_3))
    assert others.unknown == others.updated(parameters(b"")).unknown == ("7", "block.3")
    assert others.updated(parameters(EMPTY_GROUP_7)).unknown == ("block.3",)
    assert others.updated(parameters(b"\x0a\x02\x08\x01")).unknown == ("7",)


async def test_any_other_unknown_field_in_a_response_is_reported_once(tmp_path, caplog):
    def with_field_15(_, fields):
        response = Response(finalize_block=fields)
        for each in response.finalize_block.tx_results:
            each.MergeFromString(b"\x78\x01")
        assert unknown_fields(response) == ["finalize_block.tx_results.15"] * len(fields["tx_results"])
        return response

    async with members(tmp_path) as [node]:
        node.application.edits["finalize_block"] = with_field_15
        await node.start()
        await node.commit(b"a=1")
        await node.commit(b"a=2")
        [report] = [each for each in caplog.messages if "does not know" in each]
        assert report == "the response to FinalizeBlock has fields that this node does not know: tx_results.15"


KEY_TYPES = {"secp256k1": (2, 33), "bls12381": (3, 96), "mldsa65": (4, 1952), "secp256k1eth": (5, 33), None: (9, 32)}
"""The field of `PublicKey` for each type, and the length of a key. The last type does not exist yet."""


def update(number: int, length: int, power: int):
    change = Response().end_block.validator_updates.add(power=power)
    framed = Response(load_snapshot_chunk={"chunk": b"\2" * length}).load_snapshot_chunk.SerializeToString()
    change.pub_key.MergeFromString(bytes([number << 3 | 2]) + framed[1:])
    return change


async def test_every_key_type_but_ed25519_is_treated_alike(tmp_path):
    async with members(tmp_path, empty_blocks=True) as [node]:
        responses = {1: {"validator_updates": [update(*each, 1) for each in KEY_TYPES.values()]}}
        for height, each in enumerate(KEY_TYPES.values(), 2):
            responses[height] = {"validator_updates": [update(*each, 0)]}
        answer(node, responses)
        await node.start()
        assert "validators without an ed25519 key, are not supported, but block 3" in await node.failure()
        ignore_unsupported(node)
        await node.start()
        await node.validator.wait_for_height(8)
        assert (await node.rpc("status"))["bftkit"]["warnings"] == []
        shown = [each["pub_key"]["Sum"] for each in (await node.rpc("block_results", height=1))["validator_updates"]]
        assert [each and next(iter(each["value"])) for each in shown] == list(KEY_TYPES)
