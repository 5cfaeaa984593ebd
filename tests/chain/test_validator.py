"""`Validator` as node software uses it, in a real event loop."""

import threading
from collections import Counter
from contextlib import asynccontextmanager
from dataclasses import replace
from hashlib import sha256
from itertools import count
from types import SimpleNamespace

import anyio
import pytest

from bftkit import ApplicationError, ConfigurationError, NotReady, SigningKey, StateDiverged, StorageError
from bftkit.chain import Executed, Genesis, Validator, ValidatorConfig, verify_headers
from bftkit.chain.formats.messages import CODEC, MAX_REQUESTS, FetchBlocks
from bftkit.chain.network.outboxes import MAX_OUTBOXES, Outboxes
from bftkit.chain.network.send_queue import MAX_QUEUED_MESSAGES
from bftkit.chain.protocol.events import Serve
from bftkit.chain.runtime.driver import MAX_TURN_MESSAGES
from bftkit.chain.storage.memory import MemoryStorage
from bftkit.testing import LocalChain
from tests.chain.inside import turns_of

pytestmark = pytest.mark.anyio

KEY = SigningKey(bytes(32))
GENESIS = Genesis("alone", {KEY.public_key: 1})


def alone(application, place=None, transport=None, key=KEY, genesis=GENESIS, **settings) -> Validator:
    config = ValidatorConfig(genesis, place or MemoryStorage(), **settings)
    return Validator(config, key, application, transport=transport or NoPeers())


class Notary:
    """Hashes payloads into its state. `changes` has further arguments of `Executed` for some payloads."""

    def __init__(self) -> None:
        self.pool: list[bytes] = []
        self.final = []
        self.app_hash = self.executed_hash = b""
        self.changes = {}

    def tip(self):
        return len(self.final)

    def propose(self, context):
        return next((each for each in self.pool if all(each != block.payload for block in context.pending)), None)

    def validate(self, block, pending):
        return block.payload != b"forged"

    def execute(self, block):
        self.pool = [each for each in self.pool if each != block.payload]
        self.executed_hash = sha256(self.app_hash + block.payload).digest() if block.payload else self.app_hash
        return Executed(block.height, self.executed_hash, **self.changes.get(block.payload, {}))

    def commit(self, block, certificate):
        self.final.append((block, certificate))
        self.app_hash = self.executed_hash


class AsyncNotary(Notary):
    async def validate(self, block, pending):
        await anyio.lowlevel.checkpoint()
        return super().validate(block, pending)

    async def execute(self, block):
        return super().execute(block)

    async def commit(self, block, certificate):
        super().commit(block, certificate)


class NoPeers:
    def peers(self):
        return ()

    async def send(self, peer, data):
        raise AssertionError("a lone validator has no peer")

    async def receive(self):
        await anyio.sleep_forever()


async def height_of(validator: Validator, notary, payload: bytes) -> int:
    """Wait until a node has committed a payload, and return the block's height."""
    while not (heights := [block.height for block, _ in notary.final if block.payload == payload]):
        await validator.wait_for_height(validator.status().height + 1)
    await validator.wait_for_height(heights[0])
    return heights[0]


async def include(chain, payload: bytes) -> int:
    """Give a payload to all nodes, and wait until the running ones have committed it."""
    for application in chain.applications:
        application.pool.append(payload)
    chain.wake()
    node = min(chain.validators)
    height = await height_of(chain.validators[node], chain.applications[node], payload)
    await chain.wait_for_height(height)
    return height


async def until_engine(chain, engine: str) -> None:
    for validator in chain.validators.values():
        while validator.status().engine.name != engine:
            await validator.wait_for_height(validator.status().height + 1)


@pytest.mark.fast
@pytest.mark.parametrize("notary", [Notary, AsyncNotary])
async def test_a_chain_with_stake_is_swapped_through_all_engines_and_verifies_offline(notary):
    async with LocalChain([notary() for _ in range(5)], [3, 4, 4, 4, 0]) as chain:
        stakes = dict(zip(chain.public_keys, [4, 4, 4, 0, 4], strict=True))
        for application in chain.applications:
            application.changes[b"stake"] = {"validators": stakes}
        await include(chain, b"stake")
        assert [validator.status().power for validator in chain.validators.values()] == [4, 4, 4, 0, 4]
        await chain.stop(1)
        for engine in ("raft", "hotstuff"):
            chain.configure(engine)
            await until_engine(chain, engine)
            height = await include(chain, engine.encode())
        await chain.start(1)
        await chain.wait_for_height(height)
    final = chain.applications[1].final
    assert [block.hash for block, _ in final] == [block.hash for block, _ in chain.applications[3].final]
    trusted = verify_headers(chain.genesis, [(block.header, certificate) for block, certificate in final])
    assert (trusted.header.engine.name, trusted.result.app_hash) == ("hotstuff", chain.applications[0].app_hash)


