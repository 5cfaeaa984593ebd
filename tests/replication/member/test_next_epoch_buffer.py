"""Early messages are kept in order and within a quota."""

from __future__ import annotations

from bftkit.replication.member.next_epoch_buffer import MOST_BYTES, MOST_MESSAGES, NextEpochBuffer


def test_messages_are_released_once_in_order():
    early: NextEpochBuffer[str] = NextEpochBuffer()
    said = [(1, "a"), (2, "b"), (1, "c")]
    assert all(early.hold(sender, message, 1) for sender, message in said)
    assert len(early) == 3
    assert early.release() == said
    assert early.release() == []


def test_each_member_has_its_own_quota():
    early: NextEpochBuffer[int] = NextEpochBuffer()
    assert all(early.hold(1, number, 0) for number in range(MOST_MESSAGES))
    assert not early.hold(1, -1, 0)
    assert early.hold(2, 0, MOST_BYTES)
    assert not early.hold(2, 1, 1)
    assert early.hold(3, 0, 1)
    assert len(early.release()) == MOST_MESSAGES + 2
    assert early.hold(1, 0, MOST_BYTES), "the next epoch has a quota of its own"
