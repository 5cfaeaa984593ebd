"""The headers that change the validators outlive their blocks."""

from contextlib import suppress

import pytest

from bftkit.chain import verify_headers
from bftkit.chain.protocol import events
from bftkit.testing.faults.disk_files import CrashMode, SimulatedCrash
from tests.chain.lone import TICK, Lone
from tests.chain.test_validator import GENESIS, KEY, Notary, alone

CHANGES = [2, 3, 6]


def staked(height: int = 0) -> Lone:
    lone = Lone()
    lone.changes = {at: (dict.fromkeys(lone.keys[:4], at), None) for at in CHANGES}
    lone.grow(height)
    return lone


def heights(lone: Lone, first: int = 0) -> list[int]:
    return [header.height for header, _ in lone.store.validator_changes(first)]


def test_changes_survive_pruning_and_a_restart():
    lone = staked()
    lone.ledger.retained = 0
    lone.grow(8)
    lone.wait(TICK)
    lone.restart()
    assert lone.store.read(6) == ()
    assert [heights(lone, first) for first in (-1, 3, 4, 7, 1 << 70)] == [CHANGES, [3, 6], [6], [], []]


def test_changes_above_the_store_appear_once_and_in_order_when_it_reaches_them():
    changes, lone = tuple(staked(8).store.validator_changes(3)), staked()
    lone.perform_outputs([events.StoreChanges(changes), events.StoreChanges(changes)])
    lone.restart()
    lone.grow(5)
    assert heights(lone) == [2, 3]
    lone.grow(3)
    assert heights(lone) == CHANGES


@pytest.mark.parametrize("mode", list(CrashMode))
def test_a_snapshot_is_never_installed_without_the_changes_before_it(mode):
    source, found = staked(8), set()
    for operations in range(1, 12):
        lone = staked(2)
        lone.disk.crash_after(operations)
        with suppress(SimulatedCrash):
            changes = tuple(source.store.validator_changes(3))
            lone.perform_outputs([events.StoreChanges(changes), events.Install(source.state)])
        lone.disk.crash(mode)
        lone.open_store()
        found.add((lone.store.state.height, *heights(lone)))
    assert found == {(2, 2), (8, *CHANGES)}


@pytest.mark.anyio
async def test_a_light_client_follows_a_pruned_node_from_the_genesis():
    notary = Notary()
    notary.pool = [b"1", b"2", b"3", b"4"]
    notary.changes = {each: {"validators": {KEY.public_key: int(each) + 1}} for each in (b"1", b"3")}
    notary.changes[b"4"] = {"retain_height": 4}
    async with alone(notary) as validator:
        block, certificate = await validator.block(4)
        changes = [pair async for pair in validator.validator_changes()]
        assert (validator.status().first_block, [header.height for header, _ in changes]) == (4, [1, 3])
    assert verify_headers(GENESIS, [*changes, (block.header, certificate)]).header == block.header
