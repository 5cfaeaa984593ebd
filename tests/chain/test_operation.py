"""What an operator relies on: files, metrics, logs, pruning, faults of the disk, and the restart of a halted chain."""

import asyncio
import threading
from contextlib import closing
from dataclasses import replace
from functools import partial, reduce
from random import Random

import anyio
import pytest
from prometheus_client import CollectorRegistry

from bftkit import ApplicationError, ConfigurationError, SigningKey, StorageError
from bftkit.chain import (
    Genesis,
    ScheduledSwap,
    Validator,
    ValidatorConfig,
    read_config,
    read_genesis,
    restart_genesis,
    verify_headers,
    write_genesis,
)
from bftkit.chain.formats.block import MAX_PAYLOAD_BYTES
from bftkit.chain.formats.messages import CODEC, EngineMessage
from bftkit.chain.monitoring import reporter
from bftkit.chain.network.memory import MemoryTransport
from bftkit.chain.protocol.key.inquiry import SILENCE_MS
from bftkit.chain.storage.store import ChainStore
from bftkit.errors import BlockPruned, CorruptLog, StorageFull
from bftkit.testing import LocalChain
from bftkit.testing.faults.disk import SimulatedDisk
from bftkit_raft.engine import RaftEngine
from tests.chain.inside import configs_of, database_of, store_of
from tests.chain.parts import public_key
from tests.chain.test_validator import GENESIS, KEY, AsyncNotary, Notary, alone, height_of, include
from tests.virtual_nodes import with_virtual_nodes

pytestmark = pytest.mark.anyio


async def add(validator: Validator, notary, payload: bytes) -> int:
    """Let a lone validator commit a payload, and return the block's height."""
    notary.pool.append(payload)
    validator.wake()
    return await height_of(validator, notary, payload)


async def until(condition) -> None:
    while not condition():
        await anyio.sleep(0.01)


# --- Files ----------------------------------------------------------------------------------------------------------


def test_a_genesis_survives_its_file(tmp_path):
    full = Genesis(
        'a "chain" ü',
        {KEY.public_key: 2**60},
        engine="hotstuff",
        engine_options={"rules": "three_chain", "retransmit_ms": 9},
        majority_engines=["raft", "solo"],
        term_ms=0,
        depth=4,
        empty_block_interval_ms=0,
        restarts=2,
        parent_hash=bytes(32),
        excluded=[b"\1" * 32],
        app_state={"a.b": {"": [1, "two", [False], {}]}, "validators": -(2**63), "text": '"\\\n\0\x7fü😀'},
    )
    for number, genesis in enumerate((GENESIS, full)):
        write_genesis(genesis, tmp_path / f"{number}.toml")
        assert read_genesis(tmp_path / f"{number}.toml").hash == genesis.hash
    assert read_genesis(tmp_path / "1.toml") == full
    with pytest.raises(ConfigurationError, match="exists"):
        write_genesis(full, tmp_path / "0.toml")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('majority_engines = "raft"', r'majority_engines must be a list of names, such as \["raft"\]'),
        ("majority_engines = true", "majority_engines must be a list of names"),
        ("depth = 0", "depth must be an integer from 1 to 16, not 0"),
        ("depth = 17", "depth must be an integer from 1 to 16, not 17"),
        ('term_ms = "soon"', "term_ms must be an integer from 0 to 86,400,000, not 'soon'"),
        ("app_state = { day = 2030-01-01 }", "app_state may contain only tables"),
        ("restarts = -1", "restarts must be an integer from 0"),
        ("empty_block_interval_ms = false", "empty_block_interval_ms must be an integer from 0"),
        ("empty_blocks = true", 'unknown key "empty_blocks"; did you mean "empty_block_interval_ms"'),
    ],
)
def test_an_invalid_genesis_file_is_named_with_its_fault(tmp_path, line, message):
    (tmp_path / "genesis.toml").write_text(f'chain_id = "a"\n{line}\n[validators]\n{KEY.public_key.hex()} = 1')
    with pytest.raises(ConfigurationError, match=rf"genesis\.toml: .*{message}"):
        read_genesis(tmp_path / "genesis.toml")


