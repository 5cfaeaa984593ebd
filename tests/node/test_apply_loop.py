"""The apply loop: order of jobs, state roots, saved and installed snapshots."""

from __future__ import annotations

import random

import anyio
import msgspec
import pytest
from msgspec.structs import replace

from bftkit.app.execution.executor import Executor
from bftkit.core.batch import BatchBody
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.ids import canonical
from bftkit.errors import ApplicationError, StorageError, StorageFull
from bftkit.host.storage.memory import MemoryStorage
from bftkit.host.storage.snapshots.file import CHUNK_BYTES
from bftkit.host.storage.snapshots.store import SnapshotStore
from bftkit.host.storage.wal.log import Log
from bftkit.node.apply_loop import ApplyLoop
from bftkit.node.apply_result import ApplyResult
from bftkit.node.body_cache import BodyCache
from bftkit.node.state.in_files import StateInFiles
from bftkit.node.state.keeper import Restored
from bftkit.protocol.wire.auth import verify
from bftkit.replication.replica.inputs import Executed, SnapshotInstalled, SnapshotSaved
from bftkit.replication.replica.outputs import STATES_KEPT, Execute, InstallSnapshot, SaveSnapshot
from bftkit.replication.replica.records import RecordKind, SnapshotManifest
from bftkit.testing.faults.disk import SimulatedDisk
from tests.node.parts import Hands
from tests.replication.replica.parts import (
    Journal,
    batch_of,
    certified,
    checkpoint_at,
    envelope,
    genesis_of,
    open_session,
)
from tests.replication.replica.sync.chunks import Chunks

GENESIS = genesis_of()


class Rig:
    """A stage with its log, its bodies and its snapshots."""

    def __init__(self, storage=None, machine=None) -> None:
        self.storage = storage or MemoryStorage()
        self.log = Log.open(self.storage, "log", bytes(32), indexed_kinds=(RecordKind.BODY,))
        self.payloads = BodyCache(self.log)
        self.snapshots = SnapshotStore(self.storage, "snapshots")
        self.machine = machine or Journal()
        self.executor = Executor(self.machine, GENESIS, verify)
        self.state = StateInFiles(self.executor, self.snapshots)
        self.outcomes: list[ApplyResult] = []
        self.stage = ApplyLoop(self.executor, self.payloads, self.state, Hands(), self.outcomes.append, may_block=True)

    def hold(self, *bodies: BatchBody) -> tuple:
        for body in bodies:
            index = self.log.append(RecordKind.BODY, 0, (body.header, body.blob), body.ref.content)
            self.payloads.add(body.ref, index, body.header, body.blob)
        return tuple(body.ref for body in bodies)

    def put(self, job) -> None:
        self.stage.enqueue(job)
        self.stage.resume()

    def job(self, position: int, *, roots: bool = False, snapshot: bool = False, refs: tuple | None = None) -> Execute:
        """Position p holds the batch of height p."""
        if refs is None:
            request = open_session() if position == 1 else envelope((1, 0), position, [b"%d" % position])
            refs = self.hold(batch_of(request))
        return Execute(position, position, refs, None, roots, snapshot)

    def certificate(self, position: int):
        """Return a certificate for the present state."""
        roots = self.executor.roots()
        checkpoint = checkpoint_at(position, self.executor.height)
        return certified(type(checkpoint)(position, self.executor.height, bytes(32), *roots))


def filled(positions: int, **options) -> Rig:
    rig = Rig(**options)
    rig.stage.work([rig.job(position) for position in range(1, positions)])
    rig.stage.work([rig.job(positions, roots=True, snapshot=True)])
    return rig


# --- Executing -------------------------------------------------------------------------------------------------------


def test_jobs_are_done_in_order_and_reported_together():
    rig = Rig()
    outcome = rig.stage.work([rig.job(position) for position in (1, 2, 3)])
    assert rig.machine.commands == [b"2", b"3"]
    assert [event.position for event in outcome.events] == [3]
    assert [answer.reply.session for answer in outcome.answers] == [(1, 0)] * 3
    assert [job.position for job in outcome.executed] == [1, 2, 3]
    assert rig.stage.commands == 3


