"""The members and the reply threshold of a client, as it learns the epochs of its group."""

from __future__ import annotations

import math
from functools import partial

import anyio
import msgspec
import pytest
from hypothesis import given, strategies as st

from bftkit.app.execution.requests import Reason
from bftkit.client.admin_messages import (
    EPOCH_HISTORIES,
    NOTIFICATION,
    AdminResponse,
    EpochHistory,
)
from bftkit.client.epochs import tracker as epoch_tracker
from bftkit.client.epochs.tracker import EpochTracker, changed_indices, stable_indices
from bftkit.core.membership import Member
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.errors import MalformedMessage
from tests.client.client_world import make_genesis
from tests.client.epoch_chain import chain_of

FIRST = chain_of("raft", "pbft", "raft")[0]
CRASH, BYZANTINE = (Quorum.of(model, 4) for model in (FaultModel.CRASH, FaultModel.BYZANTINE))

CONFIG = make_genesis(4).config


def history(epoch, links=(), nonce=b""):
    return AdminResponse(
        NOTIFICATION, EPOCH_HISTORIES.encode(EpochHistory(epoch, 10, None, b"", 0, tuple(links), nonce=nonce))
    )


def tracker_of(*engines, quorum=CRASH):
    genesis, links = chain_of(*engines)
    quorums = []
    return EpochTracker(quorum, genesis, quorums.append), links, quorums


def connected(*engines, members=4):
    tracker, links, quorums = tracker_of(*engines)
    for member in range(members):
        tracker.on_up(member)
    return tracker, links, quorums


def test_the_thresholds_are_those_of_the_newest_epoch():
    assert EpochTracker(CRASH, None, [].append).quorum == CRASH
    tracker, links, quorums = tracker_of("pbft", "raft", quorum=BYZANTINE)
    tracker.on_history(0, history(1, links))
    assert (tracker.quorum, quorums) == (CRASH, [CRASH])


def test_an_invalid_transition_ends_the_connection():
    tracker, links, _ = connected("raft", "pbft")
    forged = msgspec.structs.replace(links[0], parent=b"\x01" * 32)
    with pytest.raises(MalformedMessage, match="does not follow"):
        tracker.on_history(0, history(1, [forged]))
    with pytest.raises(MalformedMessage):
        tracker.on_history(0, AdminResponse(NOTIFICATION, b"what?"))
    tracker.on_history(0, AdminResponse(NOTIFICATION, refusal=Reason.unavailable("the node is not running")))
    assert tracker.epoch == 0


def test_valid_transitions_before_an_invalid_one_are_discarded():
    """Proofs contain the client's links, and a duplicate would break the chain."""
    tracker, links, _ = connected("raft", "pbft", "raft")
    forged = msgspec.structs.replace(links[1], parent=b"\x01" * 32)
    with pytest.raises(MalformedMessage):
        tracker.on_history(0, history(2, [links[0], forged]))
    tracker.on_history(1, history(2, links))
    assert tuple(tracker.links) == links


@pytest.mark.anyio
async def test_only_the_first_tool_waits_for_unresponsive_members(monkeypatch):
    monkeypatch.setattr(epoch_tracker, "SETTLE_S", 0.01)
    tracker = EpochTracker(CRASH, FIRST, [].append)
    for member in range(3):
        tracker.on_up(member)
    tracker.on_history(0, history(0))
    await tracker.wait_until_known()
    monkeypatch.setattr(epoch_tracker, "SETTLE_S", math.inf)
    await tracker.wait_until_known()


def config_with(*numbers: int):
    members = tuple(Member(f"n{number}", bytes([number + 1]) * 32) for number in numbers)
    return msgspec.structs.replace(CONFIG, members=members)


def names(members_by_index) -> list[str]:
    return [member.name for member in members_by_index]


def test_new_members_take_free_indices_and_the_last_one_moves_if_the_group_shrinks():
    first = stable_indices((), config_with(0, 1, 2, 3))
    assert names(first) == ["n0", "n1", "n2", "n3"]
    larger = stable_indices(first, config_with(0, 1, 2, 3, 4))
    assert (names(larger), changed_indices(first, larger)) == (["n0", "n1", "n2", "n3", "n4"], (4,))
    smaller = stable_indices(larger, config_with(0, 2, 3, 4))
    assert (names(smaller), changed_indices(larger, smaller)) == (["n0", "n4", "n2", "n3"], (1, 4))


def test_a_new_key_changes_an_index_and_a_new_share_does_not():
    first = stable_indices((), CONFIG)
    for change, is_changed in (
        ({"public_key": b"k" * 32}, True),
        ({"leader_share": 2}, False),
    ):
        later = (first[0], msgspec.structs.replace(first[1], **change), *first[2:])
        assert changed_indices(first, later) == ((1,) if is_changed else ())


@pytest.mark.full
@given(st.lists(st.sets(st.integers(0, 9), min_size=1), min_size=2, max_size=6))
def test_every_member_has_one_index_and_keeps_it_if_possible(epochs):
    members_by_index: tuple[Member, ...] = ()
    for members in epochs:
        before, members_by_index = members_by_index, stable_indices(members_by_index, config_with(*members))
        assert sorted(names(members_by_index)) == sorted(f"n{number}" for number in members)
        for index, member in enumerate(before[: len(members_by_index)]):
            if member in members_by_index:
                assert members_by_index[index] == member


@pytest.mark.parametrize("engines", [("raft",), ("pbft",)])
def test_opening_waits_for_no_member_beyond_a_quorum(monkeypatch, engines):
    monkeypatch.setattr(epoch_tracker, "SETTLE_S", math.inf)
    monkeypatch.setattr(epoch_tracker, "LAST_REPLIES_S", math.inf)
    tracker, links, _ = connected(*engines)
    for member in range(3):
        tracker.on_history(member, history(len(links), links))
    anyio.run(partial(tracker.wait_until_known, by_all=False))
