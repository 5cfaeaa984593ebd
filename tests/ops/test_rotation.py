"""A node gets its next key when its chain gives that key the power, wherever the rotation is interrupted."""

from functools import partial
from itertools import count

import anyio
import pytest

from bftkit import ConfigurationError, SigningKey, StorageError
from bftkit.apps.replicated import Governance
from bftkit.chain import Executed, Validator, read_private_key, run_signer, write_private_key
from bftkit.cli.applications.clients import client_of
from bftkit.cli.main import CHECK_FAILED, USAGE
from bftkit.ops import Home, fetch_status, rotation
from bftkit.ops.identity import Identity
from tests.chain.test_validator import NoPeers
from tests.ops.commands import bftkit
from tests.ops.networks import CLASS, FACTORY, eventually, new_testnet
from tests.ops.ticker import Ticker
from tests.ports import choose_ports


class Staker(Ticker):
    """Returns the validators that a test has set."""

    changes: dict[int, dict[bytes, int]]

    def execute(self, block):
        return Executed(block.height, block.height.to_bytes(8), validators=self.changes.get(block.height))


def run_node(home: Home, validators=None, signer=None) -> None:
    """Run a lone node until it has made five more blocks, of which the last may change the validators."""

    async def main():
        application, config = Staker(home.path), home.config()
        height = application.tip() + 5  # above every block that an earlier run may have executed
        application.changes = {height: validators}
        config = type(config)(config.genesis, config.data_dir, workers=0)
        async with Validator(config, home.key(), application, transport=NoPeers()) as validator:
            await validator.wait_for_height(height)

    async def with_signer():
        async with run_signer(signer):
            await main()

    anyio.run(with_signer if signer else main)


@pytest.fixture
def home(tmp_path) -> Home:
    return new_testnet(tmp_path / "net", *FACTORY, validators=1)[0]


def test_a_rotation_into_a_signer_waits_for_the_power_and_can_be_repeated(home, tmp_path):
    signer, old = tmp_path / "signer", home.public_key()
    address = f"127.0.0.1:{choose_ports(1).start}"
    new = bftkit("signer", "init", signer, "--address", address)["key"]
    bftkit("keys", "rotate", home.path, "--to", signer / "node.key", code=USAGE)
    assert not (home.path / "next.key").exists(), "a key that cannot sign must not get power"

    async def prepare():
        async with run_signer(signer):
            await anyio.to_thread.run_sync(rotation.prepare, home, read_private_key(signer / "node.key"))

    anyio.run(prepare)
    run_node(home)
    assert bftkit("keys", "rotate", home.path) == {"state": "prepared", "next_key": new}
    assert home.key().public_key == old
    run_node(home, {bytes.fromhex(new): 1})
    for _ in range(2):
        assert bftkit("keys", "rotate", home.path) == {"state": "done", "key": new}
    run_node(home, signer=signer)
    shown = bftkit("keys", "show", home.path)["keys"]
    assert [(each["key"], each["signer"]) for each in shown] == [(new, address), (old.hex(), None)]
    assert Identity.verified(home.path).key == new
    (home.path / "old.key").unlink()
    assert "plain file" in bftkit("keys", "rotate", home.path, code=USAGE)["error"]
    assert not (home.path / "next.key").exists(), "a rotation must not silently leave the signer"


def interrupt_after(steps: int, patch) -> None:
    calls = count()

    def step(original, *arguments):
        if next(calls) == steps:
            raise KeyboardInterrupt
        original(*arguments)

    for name in ("create_private_file", "rename"):
        patch.setattr(rotation, name, partial(step, getattr(rotation, name)))


def test_a_change_over_that_is_interrupted_at_any_step_is_finished(tmp_path, monkeypatch):
    for steps in count():
        home = new_testnet(tmp_path / str(steps), *FACTORY, validators=1)[0]
        new = rotation.prepare(home).public_key
        run_node(home, {new: 1})
        with monkeypatch.context() as patch:
            interrupt_after(steps, patch)
            try:
                assert rotation.change_over(home)
                break
            except KeyboardInterrupt:
                pass
        assert rotation.prepare(home).public_key == new
        assert rotation.change_over(home)
        assert home.key().public_key == home.public_key() == new
        run_node(home)
    assert steps == 3


def test_without_a_rotation_a_validators_key_does_not_start_in_another_keys_directory(home):
    run_node(home, {(key := SigningKey.generate()).public_key: 1})
    home.key_file.unlink()
    write_private_key(home.key_file, key)
    with pytest.raises(StorageError, match="another node's directory"):
        run_node(home)


def test_a_node_keeps_its_key_while_that_has_more_power(home):
    new = rotation.prepare(home).public_key
    run_node(home, {home.public_key(): 9, new: 1})
    assert not rotation.change_over(home)
    assert not rotation.is_due({b"old": 9, b"new": 1}, b"old", b"new")
    assert rotation.is_due({b"old": 1, b"new": 1}, b"old", b"new")


def test_no_rotation_goes_to_a_validators_key_or_replaces_a_prepared_one(tmp_path):
    first, second = new_testnet(tmp_path / "net", *FACTORY, validators=2)
    bftkit("keys", "rotate", first.path, "--to", second.key_file, code=CHECK_FAILED)
    key = bftkit("keys", "new", tmp_path / "a.key")["key"]
    bftkit("keys", "new", tmp_path / "a.key", code=USAGE)
    first.public_file.unlink()  # as in the directory of a program that starts itself
    assert bftkit("keys", "rotate", first.path, "--to", tmp_path / "a.key")["next_key"] == key
    with pytest.raises(ConfigurationError, match="another key"):
        rotation.prepare(first, SigningKey.generate())


@pytest.mark.slow
@pytest.mark.processes
def test_a_running_class_rotates_both_keys_of_a_validator_that_its_chain_needs(networks):
    network = networks(*CLASS, validators=2)
    first, second = network.homes
    pid, old_call_key = network.pid(first), Identity.read(first.public_file).call_key
    call_key = bftkit("keys", "rotate", first.path, "--call")["call_key"]
    proposed = bftkit("keys", "rotate", first.path)
    assert bftkit("keys", "rotate", first.path) == proposed
    bftkit("cluster", "approve", proposed["id"], "--home", second.path, "--yes", "--wait=0")
    eventually(lambda: first.public_key().hex() == proposed["next_key"])
    with client_of(first) as client:
        client.within(120).call(Governance.approve, None)
        assert client.within(120).call(Governance.status).accounts["n0"] == [bytes.fromhex(call_key)]
    assert call_key == Identity.verified(first.path).call_key != old_call_key
    assert fetch_status(first, timeout=60).validators.keys() == {proposed["next_key"], second.public_key().hex()}
    assert network.pid(first) == pid
