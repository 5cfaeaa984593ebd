"""Power failures at every disk operation: no promise is lost by log, snapshots, trimming or epoch transitions."""

from random import Random

import pytest

from bftkit.errors import BftkitError
from bftkit.testing import finish
from bftkit.testing.faults.disk_files import CrashMode, SimulatedCrash
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.world import World
from tests.mutants.runner import applied, load_mutants
from tests.node.safety.power_loss import CHANGES, WatchedMember
from tests.portions import one_in

BUSY = Profile(
    name="busy disk",
    duration_ms=4_000,
    swaps=4,
    clients=2,
    envelopes=80,
    think_ms=60,
    checkpoint_interval=4,
    snapshot_positions=8,
    segment_bytes=8_192,
)
"""Nothing goes wrong by itself, and a member's disk has about a thousand operations."""
MUTANTS = (
    "log: a rename without its directory",
    "log: files go before it is noted",
    "log: nothing is synced",
    "replica: the log is trimmed before the snapshot is durable",
)
"""Breaks that cost something at some moment."""


def lose_power_everywhere(engine: str, every: int) -> dict[str, int]:
    """Let a group work, and look at what its first member would find after a crash around its operations.

    That is before the first of each kind and each `every`-th behind it, with each mode of losing what no sync has
    covered, and once more after the power has gone again. Returns how often each operation happened; raises the first
    thing that is wrong.
    """
    world = World(0, BUSY, engine=engine)
    member = WatchedMember(world)
    seen = dict.fromkeys(CHANGES, 0)
    problems: list[Exception] = []

    def look(operation: str, path: str) -> None:
        seen[operation] += 1
        if problems or (seen[operation] - 1) % every:
            return
        try:
            for mode in CrashMode:
                disk = member.image(mode, Random(f"{seen}/{mode}"))
                found = member.check_restart(disk, member.promised)
                disk.crash(CrashMode.NOTHING)
                assert member.check_restart(disk, found) == found, "what a restart has found is there permanently"
        except Exception as error:
            # The world would take it for something that the member has raised.
            problems.append(error)

    member.at_each_change(look)
    outcome = finish(world)
    if problems:
        raise problems[0]
    assert outcome.ok, outcome.violations
    assert outcome.swaps > 0
    assert member.node.log.first_index > 1, "it was compacted"
    return seen


@pytest.mark.full
@pytest.mark.parametrize("engine", ["pbft", "raft"])
@pytest.mark.quick("raft")
def test_no_promise_is_lost_in_a_power_failure(engine):
    assert all(lose_power_everywhere(engine, every=90).values())


@pytest.mark.slow
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("engine", ["pbft", "raft", "hotstuff"])
def test_no_promise_is_lost_at_any_boundary(engine):
    assert sum(lose_power_everywhere(engine, every=1).values()) > 1_000


@pytest.mark.full
@pytest.mark.parametrize("engine", ["pbft", "raft", "hotstuff"])
@pytest.mark.quick("hotstuff")
def test_a_start_interrupted_twenty_times_recovers_the_same_state(engine):
    world, random = World(0, BUSY, engine=engine), Random(engine)
    member, left = WatchedMember(world), []

    def look(operation: str, path: str) -> None:
        if operation == "sync" and member.promised > 300 and not left:
            left.append((member.image(CrashMode.TORN, random), member.promised))

    member.at_each_change(look)
    assert finish(world).ok
    disk, promised = left[0]
    operations: list[str] = []
    whole = disk.copy(random)
    whole.before = lambda operation, path: operations.append(operation)
    member.check_restart(whole, promised)
    torn_off = 0
    while torn_off < 20:
        disk.crash_after(random.randrange(len(operations)))
        try:
            promised = member.check_restart(disk, promised)
        except SimulatedCrash:
            torn_off += 1
        disk.crash(random.choice(list(CrashMode)))
    found = member.check_restart(disk, promised)
    disk.crash(CrashMode.NOTHING)
    assert member.check_restart(disk, found) == found


@pytest.mark.full
@pytest.mark.parametrize("name", one_in(2, MUTANTS))
def test_a_promise_before_the_sync_is_detected(name):
    with applied(load_mutants()[name]), pytest.raises((AssertionError, BftkitError)):
        lose_power_everywhere("pbft", every=29)
