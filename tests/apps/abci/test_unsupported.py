"""Responses that CometBFT accepts stop a chain only where they need something unsupported, and never permanently."""

from contextlib import asynccontextmanager

import anyio
import pytest

from bftkit import SigningKey, StorageError
from bftkit.apps.abci import Response
from bftkit.apps.abci.node import open_node
from bftkit.apps.abci.state import Parameters, State
from bftkit.apps.abci.store import Database
from bftkit.chain import ValidatorSet
from bftkit.cli.diagnosis.abci_checks import abci_parameters
from bftkit.ops import Home, operate
from bftkit.ops.doctor.node import ExaminedNode
from bftkit.ops.doctor.status import live
from tests.apps.abci import parts
from tests.apps.abci.parts import members, until

pytestmark = [pytest.mark.anyio, pytest.mark.network]

SECP256K1 = b"\x02" * 33
KEYS = [SigningKey(number.to_bytes(32)).public_key for number in range(1, 301)]


def powers(listed):
    kinds = {32: "ed25519", 33: "secp256k1"}
    return {"validator_updates": [{"pub_key": {kinds[len(key)]: key}, "power": each} for key, each in listed.items()]}


def answer(node, by_height):
    node.application.edits["finalize_block"] = lambda request, fields: fields | by_height.get(request.height, {})


def ignore_unsupported(node):
    node.edit_config("[application]", "[application]\nignore_unsupported = true")


def last_height(node):
    """Return the highest block that the application has heard of."""
    methods = ("prepare_proposal", "process_proposal", "finalize_block")
    return max((each.height for method in methods for each in node.application.calls(method)), default=0)


@pytest.mark.quick("pbft")
@pytest.mark.parametrize("engine", ["pbft", "raft", "hotstuff"])
async def test_an_unsupported_validator_stops_the_chain_at_its_height_until_the_operators_go_on(
    tmp_path, caplog, engine
):
    async with members(tmp_path, 2, empty_blocks=True) as nodes:
        for node in nodes:
            node.edit_genesis(bftkit={"engine": engine, "block_interval_ms": 20})
            node.edit_config('engine = "pbft"', "")
            answer(node, {4: powers({SECP256K1: 1})})
            await node.start()
        for node in nodes:
            assert "are not supported, but block 6 needs them" in await node.failure()
            assert (last_height(node), len(node.application.calls("commit"))) == (5, 5)
        assert caplog.text.count("needs them from block 6") == 2
        for node in nodes:
            ignore_unsupported(node)
            await node.start()
        await nodes[0].validator.wait_for_height(8)
        assert "this node goes on without them" in caplog.text
        with (home := Home(nodes[0].home.path)).claim():
            finding = await anyio.to_thread.run_sync(next, abci_parameters(ExaminedNode(home)))
        assert "goes on without them" in finding.text and "ignore_unsupported" not in finding.text + finding.advice


@pytest.mark.parametrize("cause", ["are not supported", "closed the connection", "pruning"])
async def test_the_doctor_fails_after_an_error_in_the_background(tmp_path, monkeypatch, cause):
    def prune(_):
        raise StorageError("pruning has failed")

    @asynccontextmanager
    async def operated(home, *arguments):
        async with open_node(home, *arguments) as validator, operate(validator, Home(home.path)):
            yield validator

    monkeypatch.setattr(parts, "open_node", operated)
    async with members(tmp_path) as [node]:
        answer(node, {1: powers({SECP256K1: 1})})
        await node.start()
        if cause == "are not supported":
            await node.rpc("broadcast_tx_sync", tx=b"a=1")
        elif cause == "pruning":
            monkeypatch.setattr(Database, "prune", prune)
        else:
            node.application.crash()
        assert cause in await node.failure()
        assert next(live(ExaminedNode(Home(node.home.path)))).severity == "FAIL"