@pytest.mark.parametrize("trusts_members", [True, False])
def test_a_forged_batch_is_reported_unless_members_trust_each_other(trusts_members):
    rig, forged = Rig(), batch_of(msgspec.structs.replace(open_session(), signature=bytes(64)))
    job = rig.job(1, refs=rig.hold(forged))
    outcome = rig.stage.work([msgspec.structs.replace(job, trusts_members=trusts_members)])
    assert (len(outcome.answers), outcome.invalid) == ((1, []) if trusts_members else (0, [(1, forged)]))


def test_the_first_replies_do_not_wait_for_the_last_commands():
    rig = Rig()
    rig.stage.reply_threshold = 2
    requests = [open_session(), *(envelope((1, 0), number, [b"%d" % number, b"x"]) for number in (2, 4, 6))]
    jobs = [rig.job(1, refs=rig.hold(*map(batch_of, requests)), roots=True)]
    jobs.append(rig.job(5, refs=rig.hold(batch_of(envelope((1, 0), 8, [b"8"])))))
    visits = []
    while jobs:
        visits.append(outcome := rig.stage.work(jobs))
        jobs = outcome.undone
    assert [len(outcome.answers) for outcome in visits] == [2, 1, 1, 1]
    assert [len(outcome.events) for outcome in visits] == [0, 0, 1, 1], "a position is executed as a whole"
    assert rig.machine.commands == [b"2", b"x", b"4", b"x", b"6", b"x", b"8"]


def test_reports_with_roots_are_not_merged():
    rig = Rig()
    outcome = rig.stage.work([rig.job(1), rig.job(2, roots=True), rig.job(3), rig.job(4), rig.job(5, roots=True)])
    assert [(event.position, event.state_root is None) for event in outcome.events] == [
        (1, True),
        (2, False),
        (4, True),
        (5, False),
    ]
    assert (outcome.events[-1].state_root, outcome.events[-1].sessions_root) == rig.executor.roots()


def test_a_position_without_batches_is_reported():
    rig = Rig()
    outcome = rig.stage.work([rig.job(1), Execute(2, 2, (), None, False, False), rig.job(2)])
    assert [event.position for event in outcome.events] == [2]
    assert rig.executor.height == 2


def test_a_missing_body_stops_the_node():
    rig = Rig()
    with pytest.raises(StorageError, match="missing"):
        rig.stage.work([rig.job(1, refs=(batch_of(open_session()).ref,))])


class Failing(Journal):
    """Raises an exception at every command."""

    def __init__(self, error: Exception) -> None:
        super().__init__()
        self.error = error

    def apply(self, command: bytes) -> bytes:
        raise self.error


def test_a_command_that_raises_does_not_stop_the_work():
    rig = Rig(machine=Failing(ValueError("why")))
    rig.stage.work([rig.job(1), rig.job(2)])
    assert rig.executor.height == 2


def test_a_state_machine_without_memory_stops_the_node():
    rig = Rig(machine=Failing(MemoryError()))
    with pytest.raises(ApplicationError):
        rig.stage.work([rig.job(1), rig.job(2)])


# --- Snapshots -------------------------------------------------------------------------------------------------------


def test_the_state_of_a_checkpoint_is_saved_and_old_snapshots_are_pruned():
    rig = filled(4)
    certificate, roots = rig.certificate(4), rig.executor.roots()
    outcome = rig.stage.work([rig.job(5), SaveSnapshot(certificate)])
    (saved,) = [event for event in outcome.events if isinstance(event, SnapshotSaved)]
    assert saved.certificate == certificate
    later = Rig()
    assert StateInFiles(later.executor, rig.snapshots).restore_newest() == Restored(certificate, saved.head, ())
    assert later.executor.roots() == roots
    assert later.executor.height == 4
    for position in (6, 7, 8):
        rig.stage.work([rig.job(position, roots=True, snapshot=True)])
        rig.stage.work([SaveSnapshot(rig.certificate(position))])
    assert rig.snapshots.heights() == [7, 8], "the log may need the space"


def test_an_unused_snapshot_is_deleted_before_the_next_one_is_written(monkeypatch):
    rig, there = filled(4), []
    save = rig.snapshots.save
    monkeypatch.setattr(rig.snapshots, "save", lambda *state: there.append(rig.snapshots.heights()) or save(*state))
    for position in (5, 6, 7, 8):
        rig.stage.work([rig.job(position, roots=True, snapshot=True)])
        rig.stage.work([SaveSnapshot(rig.certificate(position))])
    assert there == [[], [5], [5, 6], [6, 7]]