async def test_the_status_shows_the_requests_and_the_tolerated_faults():
    async with LocalChain([Notary() for _ in range(5)], engine="raft") as chain:
        validator = chain.validators[1]
        validator.config = replace(validator.config, engine="pbft", engine_options={"retransmit_ms": 200})
        while not (status := chain.validators[0].status()).swap_requests:
            await anyio.sleep(0.01)
        assert {key: str(request.engine) for key, request in status.swap_requests.items()} == {
            validator.public_key: 'pbft {"retransmit_ms":200}'
        }
        assert (status.engine.name, status.tolerated_crashes, status.tolerated_byzantine) == ("raft", 1, 0)


async def test_one_validator_is_a_chain_and_continues_from_its_directory(tmp_path):
    first, rebuilt = Notary(), Notary()
    async with alone(first, tmp_path) as validator:
        first.pool.append(b"one")
        thread = threading.Thread(target=validator.wake)
        thread.start()
        thread.join()  # blocks the event loop, so `wake` must not wait for it
        await validator.wait_for_height(1)
        with pytest.raises(StorageError, match="is locked"):
            async with alone(rebuilt, tmp_path):
                pass
    with pytest.raises(NotReady):
        await validator.wait_for_height(2)
    async with alone(rebuilt, tmp_path) as validator:
        await validator.wait_for_height(1)
    assert rebuilt.final == first.final
    with pytest.raises(StorageError, match="belongs to another genesis"):
        async with alone(Notary(), tmp_path, genesis=replace(GENESIS, engine="raft")):
            pass


def raising(*arguments):
    raise KeyError("balance")


HALF: dict = {KEY.public_key: 0.5}

FAULTS = {
    "tip must return the height of the last committed block, not None": ("tip", lambda: None),
    "validate must return True or False, not None": ("validate", lambda block, pending: None),
    r"execute must return Executed\(1": ("execute", lambda block: Executed(0)),
    "execute raised KeyError at height 1": ("execute", raising),
    "commit raised KeyError at height 1": ("commit", raising),
    "parameters must be a BlockParameters": ("execute", lambda _: Executed(1, parameters=HALF)),
    "needs 1 to 256 validators with power": ("execute", lambda _: Executed(1, validators={KEY.public_key: 0})),
    "a power must be an integer": ("execute", lambda _: Executed(1, validators=HALF)),
    "must be 32 bytes, not 3": ("execute", lambda _: Executed(1, validators={b"bob": 1})),
    r"at most 2\*\*60": ("execute", lambda _: Executed(1, validators={KEY.public_key: 2**60 + 1})),
    "engine 'paxos' is not installed": ("execute", lambda _: Executed(1, engine="paxos")),
    "invalid options for raft": ("execute", lambda _: Executed(1, engine="raft", engine_options={"speed": 1})),
}


@pytest.mark.parametrize("message", FAULTS)
@pytest.mark.quick("*")
async def test_a_fault_of_the_application_is_a_clear_error_and_loses_nothing(message):
    chain = LocalChain([broken := Notary()])
    setattr(broken, *FAULTS[message])
    broken.pool.append(b"one")
    with pytest.raises(ApplicationError, match=message):
        async with chain:
            await chain.wait_for_height(100)
    chain.applications[0] = Notary()
    async with chain:
        await include(chain, b"two")


async def test_an_exception_in_validate_is_a_logged_refusal_even_of_the_own_block(caplog):
    class Flaky(Notary):
        calls = count()

        def validate(self, block, pending):
            return next(self.calls) > 0 or raising()

    async with LocalChain([Flaky()], leader_timeout_ms=200) as chain:
        assert await include(chain, b"one") == 1
    assert "for height 1: validate raised KeyError at height 1" in caplog.text


def test_an_application_that_only_has_finalize_is_referred_to_the_adapter():
    class Finalizing:
        tip = propose = validate = finalize = print

    with pytest.raises(ConfigurationError, match="a Finalizing, lacks execute, commit; wrap it in DeferredExecution"):
        alone(Finalizing())


async def test_a_diverging_application_fails_the_test():
    applications = [Notary() for _ in range(4)]
    applications[2].app_hash = b"other"
    theirs, ours = sha256(b"one").hexdigest(), sha256(b"otherone").hexdigest()
    with pytest.raises(StateDiverged, match=f"app hash of block 1 is {theirs}, but this application has {ours}"):
        async with LocalChain(applications) as chain:
            await include(chain, b"one")
    assert applications[2].final == []


