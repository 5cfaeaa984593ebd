"""Whom a `Validator` admits, and what a full node can do without the validators."""

import time
from contextlib import ExitStack
from dataclasses import replace
from itertools import count
from types import SimpleNamespace

import anyio
import pytest

from benchmarks.bank import Bank, transfer
from bftkit import Genesis, Validator, ValidatorConfig
from bftkit.chain import Admission, Mempool, read_config, write_genesis
from bftkit.chain.formats.messages import CODEC, FetchBlocks, Status, Transactions
from bftkit.chain.network import dials, outboxes, roster, tls
from bftkit.chain.network.tls_stream import MESSAGE
from bftkit.chain.protocol import barrier, events
from bftkit.chain.protocol.handlers.messages import MESSAGE_HANDLERS
from bftkit.chain.runtime import admitter, driver, work
from bftkit.chain.storage.memory import MemoryStorage
from bftkit.errors import ConfigurationError, NoQuorum
from tests.chain.inside import (
    connections_of,
    driver_of,
    machine_of,
    perform,
    roster_of,
    store_of,
    transport_of,
    turns_of,
    workers_of,
)
from tests.chain.network.attacks import CLIENT_HELLO, EXPENSIVE_HELLO
from tests.chain.network.peers import KEYS, PATIENCE_S, PUBLIC, Node, dial, identity, is_answered, join, until
from tests.chain.test_operation import add
from tests.chain.test_validator import AsyncNotary

pytestmark = [pytest.mark.anyio, pytest.mark.network, pytest.mark.usefixtures("brief_inquiry")]

GENESIS = Genesis("closed", {PUBLIC[0]: 1})


def node(index, *seeds, application=None, genesis=GENESIS, **more) -> Validator:
    places = {"listen": "127.0.0.1:0", "seeds": [seed.address for seed in seeds], "leader_timeout_ms": 100}
    config = ValidatorConfig(genesis, MemoryStorage(), workers=0, **places | more)
    return Validator(config, KEYS[index], application or AsyncNotary(), mempool=getattr(application, "mempool", None))


async def test_a_stranger_learns_nothing_even_with_the_genesis():
    async with node(0, application=(notary := AsyncNotary())) as validator:
        await add(validator, notary, b"a trade secret")
        with ExitStack() as stack:
            for knock in (EXPENSIVE_HELLO, identity(network=GENESIS.hash).knock()):
                assert not await is_answered(dial(stack, validator, knock + CLIENT_HELLO))


async def test_a_validator_that_its_peers_refuse_logs_that_it_may_have_been_removed(caplog):
    genesis = Genesis("closed", dict.fromkeys(PUBLIC[:2], 1))
    async with Node(0, validators=1, network=genesis.hash) as peer, node(1, peer, genesis=genesis):
        await until(lambda: "removed it while it was down" in caplog.text)


async def test_a_strangers_claims_do_not_show_in_a_validators_status():
    with ExitStack() as stack:
        async with node(0, public=True) as validator:
            stream = await join(stack, validator, identity(network=GENESIS.hash))
            stream.write(MESSAGE, *map(CODEC.encode, (FetchBlocks(1), Status(99, first_block=99))))
            await until(lambda: validator.status().peers)
            assert not validator.status().waiting_on
            assert "pruned" not in validator.status().waiting_for


async def test_messages_wait_in_the_transport_while_a_turn_is_full_and_none_is_lost(monkeypatch):
    monkeypatch.setattr(driver, "MAX_TURN_MESSAGES", 4)
    with ExitStack() as stack:
        async with node(0, allowed_peers=[PUBLIC[7]]) as validator:
            stream, sizes = await join(stack, validator, identity(7, network=GENESIS.hash)), []
            ingress = turns_of(validator).ingress
            turn = ingress.turn

            def counted(inputs, *clocks):
                sizes.append(sum(isinstance(each, events.Received) for each in inputs))
                return turn(inputs, *clocks)

            monkeypatch.setattr(ingress, "turn", counted)
            stream.write(MESSAGE, *[CODEC.encode(Status(0))] * 600)
            await until(lambda: sum(sizes) == 600)
    assert max(sizes) == 4


@pytest.mark.parametrize("message", [Status(0), FetchBlocks(1)], ids=["turn", "reply"])
@pytest.mark.parametrize("index", [None, 7], ids=["stranger", "listed"])
async def test_the_work_for_a_peers_message_is_charged_to_its_budget(index, message, monkeypatch):
    def slow(*_):
        end = time.thread_time() + 0.1
        while time.thread_time() < end:
            pass
        seen.append(1)

    seen, charges, who = [], [], identity(index, network=GENESIS.hash)
    with ExitStack() as stack:
        async with node(0, public=True, allowed_peers=[PUBLIC[7]]) as validator:
            peers = roster_of(transport_of(validator))
            budget = peers.budgets[PUBLIC[7]] if index else peers.strangers
            stream = await join(stack, validator, who)
            await until(lambda: machine_of(validator).peers.connected)
            spend, budget.spend = budget.spend, lambda seconds: charges.append(seconds) or spend(seconds)
            monkeypatch.setitem(MESSAGE_HANDLERS, Status, slow)
            store_of(validator).reply = slow
            stream.write(MESSAGE, CODEC.encode(message))
            await until(lambda: seen and max(charges, default=0) > 0.09)