def test_a_discarded_state_is_not_saved():
    rig = filled(4)
    assert rig.stage.work([SaveSnapshot(certified(checkpoint_at(3)))]).events == []
    for position in range(5, 5 + STATES_KEPT):
        rig.stage.work([rig.job(position, roots=True, snapshot=True)])
    assert rig.stage.work([SaveSnapshot(certified(checkpoint_at(4)))]).events == [], "superseded"
    assert rig.snapshots.heights() == []


def test_snapshots_are_saved_although_each_waits_until_many_newer_states_are_kept():
    rig, waiting, saved = filled(4), [], []
    for position in range(5, 25):
        rig.stage.work([rig.job(position, roots=True, snapshot=True)])
        waiting.append(SaveSnapshot(rig.certificate(position)))
        rig.stage.enqueue(waiting[-1])
        assert len(rig.stage.kept) <= STATES_KEPT
        if len(waiting) > STATES_KEPT:
            saved += [event.certificate.position for event in rig.stage.work([waiting.pop(0)]).events]
    assert saved == [5, 9, 13, 17, 21]


@pytest.mark.anyio
async def test_a_written_snapshot_is_reported_before_the_positions_that_wait(monkeypatch):
    """Otherwise a node that never finishes its replay would never trim its log."""

    async def save_during_the_first_call(*arguments, **options):
        if not rig.outcomes:
            rig.stage.enqueue(SaveSnapshot(rig.certificate(2)))
            await rig.stage._wake.wait()
        return await do_in_thread(*arguments, **options)

    rig = filled(2)
    do_in_thread = type(rig.stage._worker).do_in_thread
    monkeypatch.setattr(type(rig.stage._worker), "do_in_thread", save_during_the_first_call)
    for position in range(3, 100):
        rig.stage.enqueue(rig.job(position, roots=position == 3, snapshot=position == 3))
    with anyio.fail_after(60):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(rig.stage.save_states)
            await anyio.wait_all_tasks_blocked()
            await rig.stage.replay()
            rig.stage.stop()
    first, second, *_ = (event for outcome in rig.outcomes for event in outcome.events)
    assert (first.position, type(second), rig.executor.height) == (3, SnapshotSaved, 99)


def test_a_kept_state_is_reported_before_the_next_position_is_executed():
    """Otherwise a member that catches up would displace each state before the replica could have it saved."""
    rig = Rig()
    jobs = [rig.job(position, roots=True, snapshot=position > 1) for position in range(1, 9)]
    outcome = rig.stage.work(jobs)
    assert (outcome.events[-1].position, rig.stage.kept, outcome.undone) == (2, (2,), jobs[2:])


def test_a_state_that_does_not_fit_on_the_disk_gives_way_to_newer_ones():
    rig = filled(4)
    job, rig.state.snapshots = SaveSnapshot(rig.certificate(4)), Full(rig.snapshots)
    rig.stage.enqueue(job)
    assert rig.stage.work([job]).is_full
    for position in range(5, 5 + STATES_KEPT):
        rig.stage.work([rig.job(position, roots=True, snapshot=True)])
    assert 4 not in rig.stage.kept


def test_the_certified_one_of_the_kept_states_is_saved():
    rig = filled(4)
    certificates = [rig.certificate(4)]
    for position in (5, 6):
        rig.stage.work([rig.job(position, roots=True, snapshot=True)])
        certificates.append(rig.certificate(position))
    (saved,) = rig.stage.work([SaveSnapshot(certificates[1])]).events
    assert saved.certificate.position == 5
    assert rig.stage.work([SaveSnapshot(certificates[0])]).events == []
    (saved,) = rig.stage.work([SaveSnapshot(certificates[2])]).events
    assert saved.certificate.position == 6
    assert rig.snapshots.heights() == [5, 6]


def transferred(rig: Rig) -> tuple[CheckpointCertificate, bytes]:
    return rig.certificate(rig.executor.height), b"".join(rig.executor.snapshot())


