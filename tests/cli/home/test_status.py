"""`bftkit status`."""

import json

import anyio
import msgspec
import pytest

from bftkit import SigningKey
from bftkit.chain import Genesis
from bftkit.cli.main import run
from tests.chain.monitoring.test_server import ask
from tests.chain.test_validator import KEY, Notary, alone
from tests.ops.networks import FACTORY, new_testnet

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("anyio_backend", ["asyncio"])]


async def status(*arguments: str) -> int:
    return await anyio.to_thread.run_sync(run, ["status", *arguments])


async def test_a_network_is_shown_by_name_and_the_exit_code_says_what_is_wrong(tmp_path, capsys):
    first, second = new_testnet(tmp_path, *FACTORY, validators=2)
    config = first.config()
    async with alone(Notary(), key=first.key(), genesis=config.genesis, monitor=config.monitor) as validator:
        with anyio.fail_after(120):
            while "no-quorum" not in [each.code for each in validator.status().troubles]:
                await anyio.sleep(0.05)
            while await status(str(first.path)) != 1:
                pass
        text = capsys.readouterr().out
        assert f"[silent] the validator {second.name} is not connected" in text and "no quorum" in text
        assert "Halted, or the asked nodes are cut off" in text
        assert await status(str(tmp_path), "--json") == 3
        absent = json.loads(capsys.readouterr().out)["nodes"][1]
        assert (absent["name"], absent["status"], "does not answer" in absent["error"]) == (second.name, None, True)
        second.config_file.write_text("monitor = = 1")
        assert await status(str(tmp_path), "--json") == 3
        present, broken = json.loads(capsys.readouterr().out)["nodes"]
        assert (present["verdict"]["condition"], "node.toml" in broken["error"]) == ("cut-off", True)


@pytest.mark.slow
async def test_a_stalled_node_fails_the_command_the_probe_and_the_metric_and_names_the_cause(capsys):
    application = Notary()
    application.pool.append(b"payload")
    application.validate = lambda block, pending: False
    async with alone(application, monitor="127.0.0.1:0", leader_timeout_ms=1_000) as validator:
        with anyio.fail_after(120):
            while validator.status().verdict.condition != "stalled":
                await anyio.sleep(0.2)
        assert await status(validator.monitor_address) == 1
        text = capsys.readouterr().out
        assert "`validate` has refused the block" in text and "Stalled: " in text
        assert (await ask(validator, "GET /readyz"))[0] == 503
        assert b'condition="stalled"} 1.0' in (await ask(validator, "GET /metrics"))[1]


async def test_a_script_waits_for_a_height():
    application = Notary()
    application.pool.append(b"payload")
    async with alone(application, monitor="127.0.0.1:0") as validator:
        assert await status(validator.monitor_address, "--wait=120", "--height=1") == 0
        assert await status(f"http://{validator.monitor_address}", "--wait=0.1", "--height=99") != 0


async def test_a_node_cannot_control_the_terminal(monkeypatch, capsys):
    genesis = Genesis("two", {KEY.public_key: 1, SigningKey.generate().public_key: 1})
    async with alone(Notary(), genesis=genesis) as validator:
        document = msgspec.structs.replace(validator.status_document(), engine="\x1b]0;a\x07\n")
    monkeypatch.setattr("bftkit.cli.home.status.fetch_status", lambda node: document)
    assert await status("http://a:1") == 1
    assert r"\x1b]0;a\x07\n" in capsys.readouterr().out