@pytest.mark.parametrize(("name", "value"), [("listen", 1), ("advertise", 1), ("seeds", [1]), ("seeds", 1)])
def test_an_address_is_a_string(name, value):
    with pytest.raises(ConfigurationError, match=f"{name} must be a .*string"):
        ValidatorConfig(GENESIS, "data", **{name: value})


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"engine": "paxos"}, "is not installed"),
        ({"engine": ["raft"]}, "name of its plugin"),
        ({"engine": "hotstuff"}, "not a crash-tolerant engine"),
        ({"engine_options": {"colour": 1}}, "invalid options for raft"),
        ({"engine_options": {"a": b""}}, "JSON values"),
        ({"engine_options": reduce(lambda inner, _: {"a": inner}, range(20_000), {})}, None),
        ({"validators": {b"short": 1}}, "validator 73686f7274"),
        ({"validators": None}, "must be a mapping"),
        ({"validators": {public_key(9): 1}}, "needs 1 to 256 validators"),
    ],
)
def test_an_application_can_check_a_change_before_it_returns_it(change, message):
    genesis = replace(GENESIS, majority_engines=["raft", "hotstuff"], excluded=[public_key(9)])
    validator = Validator(ValidatorConfig(genesis, "data"), KEY, Notary())
    usable = {"engine": "raft", "engine_options": None, "validators": {public_key(1): 1, public_key(9): 1}}
    validator.check_engine(**usable)
    with pytest.raises(ConfigurationError, match=message):
        validator.check_engine(**usable | change)


def test_a_class_is_not_an_application():
    class Empty:
        tip = propose = validate = execute = commit = print

    with pytest.raises(ConfigurationError, match="an instance of Empty, not the class"):
        Validator(ValidatorConfig(GENESIS, "data"), SigningKey.generate(), Empty)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('engin = "raft"', 'unknown key "engin"; did you mean "engine"'),
        ("engine = ", "line 1|end of document"),
        ('seeds = "a:1"', "seeds must be a list"),
        ("listen = 26656", "listen must be a string"),
        ("leader_timeout_ms = 1.5", "leader_timeout_ms must be an integer"),
        ('genesis = "other.toml"', r"cannot read .*other\.toml"),
        ('engine = "raft"\nengine_options = 3', "the options of raft must be a mapping"),
    ],
)
def test_an_invalid_file_is_named_with_its_fault(tmp_path, text, message):
    write_genesis(GENESIS, tmp_path / "genesis.toml")
    (tmp_path / "node.toml").write_text(text)
    with pytest.raises(ConfigurationError, match=rf"node\.toml: .*({message})"):
        read_config(tmp_path / "node.toml")


# --- Blocks ---------------------------------------------------------------------------------------------------------


async def test_blocks_can_be_read_followed_and_pruned(tmp_path):
    notary = Notary()
    notary.changes[b"prune"] = {"retain_height": 3}
    async with alone(notary, tmp_path) as validator:
        await add(validator, notary, b"one")
        await add(validator, notary, b"two")
        assert await validator.block(1) == notary.final[0]
        followed = []
        async for pair in (blocks := validator.blocks(1)):
            followed.append(pair)
            if len(followed) == 2:
                notary.pool += [b"prune", b"four"]
                validator.wake()
            elif len(followed) == 4:
                break
        await blocks.aclose()
        assert followed == notary.final
        with pytest.raises(BlockPruned, match="the first block of this node is 3"):
            await validator.block(2)
        assert [database_of(store_of(validator)).blob(height) is None for height in (1, 2, 3)] == [True, True, False]
    async with alone(notary, tmp_path) as validator:
        assert (validator.status().first_block, await validator.block(3)) == (3, notary.final[2])
    with pytest.raises(ApplicationError, match="tip returned height 0, but the first block of this node is 3"):
        async with alone(Notary(), tmp_path):
            pass