@pytest.mark.parametrize("index", [None, 7], ids=["stranger", "listed"])
async def test_queued_requests_are_not_read_from_the_disk_while_their_peer_has_no_credit(index, monkeypatch):
    class Watched(Node):
        async def wait_for_credit(self, peer):
            waits.append("begun")
            await super().wait_for_credit(peer)
            waits.append("ended")

    def ignore(*_):
        pass

    served, waits, who = [], [], identity(index)
    monkeypatch.setattr("bftkit.chain.network.budget.MAX_DEBT_S", 1e9)
    monkeypatch.setattr(outboxes, "time", SimpleNamespace(thread_time=count(step=1e6).__next__))  # each read is costly
    with ExitStack() as stack:
        async with Watched(0, public=True, allowed=[7]) as transport, anyio.create_task_group() as tasks:
            await join(stack, transport, who)
            await until(transport.peers)
            queues = outboxes.Outboxes(transport, SimpleNamespace(reply=served.append), tasks, ignore, ignore)
            for first in range(1, 9):
                queues.serve(events.Serve(who.record.key, FetchBlocks(first), is_validator=False))
            await until(lambda: len(waits) > 2 or len(served) > 1)
            await anyio.wait_all_tasks_blocked()
            assert served == [FetchBlocks(1)]
            assert waits == ["begun", "ended", "begun"]
            tasks.cancel_scope.cancel()


@pytest.mark.parametrize("kind", ["plain", "coroutine", "many"])
async def test_a_stranger_pays_for_admit(kind):
    def plain(_):
        clock[0] += 100
        return Admission()

    async def coroutine(value):
        return plain(value)

    async def many(values):
        return list(map(plain, values))

    clock, charges, notary = [0], [], AsyncNotary()
    admit = {"admit_many": many} if kind == "many" else {"admit": plain if kind == "plain" else coroutine}
    notary.mempool = Mempool(bytes, **admit, split=lambda payload: [])
    with ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
        patch.setattr(admitter, "thread_time", lambda: clock[0])
        patch.setattr(tls.TlsTransport, "charge", lambda self, peer, seconds: charges.append(seconds))
        async with node(0, application=notary, public=True) as validator:
            await (await notary.mempool.submit(b"own")).admitted()
            stream = await join(stack, validator, identity(network=GENESIS.hash))
            stream.write(MESSAGE, CODEC.encode(Transactions(0, (b"one", b"two"))))
            await until(lambda: validator.status().mempool_transactions == 3)
    assert [each for each in charges if each >= 50] == [100, 100]


async def test_the_time_of_a_worker_is_charged_to_the_sender():
    async with node(0) as validator:
        inputs, scope = [], events.Scope(GENESIS.hash, 0, 0, "pbft", b"", ())
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(work, "thread_time", count(step=2).__next__)
            patch.setattr(workers_of(validator), "submit", lambda _, run, items, done: done(list(map(run, items))))
            patch.setattr(driver_of(validator), "submit", inputs.append)
            perform(validator, events.Work(0, scope, [events.Received(PUBLIC[7], CODEC.encode(Status(0))), None]))
        assert [each.seconds for each in inputs] == [[2, 2]]
        roster_of(transport_of(validator)).strangers.spend = (charges := []).append
        machine_of(validator).context.meter.spend(PUBLIC[7], 2)
        validator.wake()  # the driver passes the charges on at the end of a turn
        await until(lambda: 2 in charges)


async def test_idle_strangers_do_not_lock_a_listed_full_node_out(caplog, monkeypatch):
    monkeypatch.setattr(tls, "MAX_STRANGERS", 8)
    with ExitStack() as stack:
        async with node(0, application=(notary := AsyncNotary()), public=True, allowed_peers=[PUBLIC[7]]) as validator:

            async def squat():
                for _ in range(9):
                    await join(stack, validator, identity(network=GENESIS.hash))

            await squat()
            async with node(7, validator) as full:
                await full.wait_for_height(await add(validator, notary, b"one"))
                place = connections_of(transport_of(validator))[PUBLIC[7]]
                await squat()
                await full.wait_for_height(await add(validator, notary, b"two"))
                assert connections_of(transport_of(validator))[PUBLIC[7]] is place
    assert "this validator is public" in caplog.text


