"""A signer never contradicts itself: for any connections, after kill -9, and with a failing disk."""

import multiprocessing
import os
import shutil
import signal
import stat
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from multiprocessing.process import BaseProcess
from pathlib import Path

import anyio
import pytest
from msgspec.structs import replace

from bftkit.admin.signers import write_certificates
from bftkit.errors import ConfigurationError, KeyUnavailable, StorageError, StorageLocked
from bftkit.host import systemd
from bftkit.host.network.connection import NetworkTuning
from bftkit.host.network.credentials import client_context
from bftkit.host.network.listener import HandshakePools
from bftkit.host.storage.files import FileStorage
from bftkit.node.failpoints.failpoints import VARIABLE, Failpoints, parse_failpoints
from bftkit.node.failpoints.storage import FailpointStorage
from bftkit.node.reconfig.rotated_keys import write_rotated_key
from bftkit.node.signing import guard_log, service
from bftkit.node.signing.channel import ChannelLost, SignerHello, dial_signer
from bftkit.node.signing.service import MAX_CONNECTIONS, SignerService, run_signer
from bftkit.protocol.wire.auth import SigningKey
from tests.admin.doctor.patients import expect
from tests.node.parts import Hands
from tests.node.signing.parts import KEYS, PATIENCE_S, HostileNode, running, short_dir, until, votes

pytestmark = pytest.mark.anyio
SMALL_SEGMENT = 2_048


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture
def node():
    with short_dir() as directory:
        yield HostileNode(directory)


async def test_of_two_connections_only_one_gets_a_slot(node):
    counts = []

    async def race(channel, content):
        counts.extend([await node.ask(channel, votes([position], content)) for position in range(1, 21)])

    async with running(node.signer), node.connection() as one, node.connection() as other:
        assert stat.S_IMODE((node.signer / "s").stat().st_mode) == 0o660
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(race, one, b"a")
            tasks.start_soon(race, other, b"b")
    assert sum(counts) == 20


async def test_the_disk_has_a_vote_and_a_run_before_the_node():
    with short_dir() as directory:
        node = HostileNode(directory)
        async with running(node.signer), node.connection() as channel:
            assert await node.ask(channel, votes([1], b"a"))
            shutil.copytree(node.signer / "data", directory / "then")
        shutil.rmtree(node.signer / "data")
        (directory / "then").rename(node.signer / "data")
        async with running(node.signer), node.connection() as channel:
            assert await node.ask(channel, votes([1, 2], b"b")) == 1


def test_a_request_whose_record_was_not_written_is_not_signed_later():
    with short_dir() as directory:
        node, refused = HostileNode(directory), 0
        storage = FailpointStorage(FileStorage(node.signer / "data"), parse_failpoints("wal.before_write=full@1").hit)
        with closing(guard_log.GuardLog(storage, "n0", [KEYS[0].public_key])) as guard:
            for _ in range(2):
                try:
                    guard.handle(node.request(votes([1], b"a")))
                except StorageError:
                    refused += 1
        assert refused == 2, "a vote without a record may be signed"


@pytest.mark.parametrize("lost", ["**/*", "guard/*", "guard/*.log", "tally/*", "runs*"])
@pytest.mark.parametrize("harm", [Path.unlink, lambda path: path.write_bytes(path.read_bytes()[:-7] + b"damaged")])
async def test_it_does_not_start_without_its_guard(node, lost, harm):
    for path in filter(Path.is_file, list((node.signer / "data").glob(lost))):
        harm(path)
    for _ in range(2):
        with pytest.raises(ConfigurationError, match="no intact guard"):
            async with running(node.signer):
                pass


async def test_a_second_signer_leaves_the_first_one_alone(node):
    async with running(node.signer):
        with pytest.raises(StorageLocked, match="another signer"):
            await SignerService(node.signer).run()
        async with node.connection() as channel:
            assert await node.ask(channel, votes([1], b"a"))


