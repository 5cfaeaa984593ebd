"""All members enter each epoch with one genesis, and sign nothing in it after its end."""

from __future__ import annotations

from msgspec.structs import replace

from bftkit.core.statement import Statement
from bftkit.protocol.reconfig.commands import ready_statement
from bftkit.protocol.reconfig.epoch_chain import transition_statement
from bftkit.testing.checks.epochs import EpochWatch
from tests.replication.replica.epochs.changes import SPECS, chain_from, governed, place

FIRST = place(0)
CHAIN = chain_from(governed(), 2)
SECOND = FIRST.after(CHAIN[0].genesis(), SPECS["other"])
THIRD = FIRST.after(CHAIN[1].genesis(), SPECS["scripted"])
VOTE = Statement("vote", 0, 1, b"d" * 32)


def test_members_enter_each_epoch_with_the_same_genesis_and_skip_none():
    watch = EpochWatch(FIRST, None)
    assert "no member was in the previous epoch" in str(watch.entered(THIRD))
    assert watch.entered(SECOND) is None
    assert watch.entered(SECOND) is None
    elsewhere = replace(CHAIN[0].genesis(), start=replace(CHAIN[0].start, state_root=b"x" * 32))
    assert "disagree on the genesis" in str(watch.entered(FIRST.after(elsewhere, SPECS["other"])))
    assert watch.entered(THIRD) is None
    assert watch.changes == 2


def test_a_position_belongs_to_the_settings_of_its_epoch():
    watch = EpochWatch(FIRST, None)
    watch.entered(SECOND)
    watch.entered(THIRD)
    assert [watch.settings_at(position) for position in (1, 10, 11, 20, 21)] == [FIRST, FIRST, SECOND, SECOND, THIRD]


def test_nothing_is_signed_after_the_end_of_an_epoch():
    watch = EpochWatch(FIRST, None)
    end = transition_statement(bytes(32))
    for statement in (VOTE, ready_statement(3, bytes(32)), end, end):
        assert watch.signs(0, statement, 0) is None
    assert "after the end of epoch 0" in str(watch.signs(0, VOTE, 0))
    assert watch.signs(0, VOTE, 1) is None
    assert watch.signs(1, VOTE, 0) is None
