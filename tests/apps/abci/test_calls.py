"""The order and the values of the consensus calls. They were recorded from CometBFT 0.38.17, or read in 0.34's source."""

from hashlib import sha256

import pytest

from bftkit.apps.abci.genesis import format_time
from tests.apps.abci.parts import members

pytestmark = [pytest.mark.anyio, pytest.mark.network]

EMPTY = sha256().digest()
GENESIS_TIME = "2020-01-02T03:04:05.000000006Z"


def written(time) -> str:
    return format_time(time.seconds * 10**9 + time.nanos)


def hash_of_one_validator(node) -> bytes:
    return sha256(b"\x00\x0a\x22\x0a\x20" + node.home.key().public_key + b"\x10\x0a").digest()


async def test_the_header_has_every_field_and_the_rpc_shows_the_same(tmp_path):
    async with members(tmp_path, version="0.34") as [node]:
        node.edit_genesis(genesis_time=GENESIS_TIME)
        await node.start()
        await node.commit(b"a=1"), await node.commit(b"a=2")
        first, second, third, _ = blocks = node.application.calls("begin_block")
        for block in blocks:
            header, shown = block.header, (await node.rpc("block", height=block.header.height))["block"]["header"]
            assert len(header.ListFields()) == len(shown) == 14
            assert all(shown[name] == getattr(header, name).hex().upper() for name in shown if name.endswith("_hash"))
            assert shown["time"] == written(header.time)
            assert header.validators_hash == header.next_validators_hash == hash_of_one_validator(node)
            assert header.consensus_hash.hex().startswith("048091bc7ddc283f")
            assert header.evidence_hash == EMPTY
            assert header.last_block_id.HasField("part_set_header")
        assert written(first.header.time) == GENESIS_TIME != written(second.header.time)
        assert first.header.last_commit_hash == EMPTY != second.header.last_commit_hash
        assert first.header.data_hash == sha256(b"\x00" + sha256(b"a=1").digest()).digest()
        assert first.header.last_results_hash == second.header.data_hash == third.header.last_results_hash == EMPTY
        assert second.header.last_results_hash == sha256(b"\x00").digest()


async def test_the_version_in_the_header_comes_from_info_until_any_parameter_is_updated(tmp_path):
    async with members(tmp_path, version="0.34") as [node]:
        for version in (7, 8):  # a later program may execute the same blocks again
            node.application.edits["info"] = lambda _, fields, version=version: fields | {"app_version": version}
            node.application.edits["end_block"] = lambda _, __: {"consensus_param_updates": {}}
            await node.start()
            await node.commit(b"a=%d" % version)
            assert [each.header.version.app for each in node.application.calls("begin_block")[:2]] == [7, 0]
            await node.stop()
            node.restart_application(empty=True)
