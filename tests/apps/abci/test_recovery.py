"""A new chain in the home of an old one, and the repair of a node that has committed a wrong state."""

import json
import shutil
from base64 import b64decode

import pytest

from bftkit.cli.main import run
from tests.apps.abci.parts import example, members

pytestmark = [pytest.mark.anyio, pytest.mark.network]


@pytest.mark.parametrize("reset_by", ["bftkit", "the application"])
async def test_a_chain_is_relaunched_under_an_old_id_with_a_genesis_written_after_the_reset(tmp_path, reset_by):
    async with members(tmp_path) as [node]:
        hashes = set()
        for day, period in enumerate((0, 1, 0, 0), 1):
            node.edit_genesis(chain_id=f"service-{period}", genesis_time=f"2020-01-0{day}T00:00:00Z")
            await node.start()
            assert await node.commit(b"a=1") == 1
            await node.stop()
            hashes.add(node.validator.config.genesis.hash)
            node.home.reset() if reset_by == "bftkit" else shutil.rmtree(node.home.data_dir)
            node.restart_application(empty=True)
        assert len(hashes) == 4


async def test_a_wrong_commit_is_repaired_with_the_state_of_the_height_that_rollback_prints(tmp_path, capsys):
    async with members(tmp_path, 2, empty_blocks=True) as (odd, other):
        validators = json.loads(odd.home.document_file.read_text())["validators"]
        for each in validators:
            each["power"] = "1" if b64decode(each["pub_key"]["value"]) == odd.home.key().public_key else "100"
        versions = {}  # as the Cosmos SDK keeps them

        def diverge(request, fields):
            versions[request.height - 1] = json.dumps(odd.application.state)
            if request.height == 3:
                odd.application.pending["values"]["00"] = "00"
            return fields | {"app_hash": example.app_hash(odd.application.pending)}

        odd.application.edits["finalize_block"] = diverge
        for node in (other, odd):
            node.edit_genesis(validators=validators)
            await node.start()
        assert (await odd.failure()).startswith("StateDiverged")
        odd.restart_application()
        await odd.start()  # as a supervisor would
        assert (await odd.failure()).startswith("StateDiverged")
        assert odd.application.state["height"] == 3

        assert run(["abci", "rollback", str(odd.home.path), "--json"]) == 0
        (odd.application.directory / "state.json").write_text(versions[json.loads(capsys.readouterr().out)["height"]])
        odd.restart_application()
        await odd.start()
        await odd.validator.wait_for_height(await other.commit(b"a=1"))
        assert odd.application.calls("finalize_block")[0].height == 3
        assert "00" not in odd.application.state["values"]