async def test_the_call_that_waits_at_an_obstacle_is_not_logged_as_slow(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("bftkit.apps.abci.node.LINGER_TIMEOUTS", 1_000)
    async with members(tmp_path, 4, empty_blocks=True) as (halting, *others):
        for node in others:
            ignore_unsupported(node)
        for node in (halting, *others):
            answer(node, {1: powers({SECP256K1: 1})})
            await node.start()
        await halting.validator.wait_for_height(2)
        caplog.clear()
        before = (faults := halting.validator._reporter.faults)["slow-call"]
        await until(lambda: faults["slow-call"] > before)
        assert "_stop_at_obstacle" not in caplog.text
        name = halting.home.key().public_key.hex()[:8]
        assert not [each for each in caplog.messages if each.startswith(name) and "not returned" in each]


async def test_what_is_unsupported_is_reported_across_a_restart_before_it_is_needed(tmp_path, caplog):
    async with members(tmp_path) as [node]:
        answer(node, {1: {"consensus_param_updates": {"validator": {"pub_key_types": ["secp256k1"]}}}})
        await node.start()
        await node.commit(b"a=1")
        await node.stop()
        caplog.clear()
        await node.start()
        [warning] = (await node.rpc("status"))["bftkit"]["warnings"]
        assert "ignore_unsupported" in warning and warning in caplog.text
        with (home := Home(node.home.path)).claim():
            finding = await anyio.to_thread.run_sync(next, abci_parameters(ExaminedNode(home)))
        assert (finding.severity, finding.text) == ("WARN", warning)


@pytest.mark.quick("secp256k1")
@pytest.mark.parametrize(("added", "count"), [([SECP256K1], 1), (KEYS, 256)], ids=["secp256k1", "too many"])
async def test_validators_that_do_not_fit_stop_the_chain_when_they_would_vote(tmp_path, caplog, added, count):
    async with members(tmp_path, empty_blocks=True) as [node]:
        joining = powers(dict.fromkeys(added, 1) | {node.home.key().public_key: 10**9})
        responses = {2: joining, 5: powers(dict.fromkeys(added, 0))}
        answer(node, responses)
        for _ in range(2):  # the second run executes all blocks again
            await node.start()
            assert "but block 4 needs them" in await node.failure()
            assert last_height(node) == 3
            node.restart_application(empty=True)
            answer(node, responses)
        assert "needs them from block 4" in caplog.text
        ignore_unsupported(node)
        await node.start()
        await node.validator.wait_for_height(8)
        assert [(await node.rpc("validators", height=height))["total"] for height in (4, 7)] == [str(count), "1"]
        assert (await node.rpc("status"))["bftkit"]["warnings"] == []


async def test_first_validators_that_do_not_fit_stop_the_chain_before_its_first_block(tmp_path):
    async with members(tmp_path, empty_blocks=True) as [node]:
        named = powers({SECP256K1: 1, node.home.key().public_key: 9})["validator_updates"]
        node.application.edits["init_chain"] = lambda _, fields: fields | {"validators": named}
        await node.start()
        assert "but block 1 needs them" in await node.failure()
        ignore_unsupported(node)
        await node.start()
        await node.validator.wait_for_height(2)


def test_the_most_powerful_usable_validators_stand_in_for_a_set_that_does_not_fit():
    def after(before, listed):
        return before.after(b"", [], Response(end_block=powers(listed)).end_block)

    first = ValidatorSet.of({KEYS[0]: 1})
    start = State(0, b"", b"", Parameters(), first, first, first)
    many = after(start, {key: power for power, key in enumerate(KEYS, 1)})
    assert set(many.next_validators.keys) == set(KEYS[44:])
    assert set(after(many, {KEYS[-1]: 0}).next_validators.keys) == set(KEYS[43:-1])
    assert after(many, {KEYS[0]: 2}).commitment() != after(many, {KEYS[0]: 3}).commitment()
    foreign = after(start, {KEYS[0]: 0, SECP256K1: 1})
    assert foreign.next_validators == first
    assert after(foreign, {KEYS[1]: 1}).next_validators.keys == (KEYS[1],)


EXTREMES = {
    "key types": {"consensus_param_updates": {"validator": {"pub_key_types": ["secp256k1"]}}},
    "one byte": {"consensus_param_updates": {"block": {"max_bytes": 1, "max_gas": 0}, "evidence": {}}},
    "100 MiB": {"consensus_param_updates": {"block": {"max_bytes": 100 << 20, "max_gas": 2**63 - 1}}},
    "ages": {"consensus_param_updates": {"evidence": {"max_age_num_blocks": 2**63 - 1}}},
    "version": {"consensus_param_updates": {"version": {"app": 2**64 - 1}}},
    "long app hash": {"app_hash": bytes(100_000)},
    "no app hash": {"app_hash": b""},
    "no point of the curve": powers({(2).to_bytes(32, "little"): 1}),
}


@pytest.mark.parametrize("name", [*EXTREMES, "highest power"])
async def test_extreme_values_stop_nothing(tmp_path, name):
    async with members(tmp_path, empty_blocks=True) as [node]:
        answer(node, {2: EXTREMES.get(name) or powers({node.home.key().public_key: 2**60 - 1})})
        await node.start()
        await node.validator.wait_for_height(6)
        assert len((await node.rpc("status"))["bftkit"]["warnings"]) == (name == "key types")