@pytest.mark.full
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_payload_may_have_sixteen_mebibytes(anyio_backend):
    applications = [AsyncNotary() for _ in range(3)]
    async with LocalChain(
        applications, [1, 1, 0], max_payload_bytes=MAX_PAYLOAD_BYTES, leader_timeout_ms=10_000
    ) as chain:
        height = await include(chain, bytes(MAX_PAYLOAD_BYTES))
        assert len((await chain.validators[2].block(height))[0].payload) == MAX_PAYLOAD_BYTES


@pytest.mark.slow
@pytest.mark.network
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_sixteen_mebibytes_cross_the_default_transport_and_a_real_disk(anyio_backend, tmp_path):
    genesis, notary = replace(GENESIS, max_payload_bytes=MAX_PAYLOAD_BYTES), AsyncNotary()
    async with Validator(
        ValidatorConfig(genesis, tmp_path / "a", listen="127.0.0.1:0", public=True), KEY, notary
    ) as first:
        await add(first, notary, bytes(MAX_PAYLOAD_BYTES))
        config = ValidatorConfig(genesis, tmp_path / "b", seeds=[first.address])
        async with Validator(config, SigningKey.generate(), AsyncNotary()) as second:
            assert len((await second.block(1))[0].payload) == MAX_PAYLOAD_BYTES


async def test_a_blocked_application_delays_no_heartbeat(monkeypatch):
    release, heartbeats, send = threading.Event(), [], MemoryTransport.send

    async def record(transport, peer, data):
        heartbeats.append(CODEC.decode(data))
        await send(transport, peer, data)

    class Blocked(Notary):
        def commit(self, block, certificate):
            heartbeats.append(None)
            release.wait()
            super().commit(block, certificate)

    async with LocalChain([Blocked(), Blocked()], engine="raft") as chain:
        try:
            for application in chain.applications:
                application.pool.append(b"one")
            chain.wake()
            await until(lambda: len(heartbeats) == 2)
            monkeypatch.setattr(MemoryTransport, "send", record)
            await until(lambda: sum(isinstance(each, EngineMessage) for each in heartbeats) >= 4)
            assert chain.validators[0].status().waiting_for == "the application's commit"
        finally:
            release.set()


# --- Faults of the disk and the key ---------------------------------------------------------------------------------


@pytest.mark.parametrize("free_bytes", [0, 700, 1_500])
async def test_a_full_disk_stops_the_validator_and_loses_nothing(free_bytes):
    disk, notary = SimulatedDisk(Random(0)), Notary()
    with pytest.raises(StorageFull, match=r"space|full"):
        async with alone(notary, disk) as validator:
            await add(validator, notary, b"one")
            disk.fill(free_bytes)
            for number in range(10):
                await add(validator, notary, b"%d" % number)
    disk.make_room()
    async with alone(notary, disk) as validator:
        await add(validator, notary, b"last")
    verify_headers(GENESIS, [(block.header, certificate) for block, certificate in notary.final])
    assert [block.height for block, _ in notary.final] == list(range(1, len(notary.final) + 1))


async def test_a_damaged_log_is_refused_and_left_as_it_is(tmp_path):
    async with alone(notary := Notary(), tmp_path) as validator:
        await add(validator, notary, b"marker")
    [segment] = [path for path in tmp_path.rglob("log/*/*") if b"marker" in path.read_bytes()]
    segment.write_bytes(damaged := segment.read_bytes().replace(b"marker", b"Marker"))
    with pytest.raises(CorruptLog, match=segment.name):
        async with alone(notary, tmp_path):
            pass
    assert segment.read_bytes() == damaged


class ExternalKey:
    public_key = KEY.public_key

    def __init__(self, sign) -> None:
        self.sign = sign


def unplugged(data):
    raise OSError("no token")


