"""Why nothing commits, in words: each sentence when it applies, and not otherwise."""

from __future__ import annotations

import msgspec

from bftkit.core.engine import EngineStatus
from bftkit.core.outputs import FetchBatches
from bftkit.replication.replica.inputs import LinkUp, Submission
from bftkit.replication.replica.messages import CheckpointVote, PeerStatus, StableCheckpoint
from bftkit.replication.replica.settings import ReplicaTuning
from tests.replication.replica.parts import SIGNATURE, Host, body_of, certified, checkpoint_at, settings_of
from tests.replication.replica.sync.fetching import offered


def fresh(connected: tuple[int, ...] = (1, 2, 3), **tuning) -> Host:
    host = Host(settings_of(tuning=ReplicaTuning(**tuning)))
    host.start()
    for peer in connected:
        host.step(LinkUp(0, peer))
    return host


def test_at_rest_nothing_is_pending():
    assert fresh().replica.explain() == [
        "The replica is in view 0 (normal), led by n0; position 0 is decided.",
        "Nothing is pending.",
    ]


def test_what_the_engine_waits_for_and_from_whom():
    host = fresh()
    host.engine.status_now = EngineStatus(3, None, 0, "view change", "a new view", (1, 2))
    lines = host.replica.explain()
    assert lines[0] == "The replica is in view 3 (view change), without a leader; position 0 is decided."
    assert "The engine is waiting for a new view from n1, n2." in lines
    host.engine.status_now = EngineStatus(3, 1, 0, "normal", "nothing in particular")
    assert "The engine is waiting for nothing in particular." in host.replica.explain()


def test_bodies_that_are_missing():
    host = fresh()
    host.do(FetchBatches((body_of("a").ref, body_of("b").ref), (1,)))
    assert "The replica is fetching 2 missing batch bodies." in host.replica.explain()


def test_positions_that_wait_to_be_executed():
    host = fresh()
    host.executing = False
    host.commit()
    assert "1 decided positions have not been executed yet." in host.replica.explain()


def test_votes_that_a_checkpoint_lacks():
    host = fresh()
    for _ in range(4):
        host.commit()
    assert "The checkpoint at position 4 lacks votes from n1, n2, n3." in host.replica.explain()


def test_a_full_window_waits_for_those_whose_votes_are_missing():
    host = fresh()
    full = "a stable checkpoint above 0: the window is full"
    host.engine.status_now = EngineStatus(0, 0, 4, "normal", full)
    assert f"The engine is waiting for {full}." in host.replica.explain()
    host.executing = False
    for _ in range(4):
        host.commit()
    assert host.replica.status().waiting_on == (0,), "it has not executed so far itself"
    host.executing = True
    for job in host.jobs:
        for event in host.run(job):
            host.step(event)
    own = host.replica.checkpoints.own_checkpoint(4)
    assert own is not None
    host.hear(2, CheckpointVote(own, SIGNATURE))
    assert host.replica.status().waiting_on == (1, 3)
    assert f"The engine is waiting for {full} from n1, n3." in host.replica.explain()
    host.engine.status_now = EngineStatus(0, 0, 4, "normal", "something else", (2,))
    assert host.replica.status().waiting_on == (2,)
    host.engine.status_now = EngineStatus(0, 0, 4, "normal")
    assert host.replica.status().waiting_on == ()


def test_members_that_have_come_to_another_state():
    host = fresh()
    for _ in range(4):
        host.commit()
    own = host.replica.checkpoints.own_checkpoint(4)
    assert own is not None
    host.hear(1, CheckpointVote(own, SIGNATURE))
    assert not any("differs from the state" in line for line in host.replica.explain())
    host.hear(2, CheckpointVote(msgspec.structs.replace(own, state_root=b"x" * 32), SIGNATURE))
    assert "The state at that position differs from the state of n2." in host.replica.explain()
    assert host.replica.checkpoints.disagreeing(8) == ()


def test_a_state_on_its_way():
    host = fresh()
    host.hear(2, offered(host))
    assert "The replica is fetching a snapshot from n2: 0 of 1 chunks." in host.replica.explain()
    transfer = host.replica.state_transfer
    transfer.installing, transfer.download = transfer.download, None
    assert "The replica is installing a downloaded snapshot." in host.replica.explain()


def test_peers_that_are_further():
    host = fresh()
    host.hear(2, PeerStatus(7, 7, 0))
    assert "A peer reports position 7, which is ahead." in host.replica.explain()


def test_channels_that_are_closed_and_too_few_members():
    assert "There is no connection to n3." in fresh((1, 2)).replica.explain()
    lines = fresh((1,)).replica.explain()
    assert "There is no connection to n2, n3." in lines
    assert "Only 2 of 4 members are connected, but 3 are needed to decide." in lines
    assert not any("are connected" in line for line in fresh((1, 2)).replica.explain())


def test_commands_that_wait():
    host = fresh()
    host.submit(*(Submission(0, bytes([key]), b"x", 1) for key in range(9)))
    host.submit(Submission(1, b"k", b"x", 5))
    lines = host.replica.explain()
    assert "5 commands are waiting to be batched." in lines
    assert "Nothing is pending." not in lines


def test_a_replica_that_has_stopped_says_only_that():
    host = fresh()
    for _ in range(4):
        host.commit()
    host.hear(1, StableCheckpoint(certified(checkpoint_at(4))))
    (line,) = host.replica.explain()
    assert line.startswith("The replica has stopped permanently: the state at position 4 differs")