def arrived(rig: Rig, certificate: CheckpointCertificate, data: bytes) -> InstallSnapshot:
    """Store the chunks of a snapshot, and return the job that installs it."""
    chunks = Chunks(data, CHUNK_BYTES)
    for number, chunk in enumerate(chunks.data):
        assert rig.snapshots.receive(certificate.checkpoint.height, chunks.head, number, chunk)
    return InstallSnapshot(certificate, chunks.head)


def test_a_downloaded_snapshot_is_installed_durably():
    source, rig = filled(4), Rig()
    certificate, data = transferred(source)
    job = arrived(rig, certificate, data)
    (event,) = rig.stage.work([job]).events
    assert event == SnapshotInstalled(1000, certificate, job.head, changes=source.executor.changes.state)
    assert rig.executor.roots() == source.executor.roots()
    assert rig.snapshots.heights() == [4]
    outcome = rig.stage.work([rig.job(3), rig.job(5)])
    assert [event.position for event in outcome.events] == [5], "what the state holds is not executed again"
    assert rig.machine.commands[-1] == b"5"


def test_an_installed_snapshot_replaces_the_older_kept_states():
    source = filled(6)
    certificate, data = transferred(source)
    rig = filled(3)
    rig.stage.work([rig.job(4, roots=True, snapshot=True)])
    assert rig.stage.kept == (3, 4)
    rig.stage.work([arrived(rig, certificate, data)])
    assert rig.stage.kept == ()
    rig.stage.work([rig.job(7, roots=True, snapshot=True)])
    assert rig.stage.kept == (7,)
    rig.stage.work([arrived(rig, certificate, data)])
    assert rig.stage.kept == (7,), "it was refused: this member is further"


def test_a_snapshot_that_replaces_the_log_is_installed_although_the_state_is_further():
    source, rig = filled(4), filled(6)
    rig.stage.work([rig.job(7, roots=True, snapshot=True)])
    certificate, data = transferred(source)
    (event,) = rig.stage.work([replace(arrived(rig, certificate, data), replaces_log=True)]).events
    assert (event.problem, rig.executor.height, rig.stage.kept) == ("", 4, ())


def test_a_snapshot_older_than_the_installed_one_is_not_reported():
    """The replica would offer it to others in place of the newer one."""
    source, rig = filled(6), filled(4)
    certificate, data = transferred(source)
    written = rig.stage._write(SaveSnapshot(rig.certificate(4)))
    rig.stage.work([arrived(rig, certificate, data)])
    assert written is not None
    assert rig.stage.work([written]).events == []


def test_the_state_of_an_installed_position_is_not_kept_again():
    source, rig = filled(4), filled(3)
    certificate, data = transferred(source)
    rig.stage.work([arrived(rig, certificate, data), rig.job(4, roots=True, snapshot=True)])
    assert rig.stage.kept == ()


@pytest.mark.parametrize("spoil", ["bytes", "roots", "height", "chunk after chunk"])
def test_a_snapshot_that_does_not_match_its_certificate_is_rolled_back(spoil):
    source, rig = filled(4), filled(2)
    certificate, data = transferred(source)
    before, commands = rig.executor.roots(), list(rig.machine.commands)
    checkpoint = certificate.checkpoint
    if spoil == "bytes":
        data = data[:-1]
    elif spoil == "chunk after chunk":
        data = b"\xff" * (2 * CHUNK_BYTES)  # refused at the first one, and its giver is to blame all the same
    elif spoil == "roots":
        certificate = certified(type(checkpoint)(4, 4, bytes(32), b"x" * 32, checkpoint.sessions_root))
    else:
        certificate = certified(type(checkpoint)(4, 5, bytes(32), checkpoint.state_root, checkpoint.sessions_root))
    (event,) = rig.stage.work([arrived(rig, certificate, data)]).events
    assert isinstance(event, SnapshotInstalled)
    assert event.problem
    assert (rig.executor.height, rig.executor.roots(), rig.machine.commands) == (2, before, commands)
    assert rig.snapshots.heights() == []
    assert isinstance(rig.stage.work([rig.job(3)]).events[0], Executed)


NESTED = b"\x91\x98\x92\x01\x00\xc4\x00\xc4\x00\x01\x00\xc4\x00\x91\x92\x01\x95\x01\x01\xc0\xc2" + b"\x91" * 10_000
"""Sessions of which one has kept a reply with an element too many, in which there is no end of lists."""
NO_TEXT = b"\x93\x04\xc4\x01\x90\x93\x00\x92\x92\x92\x81\xa7cluster\xa1\xff"
"""The head of a state with a change for a cluster whose name is not in UTF-8."""


