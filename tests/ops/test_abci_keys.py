"""The commands for keys and proofs work in the adopted home of a CometBFT node."""

import asyncio
from contextlib import asynccontextmanager, suppress
from functools import partial

import anyio
import pytest

from bftkit.apps.abci.genesis import key_json
from bftkit.chain import run_signer
from bftkit.cli.applications import kind_of
from bftkit.cli.applications.abci import COMETBFT_KEY_FILE
from bftkit.cli.home.node import _serve
from bftkit.errors import NotReady
from bftkit.ops import Home, fetch_status
from bftkit.ops.deploy.kubernetes import secrets_script
from tests.apps.abci.parts import Recorded
from tests.apps.abci.test_home import KEY, adopted
from tests.ops.commands import bftkit
from tests.ops.networks import eventually
from tests.ports import choose_ports

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend():
    return "asyncio"


async def beside(*words, code=0):
    return await anyio.to_thread.run_sync(partial(bftkit, *words, code=code))


@asynccontextmanager
async def running(home, application, port):
    """Run the application, and the node as `bftkit node run` does."""
    server = await asyncio.start_server(application.serve, "127.0.0.1", port)
    try:
        with home.claim() as report_start:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(_serve, home, kind_of(home), report_start)
                yield
                tasks.cancel_scope.cancel()
    finally:
        server.close()
        application.crash()


async def signs(home, application, key):
    """Wait until a key has made three more blocks as the only validator, and return the height."""
    height = application.state["height"] + 3

    def has_signed():
        with suppress(NotReady):
            status = fetch_status(home)
            return status.key == key and [*status.validators] == [key] and status.height >= height
        return False

    await anyio.to_thread.run_sync(eventually, has_signed)
    return height


async def test_an_adopted_key_moves_into_a_signer_and_is_rotated_and_the_blocks_are_proved(tmp_path):
    home, signer, ports = Home(tmp_path / "home"), tmp_path / "signer", choose_ports(4)
    rules = {"engine": "pbft", "block_interval_ms": 100}
    assert adopted(home.path, validators=[{"pub_key": key_json(KEY.public_key), "power": "7"}], bftkit=rules) == 0
    listen, monitor, address = (f"127.0.0.1:{port}" for port in ports[:3])
    table = {"abci": f"tcp://127.0.0.1:{ports[3]}", "rpc": ""}
    home.edit(listen=listen, advertise=None, monitor=monitor, workers=0, application=table)
    application, old, secret = Recorded(tmp_path / "application"), KEY.public_key, home.path / COMETBFT_KEY_FILE

    def severity():
        results = bftkit("doctor", home.path, code=None)["results"]
        return [each["severity"] for each in results if each["check"] == "cometbft-key"]

    async with running(home, application, ports[3]):
        await signs(home, application, old.hex())
    assert str(secret) in secrets_script([(home, kind_of(home))])

    assert bftkit("signer", "init", signer, "--from", home.path, "--address", address)["unused_key_file"] == str(secret)
    assert str(secret) not in secrets_script([(home, kind_of(home))])
    assert await anyio.to_thread.run_sync(severity) == ["WARN"]

    async with run_signer(signer), running(home, application, ports[3]):
        await signs(home, application, old.hex())
        await beside("keys", "new", tmp_path / "plain.key")
        new = (await beside("keys", "rotate", home.path, "--to", tmp_path / "plain.key"))["next_key"]
        updates = [{"pub_key": {"ed25519": key}, "power": power} for key, power in ((old, 0), (bytes.fromhex(new), 7))]
        at = application.state["height"] + 2
        application.edits["finalize_block"] = lambda request, fields: (
            fields | {"validator_updates": updates if request.height == at else []}
        )
        await signs(home, application, new)
        done = await beside("keys", "rotate", home.path)
        assert done == {"state": "done", "key": new, "unused_key_file": str(secret)}
        secret.unlink()
        height = await signs(home, application, new)
        await beside("prove", tmp_path / "running", "--home", home.path, "--height", height)

    bftkit("prove", tmp_path / "stopped", "--home", home.path, "--height", height)
    proved = bftkit("verify", tmp_path / "running", "--genesis", home.genesis_file)
    assert proved["height"] == height and proved == bftkit("verify", tmp_path / "stopped", "--genesis", home.path)
