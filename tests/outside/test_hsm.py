"""Keys in a token of SoftHSM2."""

import traceback
from concurrent.futures import ThreadPoolExecutor

import anyio
import pkcs11
import pytest

from bftkit.chain import Genesis, Validator, ValidatorConfig, create_signer, run_signer, write_private_key
from bftkit.chain.keys import hsm
from bftkit.chain.keys.files import read_private_key
from bftkit.chain.keys.hsm import PIN_VARIABLE, TokenKey
from bftkit.cli import main
from bftkit.errors import ConfigurationError, KeyUnavailable
from bftkit.plain_file import create_private_file
from bftkit.signatures import SigningKey, verify
from tests.chain.test_validator import Notary, height_of
from tests.outside.softhsm import MODULE, PIN, new_token
from tests.ports import choose_ports


def module():
    assert MODULE is not None
    return pkcs11.lib(str(MODULE.resolve()))


@pytest.fixture
def token(tmp_path, monkeypatch):
    made = new_token(tmp_path / "the hsm")
    for name, value in made.environment.items():
        monkeypatch.setenv(name, value)
    for cache in ("_sessions", "_handles"):
        monkeypatch.setattr(hsm, cache, {})
    module().reinitialize()  # it reads its configuration only then
    yield made
    module().finalize()


def generate(label: str, identity: bytes = b"") -> None:
    """Generate a key that cannot be extracted, as the tools of an HSM do."""
    attribute = pkcs11.Attribute
    with module().get_token(token_label="bftkit").open(rw=True, user_pin=PIN) as session:
        session.generate_keypair(
            pkcs11.KeyType.EC_EDWARDS,
            label=label,
            id=identity,
            store=True,
            public_template={attribute.EC_PARAMS: bytes.fromhex("06032b6570")},  # Ed25519
            private_template={attribute.SENSITIVE: True, attribute.EXTRACTABLE: False},
        )


def new_keys(token, *labels: str) -> list[TokenKey]:
    for label in labels:
        generate(label)
    return [TokenKey(token.uri(label)) for label in labels]


def signs(key):
    return verify(key.public_key, b"vote", key.sign(b"vote"))


def test_a_file_with_only_a_uri_names_a_key_that_other_tools_have_made(token, tmp_path):
    generate("n 0", b"\x00\xff")
    made = TokenKey(token.uri("n%200"))
    serial = module().get_token(token_label="bftkit").serial.decode()
    path = f"model=SoftHSM%20v2;manufacturer=SoftHSM%20project;serial={serial};id=%00%FF;type=private"
    query = made.uri.partition("?")[2].replace("pin-source=", "pin-source=file:")
    create_private_file(tmp_path / "key", f"pkcs11:{path}?{query}\n".encode())
    key = read_private_key(tmp_path / "key")
    assert key.public_key == made.public_key
    assert signs(key)


def test_a_validator_signs_with_a_key_in_a_token(token, tmp_path):
    async def run():
        config = ValidatorConfig(Genesis("hsm", {key.public_key: 1}), tmp_path / "data", listen="127.0.0.1:0")
        async with Validator(config, read_private_key(tmp_path / "key"), notary) as validator:
            return await validator.block(1)

    notary = Notary()
    notary.pool.append(b"signed in a token")
    (key,) = new_keys(token, "n0")
    create_private_file(tmp_path / "key", f"{key.uri}\npublic:{key.public_key.hex()}\n".encode())
    assert list(anyio.run(run)[1].signers) == [key.public_key]


def test_a_key_that_was_replaced_in_the_token_does_not_sign(token):
    old, new = new_keys(token, "old", "new")
    with pytest.raises(KeyUnavailable, match="does not match public key"):
        TokenKey(new.uri, old.public_key).sign(b"vote")


def test_a_wrong_label_is_answered_with_those_that_exist(token):
    with pytest.raises(KeyUnavailable, match=r"token matching the URI, found 0; available tokens: '.+'"):
        TokenKey(token.uri("n0").replace("token=", "token=other"))


def test_threads_share_the_keys_of_a_token(token):
    keys = new_keys(token, "old", "new")
    with ThreadPoolExecutor(4) as threads:
        assert all(threads.map(signs, keys * 50))


def test_a_lost_session_and_a_lost_token_come_back(token):
    keys = new_keys(token, "old", "new")
    module().reinitialize()
    assert all(map(signs, keys))
    (stored,) = (token.directory / "tokens").iterdir()
    away = stored.rename(token.directory / "away")
    module().reinitialize()
    with pytest.raises(KeyUnavailable, match=r"token matching the URI, found 0; available tokens: none"):
        signs(keys[0])
    away.rename(stored)
    assert all(map(signs, keys))


def test_a_wrong_pin_is_tried_once_and_never_shown(token, monkeypatch):
    generate("n0")
    uri = token.uri("n0").partition("&")[0]
    with pytest.raises(KeyUnavailable, match=f"missing PIN for .*: {PIN_VARIABLE} is empty"):
        TokenKey(uri)
    monkeypatch.setenv(PIN_VARIABLE, PIN + "x")
    with pytest.raises(KeyUnavailable, match=r"incorrect PIN$") as raised:
        TokenKey(uri)
    assert PIN not in "".join(traceback.format_exception(raised.value))
    module().get_token(token_label="bftkit").open(user_pin=PIN).close()  # resets the token's count
    with pytest.raises(KeyUnavailable, match="not retrying"):
        TokenKey(uri)
    assert not module().get_token(token_label="bftkit").flags & pkcs11.TokenFlag.USER_PIN_COUNT_LOW
    monkeypatch.setenv(PIN_VARIABLE, PIN)
    assert signs(TokenKey(uri))


def test_a_pin_that_other_users_can_read_is_not_used(token):
    (token.directory / "pin").chmod(0o644)
    with pytest.raises(KeyUnavailable, match="chmod 600"):
        TokenKey(token.uri("n0"))


def test_a_node_moves_its_key_into_a_signer_with_a_token_that_outlives_the_signer(token, tmp_path):
    async def add_block():
        async with run_signer(signer), Validator(config, read_private_key(file), notary) as validator:
            notary.pool.append(payload := bytes([len(notary.final)]))
            validator.wake()
            await height_of(validator, notary, payload)

    write_private_key(file := tmp_path / "node.key", key := SigningKey.generate())
    config, notary = ValidatorConfig(Genesis("hsm", {key.public_key: 1}), tmp_path / "data"), Notary()
    address, uri = f"127.0.0.1:{choose_ports(1).start}", token.uri("vote")
    for name in ("first", "second"):
        signer = tmp_path / name
        assert create_signer(signer, address, hsm=uri, node=(config, file)) == key.public_key
        assert not any(key.seed().hex() in each.read_text() for each in (file, *signer.glob("*.key")))
        anyio.run(add_block)
    with pytest.raises(ConfigurationError, match="already exists"):  # an empty record would reset the guard
        create_signer(tmp_path / "third", address, hsm=uri)


def test_the_command_generates_a_key_that_cannot_be_extracted(token, tmp_path, capsys):
    assert main.run(["keys", "new", str(tmp_path / "key"), "--hsm", token.uri("new")]) == 0
    assert (key := read_private_key(tmp_path / "key")).public_key.hex() == capsys.readouterr().out.strip()
    assert signs(key)
    assert not hsm._handles[token.uri("new")][pkcs11.Attribute.EXTRACTABLE]
