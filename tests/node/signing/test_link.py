"""Nodes with a signer: its absence, twins, a new key, and votes from before it."""

import re
import shutil
import signal
from contextlib import AsyncExitStack
from functools import partial

import anyio
import pytest
from prometheus_client import CollectorRegistry

from bftkit import ConfigurationError, Node, NotReady
from bftkit.admin.member_changes import with_key, with_leader_share
from bftkit.admin.node_dir import keys_dir
from bftkit.admin.operator import Operator
from bftkit.admin.signers import new_signer
from bftkit.admin.testnet import NewCluster, choose_ports, write_testnet
from bftkit.client.reconfigure import ChangeConditions
from bftkit.client.status.causes import diagnose
from bftkit.core.statement import Statement
from bftkit.node.reconfig.rotated_keys import write_rotated_key
from bftkit.node.signing.channel import SignerHello, dial_signer
from bftkit.node.signing.link import SignerLink
from bftkit.protocol.wire.auth import SigningKey
from bftkit.replication.member.signing import SigningQueue
from bftkit.replication.signer.messages import SignRefusal, SignRequest
from tests.integration.signer_cluster import write_signer
from tests.machines import KeyValue, add
from tests.node.signing.parts import ANSWERS, PATIENCE_S, config_of, running, short_dir, until
from tests.node.signing.test_service import signer_process

pytestmark = pytest.mark.anyio
ONE_LOOP = pytest.mark.parametrize("anyio_backend", ["asyncio"])
FAILPOINTS = ("wal.before_write", "wal.before_fsync", "wal.after_fsync", "signer.before_sign", "signer.before_answer")
"""The steps of one vote."""


@pytest.fixture
def net():
    with short_dir() as directory:
        write_testnet(directory / "net", NewCluster(base_port=0))
        yield directory / "net"


async def started(opened, net, count=4):
    nodes = [await opened.enter_async_context(Node.open(net / f"n{number}", KeyValue())) for number in range(count)]
    with anyio.fail_after(PATIENCE_S):
        for node in nodes:
            await node.ready()
    return nodes


async def commit(node):
    return await node.submit(add(b"count", 1), timeout=PATIENCE_S)


async def change(net, nodes, next_config):
    async with Operator.open(net, timeout=PATIENCE_S) as operator:
        record = await operator.change(next_config, ChangeConditions(), timeout=PATIENCE_S)
    await until(lambda: all(node.runtime.settings.epoch == record.epoch for node in nodes))


def metric(node, name):
    node.export_metrics(registry := CollectorRegistry())
    return registry.get_sample_value(name, {"cluster_id": "testnet", "member": node.name})


async def test_a_member_is_silent_without_its_signer_and_goes_on_with_a_new_key(net):
    write_signer(net / "s1", net / "n1", "tls")
    async with AsyncExitStack() as opened:
        async with running(net / "s1"):
            nodes = _, node, _, other = await started(opened, net)
            await commit(node)
        await until(lambda: "cannot connect" in node.runtime.why_not_ready())
        assert ((await node.status()).signer, metric(node, "bftkit_signer_up")) == ("silent", 0)
        assert ((await other.status()).signer, metric(other, "bftkit_signer_up")) == (None, None)
        causes = diagnose([await each.status() for each in nodes]).causes
        assert [cause.members for cause in causes if "gets no signatures" in cause.text] == [("n1",)]
        await commit(other)
        async with running(net / "s1"):
            await until(lambda: metric(node, "bftkit_signer_up"))
            write_rotated_key(keys_dir(net / "s1"), key := SigningKey.generate())
            await change(net, nodes, partial(with_key, name="n1", public_key=key.public_key))
            await other.close()  # the quorum needs n1 from here on
            await commit(node)
            assert metric(node, "bftkit_signer_refusals_total") == 0 < metric(node, "bftkit_signer_answers_total")