async def test_bad_input_and_many_connections_end_only_connections(node):
    async with running(node.signer), AsyncExitStack() as opened:
        for junk in (b"\xff" * 4, b"\0\0\0\1\xc1", b"\0\0\0\3\x91\xa1\xff", b"\0\1\0\0" + b"\x91" * 65_536):
            async with await anyio.connect_unix(node.signer / "s") as stream:
                await stream.send(junk)
                with pytest.raises((anyio.EndOfStream, anyio.BrokenResourceError)):
                    await stream.receive()
        with pytest.raises(ChannelLost, match="serves member n0"):
            await opened.enter_async_context(dial_signer(node.config.signer, SignerHello("n1")))
        oldest, *others = [await opened.enter_async_context(node.connection()) for _ in range(MAX_CONNECTIONS + 1)]
        with pytest.raises((anyio.IncompleteRead, anyio.BrokenResourceError)):
            await node.ask(oldest, ())
        assert all([await node.ask(channel, votes([1], b"a")) for channel in others])


async def test_it_outlasts_a_token_that_is_away(node, monkeypatch):
    def sign(*_):
        raise KeyUnavailable("the token is away")

    async with running(node.signer), node.connection() as channel:
        with monkeypatch.context() as away:
            away.setattr(SigningKey, "sign", sign)
            assert not await node.ask(channel, votes([1], b"a"))
            with pytest.raises(ChannelLost, match="the token is away"):
                await node.connection().__aenter__()
        assert await node.ask(channel, votes([1], b"a"))


async def test_the_token_repeats_no_signature_and_no_failure_for_a_request(node, monkeypatch):
    calls, sign = [], SignerService._sign

    def counting(self, key, statement):
        calls.append(statement)
        if key != KEYS[0].public_key:
            raise KeyUnavailable("the token of the next key is away")
        return sign(self, key, statement)

    write_rotated_key(node.signer / "keys", KEYS[2])
    monkeypatch.setattr(SignerService, "_sign", counting)
    monkeypatch.setattr(service, "KEY_RETRY_S", PATIENCE_S)
    async with running(node.signer):
        for expected in (8, 0):  # as if the node had not waited for the first answer
            async with node.connection() as channel:
                calls.clear()
                assert (await node.ask(channel, votes(range(1, 9), b"a")), len(calls)) == (8, expected)


async def test_a_token_that_hangs_starves_the_watchdog(node, monkeypatch):
    signs_of_life, hangs, returns = [], threading.Event(), threading.Event()
    monkeypatch.setenv("WATCHDOG_USEC", "4000")
    monkeypatch.setattr(systemd, "notify", lambda *_, **states: not signs_of_life.append(states))
    signer = SignerService(node.signer)

    def sign(*_):
        hangs.set()
        returns.wait(PATIENCE_S)
        raise KeyUnavailable("the token is away")

    async with anyio.create_task_group() as tasks:
        await tasks.start(signer.run)
        async with node.connection() as channel:
            monkeypatch.setattr(SigningKey, "sign", sign)
            await channel.send(node.request(votes([1], b"a")))
            await until(hangs.is_set)
            tasks.start_soon(systemd.feed_watchdog, "n0", signer.finish_calls)
            await anyio.sleep(0.1)
            meanwhile = len(signs_of_life)
            returns.set()
            await until(lambda: len(signs_of_life) > 2)
        tasks.cancel_scope.cancel()
    assert meanwhile <= 1


async def test_only_its_operator_lets_it_forget_checkpoints(node):
    for content, forgets, signed in ((b"a", False, 2), (b"b", False, 0), (b"b", True, 1)):
        async with running(node.signer, forget_checkpoints=forgets), node.connection() as channel:
            assert await node.ask(channel, votes([4], content, "checkpoint") + votes([5], content)) == signed
        node.signed.pop((0, ("checkpoint", 0, 4)), None)


async def test_tls_admits_only_the_newest_certificate_of_its_own_node(tmp_path, monkeypatch):
    node = HostileNode(tmp_path, "tls")
    own = node.node / "keys/signer"
    shutil.copytree(own, tmp_path / "stolen")
    write_certificates(node.signer, own)
    with pytest.raises(ConfigurationError, match="files other than"):
        write_certificates(node.signer, own.parent)
    async with running(node.signer):
        # An intruder does not verify the signer's certificate.
        monkeypatch.setattr("bftkit.node.signing.channel.client_context", lambda files, _: client_context(files, None))
        for files in (tmp_path / "stolen", own.parent):
            with pytest.raises(ChannelLost):
                await dial_signer(replace(node.config.signer, certificates=str(files)), SignerHello("n0")).__aenter__()
        async with node.connection() as channel:
            assert await node.ask(channel, votes([1], b"a"))


