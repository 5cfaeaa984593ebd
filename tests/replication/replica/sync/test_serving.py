"""Snapshots: served at a limited rate, and saved by lagging replicas too."""

from bftkit.core.merkle import MerkleRoot
from bftkit.replication.replica.messages import CheckpointVote, FetchSnapshot, SnapshotAvailable, StableCheckpoint
from bftkit.replication.replica.outputs import SendSnapshotChunk
from bftkit.replication.replica.settings import ReplicaTuning
from bftkit.replication.replica.sync.serving import ChunkRequests
from bftkit.replication.replica.sync.timers import CHUNKS_TIMER
from tests.replication.replica.parts import Host, certified, checkpoint_at, settings_of
from tests.replication.replica.sync.test_catch_up import decide, make_stable


def test_the_previous_snapshot_is_still_served_after_a_newer_one():
    host = Host(settings_of(0, tuning=ReplicaTuning(snapshot_positions=4)))
    host.start()
    for position in (4, 8, 12):
        decide(host, 4)
        make_stable(host, position)
    assert host.replica.serving.older_snapshot is not None
    head, other = host.replica.serving.older_snapshot[1], MerkleRoot(1, 1, bytes(32))
    host.hear(1, FetchSnapshot(8, head, 0))
    assert host.outputs[-1] == SendSnapshotChunk(1, 8, 0)
    for asked in (FetchSnapshot(4, head, 0), FetchSnapshot(8, other, 0)):
        host.hear(1, asked)
    offers = [message for _, message in host.messages(SnapshotAvailable)]
    assert [(offer.certificate.position, offer.gone) for offer in offers] == [(12, head), (12, other)]


def test_chunks_are_sent_at_a_limited_rate_that_peers_share_equally():
    host = Host(settings_of(0, tuning=ReplicaTuning(snapshot_chunk_bytes=1_000, snapshot_bytes_per_s=20_000)))
    host.start()
    head = MerkleRoot(99_500, 1_000, bytes(32))
    host.replica.serving.snapshot = certified(checkpoint_at(8, 8)), head

    def sent() -> list[tuple[int, int]]:
        return [(output.to, output.number) for output in host.of(SendSnapshotChunk)]

    for number in range(101):
        host.hear(1, FetchSnapshot(8, head, number))
    assert sent() == [(1, 0), (1, 1)]
    host.hear(2, FetchSnapshot(8, head, 7))
    for number in range(50):
        host.hear(1, FetchSnapshot(8, head, number))
    while CHUNKS_TIMER in host.timers:
        host.fire(CHUNKS_TIMER)
        assert len(sent()) * 1_000 <= 2_000 + host.now * 20
    assert sent()[2:] == [(2, 7), (1, 48), (1, 49)]
    assert host.now < 200
    host.now += 1_000
    host.hear(3, FetchSnapshot(8, head, 99))
    assert sent()[-1] == (3, 99), "at once, after a pause"


def test_a_repeated_chunk_request_keeps_its_place_in_the_queue():
    """Many who fetch a state wait so long that they ask again, and would never have their turn."""
    requests, head = ChunkRequests(), MerkleRoot(99_500, 1_000, bytes(32))
    for sender, number in ((1, 0), (2, 0), (1, 0), (1, 1), (1, 0)):
        requests.add(sender, FetchSnapshot(8, head, number))
    assert [(sender, message.number) for sender, message in requests.take(0, 1 << 20)] == [(1, 0), (2, 0), (1, 1)]


def test_a_replica_that_learns_of_every_second_checkpoint_still_saves_snapshots():
    host = Host(settings_of(0, tuning=ReplicaTuning(snapshot_positions=8)))
    host.start()
    saved = []
    for stable in range(8, 72, 8):
        while host.replica.commits.position < stable + 4:
            host.commit()
        votes = {message.checkpoint.position: message for _, message in host.messages(CheckpointVote)}
        host.hear(1, StableCheckpoint(certified(votes[stable + 4].checkpoint)))
        saved.append(host.saved[0].position if host.saved is not None else 0)
    assert saved[-1] >= 60, saved
    assert host.replica.commits.base >= 40