@pytest.mark.parametrize("head", [canonical([4, NESTED, [0, None, []]]), NO_TEXT])
def test_a_fabricated_snapshot_is_refused(head):
    """Else it would stop the node, and be there again after each restart."""
    source, rig = filled(4), filled(2)
    certificate, _ = transferred(source)
    before = rig.executor.roots()
    (event,) = rig.stage.work([arrived(rig, certificate, len(head).to_bytes(8, "big") + head)]).events
    assert event.problem
    assert rig.executor.roots() == before
    assert rig.snapshots.arrived() is None


def test_a_snapshot_without_computable_roots_is_refused(monkeypatch):
    source, rig = filled(4), filled(2)
    certificate, data = transferred(source)
    job, roots = arrived(rig, certificate, data), rig.executor.roots

    def failing() -> tuple[bytes, bytes]:
        if rig.executor.height == 4:
            raise ApplicationError("state_root() raised")
        return roots()

    monkeypatch.setattr(rig.executor, "roots", failing)
    (event,) = rig.stage.work([job]).events
    assert "state_root() raised" in event.problem
    assert rig.executor.height == 2


def test_an_older_snapshot_is_refused():
    source, rig = filled(4), filled(6)
    certificate, data = transferred(source)
    (event,) = rig.stage.work([arrived(rig, certificate, data)]).events
    assert event.problem
    assert event.is_outdated
    assert rig.executor.height == 6


def test_without_a_snapshot_nothing_is_restored():
    rig = Rig()
    assert rig.state.restore_newest() is None


def test_a_stored_snapshot_must_match_its_certificate():
    rig = filled(4)
    rig.snapshots.save(4, rig.executor.snapshot(), b"\x92junk")
    with pytest.raises(StorageError):
        StateInFiles(Rig().executor, rig.snapshots).restore_newest()
    manifest = canonical(SnapshotManifest(certified(checkpoint_at(4, 4))))
    rig.snapshots.save(4, rig.executor.snapshot(), manifest)
    with pytest.raises(ApplicationError):
        StateInFiles(Rig().executor, rig.snapshots).restore_newest()


# --- A full disk -----------------------------------------------------------------------------------------------------


class Full:
    """Snapshots on a disk without space, until the test makes some."""

    def __init__(self, snapshots: SnapshotStore) -> None:
        self.inner = snapshots
        self.space = False
        self.tried = anyio.Event()

    def save(self, *arguments):
        if not self.space:
            raise StorageFull("no space")
        return self.inner.save(*arguments)

    def adopt(self, *arguments):
        if not self.space:
            raise StorageFull("no space")
        return self.inner.adopt(*arguments)

    def __getattr__(self, name: str):
        return getattr(self.inner, name)


def test_a_snapshot_waits_for_disk_space_with_all_later_jobs():
    rig = filled(4)
    certificate = rig.certificate(4)
    full = rig.state.snapshots = Full(rig.snapshots)
    jobs = [rig.job(5), SaveSnapshot(certificate), rig.job(6)]
    outcome = rig.stage.work(jobs)
    assert outcome.undone == jobs[1:]
    assert [event.position for event in outcome.events] == [5]
    full.space = True
    outcome = rig.stage.work(outcome.undone)
    assert outcome.undone == []
    assert [type(event) for event in outcome.events] == [SnapshotSaved, Executed]


def test_an_installation_is_repeated_after_a_full_disk():
    source, rig = filled(4), Rig()
    certificate, data = transferred(source)
    jobs = [arrived(rig, certificate, data)]
    full = rig.state.snapshots = Full(rig.snapshots)
    assert rig.stage.work(jobs).undone == jobs
    assert rig.executor.height == 0, "the replica does not know of the state yet"
    full.space = True
    (event,) = rig.stage.work(jobs).events
    assert event.problem == ""
    assert rig.executor.roots() == source.executor.roots()


def test_a_disk_error_is_raised():
    disk = SimulatedDisk(random.Random(1))
    rig = filled(4, storage=disk)
    disk.fail("write")
    with pytest.raises(StorageError):
        rig.stage.work([SaveSnapshot(rig.certificate(4))])