@ONE_LOOP
async def test_a_dry_run_and_a_change_name_a_signer_that_is_gone(net):
    write_signer(net / "s1", net / "n1")
    heavier = partial(with_leader_share, name="n0", share=2)
    async with AsyncExitStack() as opened:
        async with running(net / "s1"):
            _, node, _, _ = await started(opened, net)
        await until(lambda: "cannot connect" in node.runtime.why_not_ready())
        operator = await opened.enter_async_context(Operator.open(net, timeout=PATIENCE_S))
        answers = await operator.dry_run(await operator.plan(heavier, ChangeConditions()))
        assert [name for name, answer in answers.items() if "signer" in (answer["problem"] or "")] == ["n1"]
        await operator.request_change(heavier, ChangeConditions(), timeout=PATIENCE_S)
        await until(node.runtime.changes.phase)
        assert re.match("preparing, but .*signer", (await node.status()).change)
        async with running(net / "s1"):
            await until(lambda: node.runtime.settings.epoch == 1)


async def test_a_start_waits_for_the_signer_and_can_be_stopped(net):
    write_signer(net / "s0", net / "n0")
    node = Node.open(net / "n0", KeyValue())
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(node.__aenter__)
        await until(lambda: "waits for its signer at unix:" in node.runtime.why_not_ready())
        assert (metric(node, "bftkit_live"), metric(node, "bftkit_signer_up")) == (1, 0)
        node.stop()
    await node.close()


@ONE_LOOP
async def test_a_start_waits_for_the_key_of_its_epoch_and_needs_no_earlier_one(net):
    write_signer(net / "s3", net / "n3")
    key = SigningKey.generate()
    async with AsyncExitStack() as opened:
        async with running(net / "s3"):
            node = await Node.open(net / "n3", KeyValue()).__aenter__()
            opened.callback(node.stop)
            others = await started(opened, net, 3)
            await until(lambda: not node.runtime.why_not_ready())
            await change(net, others, partial(with_key, name="n3", public_key=key.public_key))
            await until(lambda: node.runtime.failure)
            with pytest.raises(NotReady, match="missing signer certificate"):
                await node.close()
            node, tasks = Node.open(net / "n3", KeyValue()), await opened.enter_async_context(anyio.create_task_group())
            tasks.start_soon(node.__aenter__)
            opened.push_async_callback(node.close)
            await until(lambda: f"unusable key on the signer: {key.public_key.hex()}" in node.runtime.why_not_ready())
        write_rotated_key(keys_dir(net / "s3"), key)
        (net / "s3/keys/consensus.key").unlink()
        async with running(net / "s3"):
            await until(lambda: not node.runtime.why_not_ready())
            await others[2].close()  # the quorum needs n3 from here on
            await commit(node)


@pytest.fixture
def signed(monkeypatch):
    """The contents for which any node has got a signature, by slot."""
    contents, release = {}, SigningQueue._release

    def recording(self, request, answer):
        for statement, result in zip(request.statements, answer.results, strict=True):
            if isinstance(result, bytes):
                contents.setdefault(statement.slot, set()).add(statement.content)
        release(self, request, answer)

    monkeypatch.setattr(SigningQueue, "_release", recording)
    return contents


def twinned(net, name):
    """Each twin has its own copy of the other members, which would otherwise stop it before its signer has to."""
    write_signer(net.parent / "signer", net / name)
    copy = shutil.copytree(net, net.parent / "copy")
    shift = choose_ports(0, 8)[0] - int(config_of(net / "n0").genesis.members[0].peer_address.rpartition(":")[2])
    for file in copy.rglob("*.toml"):
        file.write_text(re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda port: str(int(port[0]) + shift), file.read_text()))
    return net, copy


@ONE_LOOP
async def test_twins_do_not_get_two_votes_for_one_slot(net, signed):
    directories = twinned(net, "n0")
    async with running(net.parent / "signer"), AsyncExitStack() as opened:
        worlds = [await started(opened, each) for each in directories]
        with anyio.fail_after(PATIENCE_S):
            while not any([(await nodes[0].status()).signer_refusals for nodes in worlds]):
                for nodes in worlds:
                    await commit(nodes[1])
    assert set(map(len, signed.values())) == {1}