async def test_the_node_connects_to_a_new_signer_during_a_flood(tmp_path, monkeypatch):
    node, pools = HostileNode(tmp_path, "tls"), HandshakePools(NetworkTuning(max_unauthenticated=1), Hands())
    pools.common.admit("127.0.0.1", is_known=True, has_sent=True)  # an outsider at the node's own address
    monkeypatch.setattr(service, "HandshakePools", lambda *arguments: pools)
    async with running(node.signer):
        with anyio.fail_after(PATIENCE_S):
            while not node.signed:
                with suppress(ChannelLost):  # the connection may be accepted before its ticket arrives
                    async with node.connection() as channel:
                        assert await node.ask(channel, votes([1], b"a"))


async def test_doctor_dials_the_signer(tmp_path):
    node = HostileNode(tmp_path, "tls")
    async with running(node.signer):
        for code in ("config", "keys", "signer"):
            await anyio.to_thread.run_sync(expect, code, node.node, "PASS")
    await anyio.to_thread.run_sync(expect, "signer", node.node, "FAIL", "cannot connect")


# -- kill -9 ------------------------------------------------------------------------------------------


def armed_signer(directory: Path, failpoint: str) -> None:
    os.environ[VARIABLE], guard_log.SEGMENT_BYTES = failpoint, SMALL_SEGMENT
    run_signer(directory)


async def attack(node: HostileNode, content: bytes, requests: int = 24) -> None:
    """Ask for the same slots as every attack, in two epochs; the guard is compacted in each."""
    async with node.connection() as channel:
        for number in range(requests):
            epoch, step = divmod(number, 12)
            first = node.epochs[epoch].start.position + 8 * step + 1
            await node.ask(channel, votes(range(first, first + 8), content), epoch)


async def after_a_first_run(directory: Path) -> HostileNode:
    node = HostileNode(directory)
    async with running(node.signer):
        await attack(node, b"a", 2)
    (node.signer / "s").unlink()
    return node


@contextmanager
def signer_process(directory: Path, failpoint: str) -> Iterator[BaseProcess]:
    processes = multiprocessing.get_context("forkserver")
    processes.set_forkserver_preload([__name__, "anyio._backends._asyncio", "bftkit_pbft.plugin"])
    process = processes.Process(target=armed_signer, args=(directory, failpoint))
    process.start()
    try:
        yield process
    finally:
        process.kill()
        process.join()


async def kill_at(failpoint: str) -> None:
    with short_dir() as directory, anyio.fail_after(PATIENCE_S):
        node = await after_a_first_run(directory)
        with signer_process(node.signer, failpoint) as process:
            while process.is_alive():
                with suppress(ChannelLost):
                    await attack(node, b"b")
                    pytest.fail(f"{failpoint} was not reached")
                await anyio.sleep(0.02)
            assert process.exitcode == -signal.SIGKILL
        async with running(node.signer):
            await attack(node, b"c")
            async with node.connection() as channel:
                assert await node.ask(channel, votes([node.link.start.position + 100], b"c"), 1), failpoint
        assert sum(path.stat().st_size for path in node.signer.rglob("*.log")) < 16 * SMALL_SEGMENT


@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.parametrize("is_thorough", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_kill_at_each_failpoint(monkeypatch, is_thorough):
    hits = Counter()
    monkeypatch.setattr(guard_log, "SEGMENT_BYTES", SMALL_SEGMENT)
    with short_dir() as directory, monkeypatch.context() as counting:
        node = await after_a_first_run(directory)
        counting.setenv(VARIABLE, "signer.before_sign=kill")
        counting.setattr(Failpoints, "hit", lambda self, name: hits.update([name]))
        async with running(node.signer):
            await attack(node, b"b")
            reached = dict(hits)
    quick = ("signer.before_sign", "signer.before_answer", "wal.before_fsync", "segment.after_remove")
    for name in reached if is_thorough else quick:
        count = reached[name]
        for hit in {1, count // 2 + 1, count} if is_thorough else {count}:
            await kill_at(f"{name}=kill@{hit}")


async def test_a_signer_does_not_start_with_other_signature_rules(node, monkeypatch):
    monkeypatch.setattr("bftkit.protocol.wire.auth._crypto_sign_open", lambda *_: 0)
    with pytest.raises(ConfigurationError, match="libsodium wrongly accepts"):
        await SignerService(node.signer).run()