@pytest.mark.parametrize(
    ("sign", "message"),
    [(unplugged, "cannot sign: no token"), (SigningKey(b"\1" * 32).sign, "do not match its public key")],
)
async def test_a_failing_signer_gives_a_warning_and_signs_again_later(sign, message, caplog):
    async with alone(notary := Notary(), key=(key := ExternalKey(sign)), leader_timeout_ms=100) as validator:
        notary.pool.append(b"one")
        validator.wake()
        await until(lambda: message in caplog.text and "a key that can sign" in validator.status().waiting_for)
        key.sign = KEY.sign
        await validator.wait_for_height(1)


async def test_a_node_whose_key_fails_at_the_start_says_why_it_has_no_peers(tmp_path):
    async with Validator(ValidatorConfig(GENESIS, tmp_path), ExternalKey(unplugged), Notary()) as validator:
        await until(lambda: any("before it can connect" in each.text for each in validator.status().troubles))


@pytest.mark.slow
async def test_a_lone_validator_listens_for_its_peers_only_once_its_key_has_let_it_connect(tmp_path):
    config = ValidatorConfig(GENESIS, tmp_path, allowed_peers=[public_key(7)])
    key, notary = ExternalKey(unplugged), Notary()
    notary.pool.append(b"one")
    async with Validator(config, key, notary) as validator:
        await anyio.sleep(SILENCE_MS / 1_000 + 1)
        key.sign, plugged_at = KEY.sign, anyio.current_time()
        await validator.wait_for_height(1)
        assert anyio.current_time() - plugged_at > SILENCE_MS / 1_000 - 1


async def test_a_hung_key_blocks_neither_the_start_nor_the_event_loop_nor_the_stop(tmp_path):
    released, threads = threading.Event(), []

    def hang(data):
        threads.append(threading.get_ident())
        released.wait(120)

    config, notary = ValidatorConfig(GENESIS, tmp_path, leader_timeout_ms=100), Notary()
    notary.pool.append(b"one")
    try:
        async with Validator(config, ExternalKey(hang), notary) as validator:
            await until(lambda: "has not answered" in validator.status().waiting_for)
        assert len(threads) <= 2, "the transport and the state machine ask once each"
        assert threading.get_ident() not in threads
    finally:
        released.set()


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_cancellation_in_the_application_is_an_error(anyio_backend, tmp_path):
    class Cancelled(Notary):
        async def execute(self, block):
            raise asyncio.CancelledError

    with pytest.raises(ApplicationError, match=r"execute raised .* has been cancelled"):
        async with alone(notary := Cancelled(), tmp_path) as validator:
            await add(validator, notary, b"one")


# --- Monitoring -----------------------------------------------------------------------------------------------------


async def test_a_new_validator_takes_the_place_of_a_stopped_one_in_a_registry():
    registry, other_key = CollectorRegistry(), SigningKey.generate()
    live = partial(registry.get_sample_value, "bftkit_chain_live", {"chain_id": GENESIS.chain_id})
    alone(Notary()).export_metrics(registry)  # it never starts
    for key in (KEY, KEY, other_key):
        async with alone(Notary(), key=key) as validator:
            validator.export_metrics(registry)
            with pytest.raises(ValueError, match="Duplicated"):
                alone(Notary(), key=key).export_metrics(registry)
            assert live() == 1
        assert live() == 0