def test_the_roots_are_computed_once_for_each_height():
    rig = filled(2)
    calls = []
    rig.executor.roots = lambda: calls.append(1) or (b"a", b"b")
    assert rig.stage.roots_now() == rig.stage.roots_now() == (2, b"a", b"b")
    assert len(calls) == 1


# --- State machines with a database of their own ---------------------------------------------------------------------


class Lasting(Journal):
    """Remembers what it was given to commit."""

    def __init__(self) -> None:
        super().__init__()
        self.committed: list[int] = []
        self.notes: dict[str, bytes] = {}

    def commit(self, height: int, notes: dict[str, bytes | None]) -> None:
        self.committed.append(height)
        self.notes = {name: note for name, note in {**self.notes, **notes}.items() if note is not None}

    def last_commit(self) -> dict[str, bytes]:
        return self.notes


def test_committed_batches_are_not_executed_again():
    """Without the roots, a group that was killed as a whole could not make its last checkpoint stable."""
    first = Rig(machine=Lasting())
    jobs = [first.job(position, roots=position in (2, 3)) for position in range(1, 6)]
    before = first.stage.work(jobs)
    assert first.machine.committed == [5]
    assert first.log.durable_index == first.log.next_index - 1, "the log comes first"
    again = Rig(machine=first.machine)
    assert again.state.restore_newest() is None
    again.executor.durable.resume(5)
    assert again.executor.roots() == first.executor.roots()
    after = again.stage.work(jobs)
    assert again.machine.commands == [b"2", b"3", b"4", b"5"]
    assert [event for event in after.events if event.state_root] == [
        event for event in before.events if event.state_root
    ]
    assert after.events[-1].position == 5
    again.stage.work([again.job(6)])
    assert (again.machine.commands[4:], again.machine.committed) == ([b"6"], [5, 6])


def test_nothing_is_committed_while_a_state_waits_for_its_certificate():
    rig = filled(4, machine=Lasting())
    assert rig.machine.committed == [3]
    certificate = rig.certificate(4)
    rig.stage.work([rig.job(5)])
    assert rig.machine.committed == [3], "a new life could not take the state of position 4 again"
    rig.stage.work([SaveSnapshot(certificate)])
    assert rig.machine.committed == [3, 5]
    later = Rig(machine=rig.machine)
    assert StateInFiles(later.executor, rig.snapshots).restore_newest() is not None
    assert later.executor.height == 4, "as far as the replica is concerned"
    later.executor.durable.resume(5)
    assert later.executor.height == 5
    assert later.executor.roots() == rig.executor.roots()


def test_each_snapshot_allows_a_commit_although_some_state_always_waits():
    rig = filled(4, machine=Lasting())
    for position in (5, 6, 7):
        save = SaveSnapshot(rig.certificate(position - 1))
        rig.stage.work([rig.job(position, roots=True, snapshot=True)])
        assert rig.machine.committed[-1] < position
        rig.stage.work([save])
        assert (rig.machine.committed[-1], rig.stage.kept) == (position, (position,))


def test_no_commit_passes_the_end_of_an_epoch_before_its_state_is_saved():
    """After a crash of all members, none could give that state to the new ones."""
    rig = filled(4, machine=Lasting())
    older = SaveSnapshot(rig.certificate(4))
    rig.executor.changes.restart(replace(rig.executor.changes.state, epoch=1))  # as the last batch of an epoch does
    rig.stage.work([rig.job(5, roots=True, snapshot=True)])
    final = SaveSnapshot(rig.certificate(5))
    rig.stage.work([replace(rig.job(6), epoch=1), older])
    assert rig.machine.committed == [3]
    rig.stage.work([final])
    assert rig.machine.committed == [3, 6]


def test_a_full_disk_postpones_a_commit(monkeypatch):
    rig = Rig(machine=Lasting())

    def full() -> None:
        raise StorageFull("no space")

    with monkeypatch.context() as disk:
        disk.setattr(rig.payloads, "sync", full)
        assert rig.stage.work([rig.job(1)]).answers
        assert rig.machine.committed == []
    rig.stage.work([rig.job(2)])
    assert rig.machine.committed == [2]
