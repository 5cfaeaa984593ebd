"""Timers of a simulated member: by its own clock, some late, and gone with its life."""

from __future__ import annotations

import pytest

from bftkit.core.inputs import TimerFired
from bftkit.core.outputs import CancelTimer, SetTimer
from bftkit.plugins import load_engine
from bftkit.testing.faults.disk_files import CrashMode
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.node import MAX_LATENESS
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import finish
from bftkit.testing.solo import solo_spec

MS = 1_000


class Watched:
    """A member with nothing to do, and timers beside those of its replica."""

    def __init__(self, seed: int = 1, late: float = 0.0, rate: int = 1_000, **choices: object) -> None:
        profile = Profile(clients=0, clock_rates=(rate,), late_timers=late)
        self.world = World(seed, profile, engine=solo_spec(), replicas=1, **choices)
        self.world.start()
        (self.node,) = self.world.nodes
        self.fired: list[tuple[str, int]] = []
        self.again: list[SetTimer] = []
        """What the replica returns when one of these timers fires."""
        self.began_us = self.world.events.now_us
        self.world.hits.clear()
        self.watch()

    def watch(self) -> None:
        step = self.node.replica.step

        def noting(event):
            if isinstance(event, TimerFired) and "/" not in event.timer:
                self.fired.append((event.timer, self.world.events.now_us - self.began_us))
                return self.again
            return step(event)

        self.node.replica.step = noting

    def perform(self, output: SetTimer | CancelTimer) -> None:
        """Let the replica return an output in its next step."""
        self.again, again = [output], self.again
        self.node.turn(TimerFired(0, "now"))
        self.fired.pop()
        self.again = again

    def run(self, ms: int) -> list[tuple[str, int]]:
        self.world.events.run(self.world.events.now_us + ms * MS)
        return self.fired


def test_a_timer_runs_out_once_after_its_delay():
    watched = Watched()
    watched.perform(SetTimer("view", 30))
    assert watched.run(29) == []
    assert watched.run(1) == [("view", 30 * MS)]
    assert len(watched.run(1_000)) == 1


def test_a_timer_that_is_set_again_runs_out_later_and_once():
    watched = Watched()
    watched.perform(SetTimer("view", 30))
    watched.run(20)
    watched.perform(SetTimer("view", 30))
    assert watched.run(1_000) == [("view", 50 * MS)]


def test_a_timer_may_be_set_to_run_out_sooner():
    watched = Watched()
    watched.perform(SetTimer("view", 30))
    watched.perform(SetTimer("view", 10))
    assert watched.run(1_000) == [("view", 10 * MS)]


def test_a_cancelled_timer_does_not_run_out_and_others_do():
    watched = Watched()
    for timer in ("one", "other"):
        watched.perform(SetTimer(timer, 10))
    watched.perform(CancelTimer("one"))
    watched.perform(CancelTimer("none"))
    assert watched.run(100) == [("other", 10 * MS)]


def test_a_timer_may_set_itself_again_when_it_runs_out():
    watched = Watched()
    watched.again = [SetTimer("tick", 10)]
    watched.perform(SetTimer("tick", 10))
    assert [at for _, at in watched.run(35)] == [10 * MS, 20 * MS, 30 * MS]


def test_jitter_is_drawn_and_stays_within_its_bound():
    watched = Watched()
    for number in range(200):
        watched.perform(SetTimer(f"t{number}", 10, jitter_ms=5))
    delays = [at // MS for _, at in watched.run(1_000)]
    assert set(delays) == {10, 11, 12, 13, 14, 15}
    calm = Watched(decisions={})
    calm.perform(SetTimer("t", 10, jitter_ms=5))
    assert calm.run(100) == [("t", 10 * MS)], "none where nothing is decided"


@pytest.mark.parametrize("members", [2, 3, 5])
def test_elections_end_with_default_jitter(members):
    """Or all that is left of a group that makes no progress, once that was made small, is members in step."""
    world = World(1, Profile(), engine=load_engine("raft"), replicas=members, decisions={})
    assert finish(world).violations == ()


def test_some_timers_are_late_but_never_early_nor_for_ever():
    watched = Watched(late=1.0)
    for number in range(200):
        watched.perform(SetTimer(f"t{number}", 10))
    delays = [at // MS for _, at in watched.run(10_000)]
    assert len(delays) == 200
    assert set(delays) == {10 * times for times in range(1, MAX_LATENESS + 1)}
    assert watched.world.hits["late_timers"] == sum(delay > 10 for delay in delays) < 200


def test_no_timer_is_late_once_everything_has_healed():
    watched = Watched(late=1.0)
    watched.world.heal()
    for number in range(50):
        watched.perform(SetTimer(f"t{number}", 10))
    assert {at for _, at in watched.run(10)} == {10 * MS}
    assert watched.world.hits["late_timers"] == 0


@pytest.mark.parametrize(("rate", "at_us"), [(1_000, 99_000), (900, 110_000), (1_100, 90_000)])
def test_delays_go_by_the_member_s_own_clock(rate, at_us):
    watched = Watched(rate=rate)
    watched.perform(SetTimer("view", 99))
    assert watched.run(1_000) == [("view", at_us)]


def test_a_clock_jump_brings_deadlines_nearer():
    watched = Watched()
    for timer, delay in (("passed", 20), ("nearer", 100)):
        watched.perform(SetTimer(timer, delay))
    watched.run(5)
    before = watched.node.clock.now_ms()
    watched.node.advance_clock(40)
    assert watched.node.clock.now_ms() == before + 40
    assert watched.run(0) == [("passed", 5 * MS)]
    assert watched.run(1_000) == [("passed", 5 * MS), ("nearer", 60 * MS)]


def test_a_crash_ends_all_timers():
    watched = Watched()
    watched.perform(SetTimer("view", 10))
    watched.node.crash(CrashMode.NOTHING)
    watched.run(5)
    watched.node.start()
    watched.watch()
    assert watched.run(1_000) == []
