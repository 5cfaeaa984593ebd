"""The election and heartbeat timers."""

from bftkit.core.outputs import CancelTimer, SetTimer
from tests.plugins.raft.lone import Lone, block, entry


def test_a_follower_waits_for_an_election_and_a_leader_beats():
    lone = Lone()
    assert set(lone.timers) == {"election"}
    lone.win()
    assert set(lone.timers) == {"heartbeat"}
    lone.append(0, 0, term=9)
    assert set(lone.timers) == {"election"}


def test_no_message_moves_a_timer():
    lone = Lone()
    lone.append(0, 0, entry(1))
    for number in range(5):
        out = lone.append(1 + number, 1, entry(1, block(f"m{number}")))
        assert not any(isinstance(one, SetTimer | CancelTimer) for one in out)