async def test_an_edit_of_the_file_admits_a_candidate_and_an_assignment_disconnects_it(tmp_path, caplog):
    caplog.set_level("INFO")
    write_genesis(GENESIS, tmp_path / "genesis.toml")
    (file := tmp_path / "node.toml").write_text(text := 'listen = "127.0.0.1:0"\nworkers = 0\n')
    async with Validator(read_config(file), KEYS[0], notary := AsyncNotary()) as validator, node(7, validator) as new:
        height = await add(validator, notary, b"one")
        await until(lambda: f"add {PUBLIC[7].hex()} to allowed_peers" in caplog.text)
        assert new.status().height == 0
        file.write_text(f'{text}allowed_peers = ["{PUBLIC[7].hex()}"]\n')
        await new.wait_for_height(height)
        assert f"allowed_peers = ['{PUBLIC[7].hex()}']" in caplog.text
        validator.config = replace(validator.config, allowed_peers=())
        assert validator.peer_addresses == {}


async def test_a_full_node_behind_a_public_one_follows_but_its_barrier_says_why_it_fails():
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(dials, "MAX_BACKOFF_S", 0.1)
        patch.setattr(dials, "REFUSED_BACKOFF_S", 0.1)
        patch.setattr(barrier, "DIALLING_MS", 0)
        async with (
            node(0, application=(notary := AsyncNotary()), allowed_peers=[PUBLIC[6]]) as validator,
            node(6, validator, public=True) as sentry,
            node(7, sentry, listen=None) as full,
        ):
            await full.wait_for_height(height := await add(validator, notary, b"one"))
            for _ in range(2):
                with (
                    pytest.raises(NoQuorum, match=f"0 of 1 validators.*{PUBLIC[7].hex()}"),
                    anyio.fail_after(PATIENCE_S),
                ):
                    await full.barrier()
            assert "barrier" not in full.status().waiting_for
            validator.config = replace(validator.config, allowed_peers=PUBLIC[6:])
            await until(lambda: PUBLIC[0] in machine_of(full).peers.connected)
            assert await full.barrier() == height


async def test_an_expected_validator_catches_up_and_passes_a_barrier_until_another_replaces_it(monkeypatch, caplog):
    monkeypatch.setattr(roster, "FORMER_TICKS", 0)
    async with node(0, application=(notary := AsyncNotary())) as validator, node(7, validator) as new:
        height = await add(validator, notary, b"one")
        await until(lambda: f"add {PUBLIC[7].hex()} to allowed_peers" in caplog.text)
        validator.expect_validators([PUBLIC[7]])
        await new.wait_for_height(height)
        await until(lambda: PUBLIC[0] in machine_of(new).peers.connected)
        assert await new.barrier() == height
        validator.config = replace(validator.config, allowed_peers=[PUBLIC[5]])
        assert list(validator.peer_addresses) == [PUBLIC[7]]
        with pytest.raises(ConfigurationError, match="32-byte public keys"):
            validator.expect_validators([PUBLIC[6].hex()])
        validator.expect_validators([PUBLIC[6]])
        assert validator.peer_addresses == {}


async def test_a_validator_that_is_expected_before_the_start_submits_transactions():
    validator, bank = node(0, application=Bank()), Bank()
    validator.expect_validators({PUBLIC[0], PUBLIC[7]})
    async with validator, node(7, validator, application=bank):
        assert await (await bank.mempool.submit(transfer(KEYS[1], 0))).finalized()


async def test_a_full_node_behind_a_public_one_submits_transactions():
    banks = [Bank() for _ in range(3)]
    async with (
        node(0, application=banks[0], allowed_peers=[PUBLIC[6]]) as validator,
        node(6, validator, application=banks[1], public=True) as sentry,
        node(7, sentry, application=banks[2], listen=None),
    ):
        assert await (await banks[2].mempool.submit(transfer(KEYS[1], 0))).finalized() == 1
        assert PUBLIC[7] not in validator.status().peers


@pytest.mark.parametrize(
    ("values", "problem"),
    [
        ({"allowed_peers": [PUBLIC[0].hex()]}, "allowed_peers must be a list of public keys"),
        ({"allowed_peers": PUBLIC[0]}, "allowed_peers must be a list of public keys"),
        ({"allowed_peers": [b"short"]}, "must be 32 bytes, not 5"),
        ({"allowed_peers": [bytes(32)]}, "cannot contain 0{64}: .* small order"),
        ({"public": "false"}, "public must be true or false"),
    ],
)
def test_invalid_settings_are_refused(values, problem):
    with pytest.raises(ConfigurationError, match=problem):
        ValidatorConfig(GENESIS, "data", **values)
