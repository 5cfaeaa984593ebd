"""A node and its signer, over real sockets and files."""

import shutil
import socket
import ssl
import tempfile
from contextlib import ExitStack
from pathlib import Path

import anyio
import pytest
from anyio.to_thread import run_sync

from bftkit import ConfigurationError, StorageError
from bftkit.chain import (
    Validator,
    ValidatorConfig,
    create_signer,
    read_private_key,
    run_signer,
    sign_labelled,
    verify_labelled,
    write_private_key,
)
from bftkit.chain.formats.block import vote_bytes
from bftkit.chain.keys import link
from bftkit.chain.keys.signer import server
from bftkit.errors import KeyUnavailable, StorageLocked
from bftkit.ops import Home
from bftkit.signatures import verify
from tests.chain.inside import before_each_signer_handshake, trust_any_server
from tests.chain.test_operation import add, until
from tests.chain.test_validator import GENESIS, KEY, Notary, height_of
from tests.ports import choose_ports

pytestmark = pytest.mark.anyio
A, B = b"\1" * 32, b"\2" * 32


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    monkeypatch.setattr(link, "TIMEOUT_S", 60.0)


def free_address() -> str:
    return f"127.0.0.1:{choose_ports(1).start}"


@pytest.fixture
def tcp() -> str:
    return free_address()


@pytest.fixture(params=["tcp", "unix"] if hasattr(socket, "AF_UNIX") else ["tcp"])
def address(request, tcp):
    with tempfile.TemporaryDirectory() as short:
        yield tcp if request.param == "tcp" else f"unix:{short}/s"


async def vote(key, height: int, result: bytes) -> bool:
    data = vote_bytes(GENESIS.hash, height, result)
    return verify(key.public_key, data, await run_sync(key.sign, data))


def stopped_node(directory: Path) -> tuple[ValidatorConfig, Path]:
    write_private_key(directory / "node.key", KEY)
    return ValidatorConfig(GENESIS, directory / "data", leader_timeout_ms=200), directory / "node.key"


async def test_a_node_starts_before_its_signer_says_so_and_survives_its_restart(tmp_path, address):
    config, key_file = stopped_node(tmp_path)
    create_signer(tmp_path / "signer", address, node=(config, key_file))
    assert KEY.seed().hex() not in key_file.read_text()
    async with Validator(config, read_private_key(key_file), notary := Notary()) as validator:
        for payload in (b"one", b"two"):
            await until(lambda: f"the signer at {address} does not answer" in validator.status().waiting_for)
            notary.pool.append(payload)
            validator.wake()
            async with run_signer(tmp_path / "signer"):
                assert await height_of(validator, notary, payload) <= await validator.barrier()


async def test_a_moved_key_keeps_its_last_vote_and_a_lost_record_needs_the_node(tmp_path, tcp):
    node, signer = stopped_node(tmp_path), tmp_path / "signer"
    async with Validator(node[0], KEY, notary := Notary()) as validator:
        height = await add(validator, notary, b"one")
        with pytest.raises(StorageLocked):
            create_signer(signer, tcp, node=node)
    for _ in range(2):
        assert create_signer(signer, tcp, node=node) == KEY.public_key
        async with run_signer(signer):
            with pytest.raises(KeyUnavailable, match="refuses"):
                await vote(read_private_key(node[1]), height, B)
        (signer / "votes").unlink()
        with pytest.raises(StorageError, match="lost the record"):
            create_signer(signer, tcp)
    shutil.rmtree(tmp_path / "data")
    with pytest.raises(StorageError, match="lost the record"):
        create_signer(signer, tcp, node=node)


async def test_a_home_whose_key_has_moved_to_a_signer_signs_the_handshake_of_its_own_transport(tmp_path, tcp):
    label, challenge = "my node's handshake", bytes(range(64))
    create_signer(tmp_path / "signer", tcp, node=stopped_node(tmp_path))
    key = Home(tmp_path).key()
    async with run_signer(tmp_path / "signer"):
        signature = await run_sync(sign_labelled, key, label, challenge)
        with pytest.raises(KeyUnavailable, match="sign_labelled"):
            await run_sync(key.sign, challenge)
    assert verify_labelled(KEY.public_key, label, challenge, signature)


