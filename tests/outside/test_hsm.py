"""Keys in a token of SoftHSM2."""

import traceback
from concurrent.futures import ThreadPoolExecutor

import anyio
import pkcs11
import pytest

from bftkit.chain import Validator, ValidatorConfig
from bftkit.errors import ConfigurationError, KeyUnavailable
from bftkit.host.network import hsm
from bftkit.host.network.hsm import PIN_VARIABLE, TokenKey, create_token_key
from bftkit.host.network.key_files import move_key_to_token, read_private_key, write_private_file, write_signing_key
from bftkit.protocol.wire.auth import SigningKey, verify
from tests.chain.test_validator import GENESIS, KEY, Notary
from tests.outside.softhsm import MODULE, PIN, new_token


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


def signs(key):
    return verify(key.public_key, b"vote", key.sign(b"vote"))


@pytest.mark.parametrize("seed", [None, bytes(range(32))], ids=["generated", "imported"])
def test_a_key_signs_and_never_leaves_its_token(token, seed):
    assert signs(create_token_key(token.uri("n0"), seed))
    with module().get_token(token_label="bftkit").open() as session:
        private = session.get_key(pkcs11.ObjectClass.PRIVATE_KEY)
        assert not private[pkcs11.Attribute.EXTRACTABLE]
        with pytest.raises(pkcs11.AttributeSensitive):
            private[pkcs11.Attribute.VALUE]


def test_a_file_with_only_a_uri_names_a_key_that_other_tools_have_made(token, tmp_path):
    made = create_token_key(token.uri("n%200;id=%00%ff"))
    serial = module().get_token(token_label="bftkit").serial.decode()
    path = f"model=SoftHSM%20v2;manufacturer=SoftHSM%20project;serial={serial};id=%00%FF;type=private"
    query = made.uri.partition("?")[2].replace("pin-source=", "pin-source=file:")
    write_private_file(tmp_path / "key", f"pkcs11:{path}?{query}\n".encode())
    key = read_private_key(tmp_path / "key")
    assert key.public_key == made.public_key
    assert signs(key)


def test_a_seed_leaves_its_file_only_once_the_token_signs_with_it(token, tmp_path):
    file, key, other = tmp_path / "key", SigningKey.generate(), create_token_key(token.uri("taken"))
    write_signing_key(file, key)
    with pytest.raises(ConfigurationError, match="already exists"):
        create_token_key(other.uri)
    with pytest.raises(KeyUnavailable, match="does not match public key"):
        move_key_to_token(file, other.uri)
    assert signs(other)
    create_token_key(token.uri("n0"), key.seed())  # as if an earlier attempt had been killed
    move_key_to_token(file, token.uri("n0"))
    assert key.seed().hex() not in file.read_text()
    assert read_private_key(file).sign(b"vote") == key.sign(b"vote")
    assert TokenKey(token.uri("n0")).public_key == key.public_key


def test_a_validator_signs_with_a_key_in_a_token(token, tmp_path):
    async def run():
        config = ValidatorConfig(GENESIS, tmp_path / "data", listen="127.0.0.1:0")
        async with Validator(config, read_private_key(tmp_path / "key"), notary) as validator:
            return await validator.block(1)

    notary = Notary()
    notary.pool.append(b"signed in a token")
    write_signing_key(tmp_path / "key", KEY)
    move_key_to_token(tmp_path / "key", token.uri("n0"))
    assert list(anyio.run(run)[1].signers) == [KEY.public_key]


def test_a_seed_does_not_stay_behind_in_a_hard_link(token, tmp_path):
    write_signing_key(tmp_path / "key", SigningKey.generate())
    (tmp_path / "link").hardlink_to(tmp_path / "key")
    with pytest.raises(ConfigurationError, match="other hard links"):
        move_key_to_token(tmp_path / "key", token.uri("n0"))


def test_a_wrong_label_is_answered_with_those_that_exist(token):
    with pytest.raises(KeyUnavailable, match=r"token matching the URI, found 0; available tokens: '.+'"):
        create_token_key(token.uri("n0").replace("token=", "token=other"))


def test_threads_share_the_keys_of_a_token(token):
    keys = [create_token_key(token.uri(name)) for name in ("old", "new")]
    with ThreadPoolExecutor(4) as threads:
        assert all(threads.map(signs, keys * 50))


def test_a_lost_session_and_a_lost_token_come_back(token):
    keys = [create_token_key(token.uri(name)) for name in ("old", "new")]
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
    uri = token.uri("n0").partition("&")[0]
    with pytest.raises(KeyUnavailable, match=f"missing PIN for .*: {PIN_VARIABLE} is empty"):
        create_token_key(uri)
    monkeypatch.setenv(PIN_VARIABLE, PIN + "x")
    with pytest.raises(KeyUnavailable, match=r"incorrect PIN$") as raised:
        create_token_key(uri)
    assert PIN not in "".join(traceback.format_exception(raised.value))
    module().get_token(token_label="bftkit").open(user_pin=PIN).close()  # resets the token's count
    with pytest.raises(KeyUnavailable, match="not retrying"):
        create_token_key(uri)
    assert not module().get_token(token_label="bftkit").flags & pkcs11.TokenFlag.USER_PIN_COUNT_LOW
    monkeypatch.setenv(PIN_VARIABLE, PIN)
    assert signs(create_token_key(uri))


def test_a_pin_that_other_users_can_read_is_not_used(token):
    (token.directory / "pin").chmod(0o644)
    with pytest.raises(KeyUnavailable, match="chmod 600"):
        create_token_key(token.uri("n0"))


@pytest.mark.processes
@pytest.mark.page("docs/operate/signer.md")
def test_an_operator_changes_the_cluster_with_keys_in_a_token(page):
    page.skip(before="hsm/tokens")
    page.run()
    uri = '"pkcs11:token=ops;object=third?$module"'
    for command in (f"to-token net/n0/keys/consensus.key {uri}", f"new net/n0 --pkcs11 {uri}"):
        assert "cannot use a key in a PKCS#11 token" in page.shell(f"bftkit keys {command}  # exits with 2")
