"""The restore of a backup costs what its snapshot costs."""

import pytest

from bftkit import Genesis, Node, ValidatorConfig
from bftkit.apps.replicated.batteries import Counter
from bftkit.chain import stage_backup
from tests.apps.replicated.node.parts import KEYS, PATIENCE_S

pytestmark = pytest.mark.anyio


async def test_a_restore_does_not_import_the_first_state(tmp_path):
    genesis, first = Genesis("rows", {KEYS[0].public_key: 1}), tmp_path / "first.jsonl"
    first.write_text('{"format": "bftkit export 2"}\n{"end": true}\n')
    async with Node(ValidatorConfig(genesis, tmp_path / "old"), KEYS[0], Counter(), initial_state=first) as node:
        for _ in range(3):
            await node.within(PATIENCE_S).call(Counter.add, 1)
        (tmp_path / "backup").write_bytes(b"".join([part async for part in node.validator.backup()]))
    first.unlink()
    config = ValidatorConfig(genesis, tmp_path / "new")
    summary = stage_backup(tmp_path / "backup", config, KEYS[1].public_key)
    async with Node(config, KEYS[1], Counter(), initial_state=first) as node:
        await node.validator.wait_for_height(summary.header.height)
        assert await node.stale.call(Counter.value) > 0
