"""When an offence is too old to be reported to the application."""

from contextlib import closing
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from bftkit.apps.abci.evidence import offences
from bftkit.apps.abci.header import time_ns
from bftkit.apps.abci.store import Database
from tests.apps.abci.parts import members

pytestmark = [pytest.mark.anyio, pytest.mark.network]


async def test_an_offence_expires_once_both_ages_are_exceeded_at_the_parent(tmp_path):
    async with members(tmp_path, empty_blocks=True) as [node]:
        await node.start()
        await node.validator.wait_for_height(5)
        blocks = {height: (await node.validator.block(height))[0] for height in (2, 4, 5)}
        genesis = node.home.geneses()[1]
        age_ns = time_ns(blocks[4], genesis) - time_ns(blocks[2], genesis)
        evidence = [SimpleNamespace(height=2, validator=node.validator.public_key)]
        block = SimpleNamespace(height=5, time_ms=blocks[5].time_ms, evidence=evidence)
        with closing(Database(node.home.data_dir)) as store:
            before = store.state(4)
            for max_blocks, max_ns, count in ((2, 0, 1), (1, age_ns, 1), (1, age_ns - 1, 0)):
                parameters = replace(before.parameters, max_age_num_blocks=max_blocks, max_age_duration_ns=max_ns)
                assert len(await offences(block, replace(before, parameters=parameters), genesis, store)) == count