async def test_a_second_import_never_lowers_the_record(tmp_path, tcp):
    node, signer = stopped_node(tmp_path), tmp_path / "signer"
    async with Validator(node[0], KEY, notary := Notary()) as validator:
        await add(validator, notary, b"one")
    create_signer(signer, tcp, node=node)
    async with run_signer(signer):
        assert await vote(read_private_key(node[1]), 100, A)
    create_signer(signer, tcp, node=node)
    async with run_signer(signer):
        with pytest.raises(KeyUnavailable, match="second result"):
            await vote(read_private_key(node[1]), 100, B)


async def test_two_nodes_share_one_record_and_a_copy_of_the_signer_cannot_take_its_address(tmp_path, address):
    create_signer(signer := tmp_path / "signer", address)
    shutil.copytree(signer, tmp_path / "copy")
    async with run_signer(signer):
        for directory, error in ((signer, StorageLocked), (tmp_path / "copy", ConfigurationError)):
            with pytest.raises(error):
                async with run_signer(directory):
                    pass
        keys = [read_private_key(signer / "node.key") for _ in range(server.MAX_CONNECTIONS + 2)]
        for key in keys * 2:  # each has lost its connection to the later ones
            assert await vote(key, 1, A)
        with pytest.raises(KeyUnavailable, match="second result"):
            await vote(keys[0], 1, B)


async def test_a_stranger_gets_no_signature_even_with_a_copied_knock(tmp_path, tcp, monkeypatch):
    public_key = create_signer(tmp_path, tcp)
    real, stranger = read_private_key(tmp_path / "node.key"), link.SignerKey(tcp, public_key, A)
    knock_of = link.knock_of
    trust_any_server(stranger)
    async with run_signer(tmp_path):
        for _ in range(2):
            with pytest.raises(KeyUnavailable, match="does not answer"):
                await vote(stranger, 1, B)
            monkeypatch.setattr(link, "knock_of", lambda _, nonce: knock_of(real.secret, nonce))
        assert await vote(real, 1, A)


async def test_a_node_accepts_no_other_signer(tmp_path, tcp, monkeypatch):
    public_key = create_signer(tmp_path, tcp)
    knock_of, tls_context = link.knock_of, link.tls_context

    def careless(secret, protocol):
        context = tls_context(secret, protocol)
        if protocol == ssl.PROTOCOL_TLS_SERVER:
            context.verify_mode = ssl.CERT_NONE
        return context

    monkeypatch.setattr(link, "knock_of", lambda _, nonce: knock_of(A, nonce))
    monkeypatch.setattr(link, "tls_context", careless)
    async with run_signer(tmp_path):
        with pytest.raises(KeyUnavailable, match="certificate"):
            await vote(link.SignerKey(tcp, public_key, A), 1, A)


async def test_silent_and_garbled_connections_cause_no_handshake_and_keep_no_node_out(tmp_path, tcp, monkeypatch):
    create_signer(tmp_path, tcp)
    served = []
    before_each_signer_handshake(monkeypatch, lambda *_: served.append(0))
    async with run_signer(tmp_path):
        with ExitStack() as stack:
            for number in range(server.MAX_STRANGERS + 40):
                client = stack.enter_context(socket.create_connection(("127.0.0.1", int(tcp.split(":")[1]))))
                client.sendall(b"x" * (600 if number % 8 == 0 else 0))
                await anyio.lowlevel.checkpoint()
            assert await vote(read_private_key(tmp_path / "node.key"), 1, A)
    assert len(served) == 1


def test_a_signer_takes_no_other_key_and_no_unusable_address(tmp_path, tcp):
    create_signer(tmp_path / "signer", tcp)
    with pytest.raises(ConfigurationError, match="another key"):
        create_signer(tmp_path / "signer", tcp, node=stopped_node(tmp_path))
    for address in ("nowhere", "unix:relative", "a:1\nsecret:"):
        with pytest.raises(ConfigurationError):
            create_signer(tmp_path / "other", address)
