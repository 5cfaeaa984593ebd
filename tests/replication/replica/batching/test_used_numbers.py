"""Each number of an origin takes effect once: a later reference with it has no height, no root and no body."""

from hypothesis import given, strategies as st
from msgspec.structs import replace

from bftkit.core.batch import BatchRef
from bftkit.core.checkpoint import EMPTY_CHECKPOINT, Checkpoint
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.replication.replica.batching.used_numbers import UsedNumbers
from bftkit.replication.replica.messages import FetchBodies, StableCheckpoint
from bftkit.replication.replica.outputs import Execute, InstallSnapshot
from bftkit.replication.replica.settings import ReplicaTuning
from bftkit.replication.replica.sync.commit_log import CommitLog, SnapshotSchedule
from tests.replication.replica.parts import Host, Net, body_of, certified, checkpoint_at, settings_of

SLOTS = st.lists(st.tuples(st.integers(0, 2), st.integers(0, 6)), max_size=20)
"""Origins and numbers of decided references."""

ONE, TWO, THREE = (body_of("first", number=number) for number in (1, 2, 3))
RIVAL = body_of("second", number=1)


def refs_of(slots: list[tuple[int, int]]) -> list[BatchRef]:
    return [body_of(str(place), origin, number=number).ref for place, (origin, number) in enumerate(slots)]


def log_of(*positions: tuple[BatchRef, ...], start: Checkpoint = EMPTY_CHECKPOINT) -> CommitLog:
    log = CommitLog(start, 4)
    for position, refs in enumerate(positions, start.position + 1):
        log.add(CommitEntry(position, refs, CommitProof()), position)
    return log


@given(SLOTS, st.integers(0, 20))
def test_only_the_first_reference_uses_a_number_also_across_a_checkpoint(slots, checkpoint):
    used, seen = UsedNumbers(), {(origin, 0) for origin in range(3)}
    for place, ref in enumerate(refs_of(slots)):
        if place == checkpoint:
            used = UsedNumbers(used.encode())
        is_used = slots[place] in seen
        assert (ref in used, used.is_used(*slots[place]), not used.use(ref)) == (is_used,) * 3
        seen.add(slots[place])


@given(SLOTS)
def test_the_encoding_depends_on_the_used_numbers_alone(slots):
    one, other = UsedNumbers(), UsedNumbers()
    assert not other.is_used(3, 1)
    for forward, backward in zip(refs_of(slots), reversed(refs_of(slots)), strict=True):
        one.use(forward)
        other.use(backward)
    assert one.encode() == other.encode()


def test_a_track_without_gaps_takes_no_more_room_as_it_grows():
    used = UsedNumbers()
    for number in range(100, 0, -1):
        used.use(replace(ONE.ref, number=number))
    assert (used.low[1], len(used.encode())) == (100, len(log_of((ONE.ref,)).used.encode()))


def test_a_log_with_void_references_has_the_heights_roots_and_paths_of_one_without_them():
    named = (ONE.ref, RIVAL.ref), (ONE.ref,), (RIVAL.ref, THREE.ref), (THREE.ref, TWO.ref)
    log, plain = log_of(*named), log_of((ONE.ref,), (), (THREE.ref,), (TWO.ref,))
    assert (log.height, log.roots_at(4)) == (3, plain.roots_at(4))
    assert list(log.batches()) == list(plain.batches())
    checkpoint = checkpoint_at(4, 3)
    assert [log.path(height, checkpoint) for height in (1, 2, 3)] == [plain.path(h, checkpoint) for h in (1, 2, 3)]
    schedule = SnapshotSchedule(100, 10**9)
    assert [log.execute_next(schedule) for _ in named] == [plain.execute_next(schedule) for _ in named]
    assert tuple(entry.refs for entry in log) == named, "a proof covers all references of its entry"


def test_a_log_that_begins_at_a_checkpoint_has_the_numbers_of_that_position():
    roots = log_of((ONE.ref,), (THREE.ref,), (), (), (TWO.ref,)).roots_at(4)
    assert roots is not None
    checkpoint = replace(checkpoint_at(4, 2), tracks=roots[2])
    skipped = log_of((TWO.ref,))
    skipped.reset(checkpoint)
    for log in (log_of(start=checkpoint), skipped):
        assert log.add(CommitEntry(5, (RIVAL.ref, TWO.ref, THREE.ref), CommitProof()), 5) == (TWO.ref,)


def test_the_signatures_of_a_checkpoint_cover_the_used_numbers():
    certificate = certified(checkpoint_at(4))
    forged = replace(certificate.checkpoint, tracks=log_of((ONE.ref,)).used.encode())
    assert not replace(certificate, checkpoint=forged).matches_checkpoint()


def with_a_snapshot() -> Host:
    """Return a replica that has used the numbers 1 and 3 below its snapshot."""
    host = Host(settings_of(tuning=ReplicaTuning(snapshot_positions=4)))
    host.start()
    for body in (ONE, THREE):
        host.hear(1, body)
    for bodies in ((ONE,), (THREE,), (RIVAL,), ()):
        host.commit(*bodies)
    own = host.replica.checkpoints.own_checkpoint(4)
    assert own is not None
    host.hear(2, StableCheckpoint(certified(own)))
    assert host.saved is not None
    return host


def executed(host: Host) -> list[BatchRef]:
    return [ref for execute in host.of(Execute) for ref in execute.refs]


def test_a_void_reference_needs_no_body_before_or_after_a_restart():
    host = with_a_snapshot()
    again = Host(host.settings, records=host.records)
    again.start()
    for one in (host, again):
        assert (one.replica.commits.executed, executed(one)) == (4, [ONE.ref, THREE.ref])
        assert not one.messages(FetchBodies)


def test_a_replica_that_starts_from_its_snapshot_executes_no_number_again():
    host = with_a_snapshot().restarted()
    host.start()
    assert not host.uncommitted
    for body in (ONE, RIVAL, TWO, THREE):
        host.hear(1, body)
        host.commit(body)
    assert executed(host) == [TWO.ref]


def test_a_replica_that_fetches_a_snapshot_executes_no_number_again():
    ahead, behind = with_a_snapshot(), Host(settings_of(2))
    ahead.sent.clear()
    behind.start()
    for body in (RIVAL, TWO, THREE):
        behind.hear(1, body)
    Net([ahead, behind]).connect().tick(12)
    assert behind.of(InstallSnapshot)
    assert behind.replica.tracks.undecided == (TWO.ref,)
    assert set(behind.bodies) == {TWO.ref.digest}
    behind.commit(RIVAL, TWO, THREE)
    assert executed(behind) == [TWO.ref]