@ONE_LOOP
@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(900)
async def test_twins_do_not_get_two_votes_from_a_signer_that_is_killed_between_them(net, signed):
    directories, signer = twinned(net, "n3"), net.parent / "signer"
    async with AsyncExitStack() as opened:
        async with running(signer):
            worlds = [await started(opened, each) for each in directories]
        for point in FAILPOINTS:
            worlds.reverse()
            first, second = worlds
            with signer_process(signer, f"{point}=kill@6") as process, anyio.fail_after(PATIENCE_S):
                while process.is_alive():
                    await commit(first[0])
                    await anyio.sleep(0.05)
                assert process.exitcode == -signal.SIGKILL, point
            async with running(signer):
                while second[0].runtime.replica.commits.position < first[0].runtime.replica.commits.position:
                    await commit(second[0])
                await until(lambda: not any(nodes[3].runtime.member.signing.status().waiting for nodes in worlds))
        assert all([(await nodes[3].status()).signer_refusals for nodes in worlds])
    assert set(map(len, signed.values())) == {1}


@ONE_LOOP
async def test_a_new_signer_takes_over_epoch_and_votes():
    with short_dir() as net:
        write_testnet(net, NewCluster(base_port=0))
        async with AsyncExitStack() as opened:
            nodes = await started(opened, net)
            await change(net, nodes, partial(with_leader_share, name="n1", share=2))
            while not len(nodes[0].runtime.replica.guard):
                await commit(nodes[0])
            genesis, slots = nodes[0].runtime.settings.genesis, nodes[0].runtime.replica.guard.snapshot()[:8]
            with pytest.raises(ConfigurationError, match="stop it first"):
                new_signer(net / "s0", net / "n0")
        new_signer(net / "s0", net / "n0")
        hello = SignerHello("n0", bytes(32))
        async with running(net / "s0"), dial_signer(config_of(net / "n0").signer, hello) as (channel, _):
            others = tuple(Statement(slot.kind, slot.view, slot.position, bytes(32)) for slot in slots)
            await channel.send(SignRequest(1, 1, genesis.digest(), others))
            assert set(map(type, (await channel.receive(ANSWERS)).results)) == {SignRefusal}, "old votes are forgotten"
        shutil.rmtree(net / "n1/data/log")
        with pytest.raises(ConfigurationError, match="holds no log"):
            new_signer(net / "s1", net / "n1")


def test_the_key_is_in_one_place(net):
    file, secret = net / "n0/bftkit.toml", (net / "n0/keys/consensus.key").read_bytes()
    file.write_text(f"# a remark\n{file.read_text()}")
    write_rotated_key(net / "n0/keys", SigningKey.generate())
    for address in ("", "host", "0.0.0.0:1", "unix:" + "x" * 200):
        with pytest.raises(ConfigurationError):
            new_signer(net / "s0", net / "n0", address)
    rotated = net / "n0/keys/consensus-1.key"
    for link_to in (rotated.symlink_to, rotated.hardlink_to):
        link_to(target := rotated.rename(net / "elsewhere"))
        with pytest.raises(ConfigurationError, match="is a link"):
            new_signer(net / "s0", net / "n0")
        rotated.unlink()
        target.rename(rotated)
    new_signer(net / "s0", net / "n0")
    assert file.read_text().startswith("# a remark")
    assert [len(list((net / name).rglob("consensus*"))) for name in ("n0", "s0")] == [0, 2]
    assert (net / "s0/keys/consensus.key").read_bytes() == secret
    with pytest.raises(ConfigurationError, match="already has a signer"):
        new_signer(net / "second", net / "n0")
    with pytest.raises(ConfigurationError, match="held by a remote signer"):
        keys_dir(net / "n0")
    for name in ("consensus-1.key", "consensus.key"):
        shutil.copy(net / "s0/keys" / name, net / "n0/keys")
        with pytest.raises(ConfigurationError, match=f"local key not allowed.*{name}"):
            Node.open(net / "n0", KeyValue())


@ONE_LOOP
async def test_a_signer_cannot_present_keys_without_bound(net, monkeypatch):
    monkeypatch.setattr("bftkit.node.signing.link.MAX_KEYS", 2)
    write_signer(net / "s0", net / "n0")
    link, results = SignerLink(config_of(net / "n0")), []
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(link.run, results.append)
        for is_done in (link.later, lambda: len(link.later()) > 1 or "too many keys" in str(results)):
            path = write_rotated_key(net / "s0/keys", SigningKey.generate())
            async with running(net / "s0"):
                link.send(SignRequest(len(results), 0, bytes(32)))
                await until(is_done)
            path.unlink()
        tasks.cancel_scope.cancel()
    assert len(link.later()) == 1