async def test_a_configuration_that_cannot_work_is_refused_at_once():
    async with LocalChain([Notary(), Notary()]) as chain:
        validator = chain.validators[0]
        for changes, message in (
            ({"engine": "rafd"}, "did you mean 'raft'"),
            ({"engine": "raft", "engine_options": {"heartbeat_ms": 0}}, "heartbeat_ms must be between"),
            ({"engine": "solo"}, "cannot run with these 2 validators"),
            ({"leader_timeout_ms": 100}, "only engine, engine_options, .* can change"),
        ):
            with pytest.raises(ConfigurationError, match=message):
                validator.config = replace(validator.config, **changes)
        assert validator.config.engine is None


class Flood:
    """A transport on which ever new strangers request blocks, and never take a message."""

    def __init__(self, messages: int) -> None:
        self.numbers = count()
        self.messages = messages
        self.started, self.ended = anyio.Event(), anyio.Event()

    def peers(self):
        # A lone validator that starts would wait for the answer of a peer.
        return [number.to_bytes(32) for number in range(self.messages + 1)] if self.started.is_set() else []

    async def send(self, peer, data):
        await anyio.sleep_forever()

    async def receive(self):
        await self.started.wait()
        if (number := next(self.numbers)) == self.messages:
            self.ended.set()
            await anyio.sleep_forever()
        return (number + 1).to_bytes(32), CODEC.encode(FetchBlocks(1))


async def test_peers_that_take_no_reply_stop_nothing():
    notary, flood = Notary(), Flood(300)
    notary.pool.append(b"payload")
    async with alone(notary, transport=flood, leader_timeout_ms=3_600_000) as validator:
        await validator.wait_for_height(1)
        flood.started.set()
        await flood.ended.wait()
        notary.pool.append(b"later")
        validator.wake()
        await validator.wait_for_height(2)


@asynccontextmanager
async def slow_outboxes(peers):
    """Yield outboxes whose peers take nothing before the end of the block, and the count of what each then gets."""

    async def send(peer, data):
        received[peer] += 1

    def ignore(*_):
        pass

    received = Counter()
    transport = SimpleNamespace(peers=lambda: peers, send=send)
    store = SimpleNamespace(reply=lambda request: b"reply")
    async with anyio.create_task_group() as tasks:
        yield Outboxes(transport, store, tasks, ignore, ignore), received


async def test_few_peers_have_requests_queued_and_each_has_few():
    peers = [number.to_bytes(32) for number in range(2 * MAX_OUTBOXES)]
    async with slow_outboxes(set(peers)) as (outboxes, received):
        for number, peer in enumerate(peers, 1):
            outboxes.serve(Serve(peers[0], FetchBlocks(number), is_validator=False))
            outboxes.serve(Serve(peer, FetchBlocks(1), is_validator=False))
    assert len(received) == MAX_OUTBOXES
    assert received[peers[0]] == MAX_REQUESTS + 1


async def test_the_transport_waits_while_a_turn_is_full():
    class Eager(NoPeers):
        most = 0
        received = count()

        async def receive(self):
            self.most = max(self.most, len(turns_of(validator).inputs))
            if next(self.received) == 3 * MAX_TURN_MESSAGES:
                ended.set()
                await anyio.sleep_forever()
            return bytes(32), b"nonsense"

    ended, transport = anyio.Event(), Eager()
    validator = alone(Notary(), transport=transport)
    async with validator:
        await ended.wait()
    assert transport.most < MAX_TURN_MESSAGES


async def test_messages_for_a_peer_that_takes_none_are_dropped():
    messages = {b"1" * 32: b"x", b"2" * 32: bytes(1 << 20)}
    async with slow_outboxes(messages) as (outboxes, received):
        for peer, data in messages.items():
            for _ in range(2 * MAX_QUEUED_MESSAGES):
                outboxes.send((peer,), data)
    assert [received[peer] for peer in messages] == [MAX_QUEUED_MESSAGES, 6]


async def test_a_failed_send_is_a_lost_message(caplog):
    class Broken(NoPeers):
        def peers(self):
            return [bytes(32)]

        async def send(self, peer, data):
            raise anyio.BrokenResourceError

    notary = Notary()
    notary.pool.append(b"one")
    async with alone(notary, transport=Broken()) as validator:
        await validator.wait_for_height(1)
    assert "cannot send to 000000000000: BrokenResourceError" in caplog.text