@with_virtual_nodes
async def test_metrics_and_the_log_name_an_absent_validator(monkeypatch, caplog):
    monkeypatch.setattr(reporter, "WATCH_INTERVAL_S", 0.01)
    monkeypatch.setattr(reporter, "REPORT_INTERVAL_S", 0.05)
    registry = CollectorRegistry()

    async def value(name, **labels):
        sample = registry.get_sample_value
        return await anyio.to_thread.run_sync(sample, f"bftkit_chain_{name}", {"chain_id": "local", **labels})

    async with LocalChain([AsyncNotary() for _ in range(4)], leader_timeout_ms=200, term_ms=0) as chain:
        await chain.stop(3)
        for number in range(8):
            await include(chain, b"%d" % number)
        absent = chain.public_keys[3]
        # Two suspicions replace a leader, so the third validator may never get to its own.
        observer = max(chain.validators.values(), key=lambda each: each.status().missed_proposals[absent])
        observer.export_metrics(registry)
        status = observer.status()
        assert status.missed_votes[absent] > 0 < status.missed_proposals[absent]
        assert await value("missed_votes_total", validator=absent.hex()) == status.missed_votes[absent]
        scraped = await value("missed_proposals_total", validator=absent.hex())  # it may grow meanwhile
        assert status.missed_proposals[absent] <= scraped <= observer.status().missed_proposals[absent]
        assert await value("missed_votes_total", validator=chain.public_keys[1].hex()) == 0
        assert (await value("height"), await value("engine", engine="pbft")) == (status.height, 1)
        await chain.stop(2 if observer is chain.validators[0] else 0)
        await until(
            lambda: any(
                getattr(each, "event", "") == "stalled" and absent.hex()[:12] in each.detail for each in caplog.records
            )
        )
    assert await value("live") == 0


# --- A halted chain -------------------------------------------------------------------------------------------------


async def swap_to_a_dead_engine(chain, monkeypatch) -> int:
    """Return the last height, which all applications must have reached although the next epoch cannot start."""

    def build(*arguments):
        raise ZeroDivisionError

    monkeypatch.setattr(RaftEngine, "start", build)
    chain.configure("raft")
    validators = chain.validators.values()
    await until(lambda: all("ZeroDivisionError" in each.status().waiting_for for each in validators))
    [height] = {each.status().height for each in validators}
    return height


@pytest.mark.parametrize("cause", ["lost power", "dead engine"])
async def test_a_halted_chain_continues_under_a_new_id(cause, monkeypatch):
    chain = LocalChain([AsyncNotary() for _ in range(4)])
    stakes = dict.fromkeys(chain.public_keys, 1)
    for application in chain.applications:
        application.changes = {payload: {"validators": stakes} for payload in (b"", b"before", b"after")}
    async with chain:
        height = await include(chain, b"before")
        if cause == "dead engine":
            height = await swap_to_a_dead_engine(chain, monkeypatch)
        configs = [validator.config for validator in chain.validators.values()]
        with pytest.raises(StorageError, match="locked"):
            restart_genesis(configs[0], chain.public_keys[0], chain_id="local-2")
    survivors = range(2 if cause == "lost power" else 4)
    arguments = {"without": chain.public_keys[2:]} if cause == "lost power" else {"engine": "hotstuff"}
    genesis = common_restart_genesis(chain, survivors, chain_id="local-2", **arguments)
    assert (genesis.initial_height, genesis.parent_hash) == (height + 1, chain.applications[0].final[-1][0].hash)

    del chain.applications[len(survivors) :]
    configs_of(chain)[:] = [replace(config, genesis=genesis) for config in configs]
    async with chain:
        await include(chain, b"after")
        await include(chain, b"later")
        status = chain.validators[0].status()
        assert (len(status.validators), status.swap_requests) == (len(survivors), {})
    pairs = [(block.header, certificate) for block, certificate in chain.applications[1].final[height:]]
    trusted = verify_headers(genesis, pairs)
    assert (trusted.header.chain_id, trusted.header.engine.name) == ("local-2", arguments.get("engine", "pbft"))
    assert trusted.result.app_hash == chain.applications[0].app_hash


def common_restart_genesis(chain, nodes, **arguments) -> Genesis:
    """Return the new genesis, which must be the same on all these nodes."""
    made = [restart_genesis(configs_of(chain)[node], chain.public_keys[node], **arguments) for node in nodes]
    [genesis] = {each.hash: each for each in made}.values()
    return genesis


class Salted(AsyncNotary):
    """Its result depends on a local value."""

    salt = b""

    async def execute(self, block):
        result = await super().execute(block)
        return replace(result, app_hash=result.app_hash + self.salt)


