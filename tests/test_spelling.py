"""The README's spelling of an engine, and a value with a unit, give the stored form of the plain ones."""

from dataclasses import replace

import msgspec
import pytest

from bftkit import Cluster, ConfigurationError, Executed, Genesis, SigningKey, ValidatorConfig, load_engine
from bftkit.apps.replicated.batteries import Counter
from bftkit.bench.experiment.faults import parse_fault
from bftkit.chain import EngineChoice, ScheduledSwap, check_genesis, read_genesis, write_genesis
from bftkit.core.spelling import options_in_numbers
from bftkit.ops import Home
from tests.ops.commands import bftkit

KEYS = {SigningKey(bytes([number]) * 32).public_key: 1 for number in range(4)}


def test_the_python_api():
    def genesis(pbft, hotstuff, raft, duration):
        options = {"retransmit_ms": duration}
        swaps = [ScheduledSwap(hotstuff, options, height=9)]
        return Genesis("c", KEYS, engine=pbft, engine_options=options, swaps=swaps, majority_engines=[raft])

    assert (typed := genesis("PBFT", "HotStuff", "raft", "2s")).hash == genesis("pbft", "hotstuff", "raft", 2_000).hash
    assert Executed(1, engine="HotStuff").engine_choice == EngineChoice("hotstuff")
    assert ValidatorConfig(typed, "data", engine="HotStuff").engine == load_engine("HotStuff").name == "hotstuff"
    assert parse_fault("engine:Raft@1m") == parse_fault("engine:raft@60")
    with pytest.raises(ConfigurationError, match=r"retransmit_ms: '2M' is not an unambiguous duration"):
        check_genesis(genesis("PBFT", "HotStuff", "Raft", "2M"))


def test_another_engine_keeps_its_name_and_its_text():
    class Options(msgspec.Struct):
        wait_ms: int = 0
        label_ms: str = ""

    assert EngineChoice.of("MyEngine", {"wait_ms": "2s"}) == EngineChoice("MyEngine", '{"wait_ms":"2s"}')
    spec = msgspec.structs.replace(load_engine("pbft"), options_type=Options)
    assert options_in_numbers(spec, {"wait_ms": "2s", "label_ms": "2s"}) == {"wait_ms": 2_000, "label_ms": "2s"}


def test_a_stored_genesis_whose_majority_engine_has_capitals_keeps_its_hash(tmp_path):
    stored = "4808a13b64f17f7c782d8d36e41ee096eccb5c2eaa8f4fce751b0bc759b75565"  # from release 0.5.0
    write_genesis(genesis := Genesis("c", KEYS, engine="raft", majority_engines=["Raft"]), tmp_path / "genesis.toml")
    assert genesis.hash.hex() == replace(read_genesis(tmp_path / "genesis.toml")).hash.hex() == stored


def test_a_majority_engine_may_be_spelt_like_the_first_engine():
    typed, plain = (Genesis("c", KEYS, engine=name, majority_engines=[name]) for name in ("Raft", "raft"))
    assert typed.hash == plain.hash


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_cluster_swaps():
    async with Cluster.in_memory(4, Counter, engine="PBFT") as cluster:
        await cluster.swap_engine("HotStuff", {"retransmit_ms": "2s"})
        assert cluster.nodes[0].validator.status().engine == EngineChoice("hotstuff", '{"retransmit_ms":2000}')


def test_the_command_line(tmp_path):
    options = "--engine=HotStuff --engine-option=retransmit_ms=2s --term-ms=1m --max-payload-bytes=2MiB --swap=9=PBFT"
    bftkit("testnet", "new", tmp_path, "--embedded", "--validators=1", "--app-state=period_s=2s", *options.split())
    genesis = (home := Home(tmp_path / "n0")).config().genesis
    assert genesis.engine_choice == home.config().engine_choice == EngineChoice("hotstuff", '{"retransmit_ms":2000}')
    assert (genesis.term_ms, genesis.max_payload_bytes, genesis.app_state) == (60_000, 2 << 20, {"period_s": "2s"})
    assert bftkit("engine", "swap", "Raft", home.path, "--option=heartbeat_ms=1s")["options"] == {"heartbeat_ms": 1_000}
    bftkit("config", "set", home.path, "engine=PBFT", "leader_timeout_ms=2s", "--unset=engine_options")
    assert (home.config().engine, home.config().leader_timeout_ms) == ("pbft", 2_000)
    assert "unambiguous" in bftkit("testnet", "new", tmp_path / "y", "--max-payload-bytes=1M", code=2)["error"]