async def test_split_votes_halt_the_chain_until_a_new_genesis_under_the_same_id(caplog):
    def is_split() -> bool:
        text = "a new genesis from `bftkit genesis restart`, because the results for block 2 differ"
        return all(validator.status().waiting_for == text for validator in chain.validators.values())

    async with (chain := LocalChain([Salted() for _ in range(4)], leader_timeout_ms=200)):
        assert await include(chain, b"before") == 1
        for node, application in enumerate(chain.applications):
            application.salt = bytes(node % 2)
            application.pool.append(b"split")
        chain.wake()
        await until(lambda: is_split() and "repair the applications, and restart the chain" in caplog.text)
    for application in chain.applications:
        application.salt = b""
    async with chain:  # the repair alone is not enough, because no key signs a second result
        await until(lambda: is_split() and "has already signed another result for height 2" in caplog.text)
    assert [len(application.final) for application in chain.applications] == [1] * 4

    genesis, old = common_restart_genesis(chain, range(4)), configs_of(chain)[1]
    assert (genesis.chain_id, genesis.restarts, genesis.initial_height) == ("local", 1, 2)
    configs_of(chain)[:] = [replace(config, genesis=genesis) for config in configs_of(chain)]
    async with chain:
        assert await include(chain, b"split") == 2
    block, certificate = chain.applications[1].final[1]
    assert verify_headers(genesis, [(block.header, certificate)]).result.app_hash == chain.applications[0].app_hash
    assert "signed two results" not in caplog.text
    with closing(ChainStore(old.data_dir, old.genesis, chain.public_keys[1])) as store:
        assert store.live.vote is not None and store.live.vote.result.app_hash == certificate.result.app_hash + b"\0"


async def test_a_restart_keeps_the_app_state(tmp_path):
    config = ValidatorConfig(replace(GENESIS, app_state={"owner": "alice"}), tmp_path, workers=0)
    async with Validator(config, KEY, notary := Notary()) as validator:
        await add(validator, notary, b"one")
    assert restart_genesis(config, KEY.public_key).app_state == {"owner": "alice"}


async def test_a_restart_keeps_only_the_swaps_that_are_still_to_come_also_if_it_sets_the_time_back(tmp_path):
    swaps = [ScheduledSwap("raft", time_ms=5_000), ScheduledSwap("hotstuff", height=9)]
    config = ValidatorConfig(replace(GENESIS, swaps=swaps), tmp_path, workers=0)
    async with Validator(config, KEY, notary := Notary()) as validator:
        await add(validator, notary, b"one")
    genesis = restart_genesis(config, KEY.public_key, time_ms=1_000)
    assert (genesis.engine, genesis.swaps, genesis.time_ms) == ("raft", (swaps[1],), 1_000)


async def test_a_restart_refuses_what_cannot_work(tmp_path):
    async with alone(Notary(), tmp_path) as validator:
        config = validator.config
    for arguments, message in (
        ({"chain_id": ""}, "chain_id must have"),
        ({"without": [b"bob"]}, "must be a list of 32-byte public keys"),
        ({"without": [KEY.public_key]}, "needs 1 to 256 validators"),
        ({"engine_options": {}}, "needs an engine"),
        ({"engine": "paxos"}, "is not installed"),
    ):
        with pytest.raises(ConfigurationError, match=message):
            restart_genesis(config, KEY.public_key, **arguments)
    with pytest.raises(StorageError, match="no blocks found"):
        restart_genesis(replace(config, data_dir=tmp_path / "empty"), KEY.public_key)


@pytest.mark.network
async def test_a_cancellation_is_not_its_own_context(tmp_path):
    """An `AsyncExitStack` around the validator would follow such a chain of exceptions forever."""
    with anyio.CancelScope() as scope:
        try:
            async with Validator(ValidatorConfig(GENESIS, tmp_path, listen="127.0.0.1:0"), KEY, Notary()):
                scope.cancel()
                await anyio.sleep_forever()
        except anyio.get_cancelled_exc_class() as error:
            is_own_context = error.__context__ is error
            raise
    assert not is_own_context
