"""State transfer with f Byzantine members: a replica still gets its snapshot in bounded time."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

import msgspec
import pytest

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.replication.replica.inputs import LinkUp
from bftkit.replication.replica.messages import (
    CheckpointVote,
    FetchCommits,
    FetchSnapshot,
    PeerStatus,
    SnapshotAvailable,
    SnapshotChunk,
    snapshot_digest,
)
from bftkit.replication.replica.settings import ReplicaTuning
from bftkit.replication.replica.sync.state_transfer import MAX_IDLE_TICKS
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import finish
from tests.mutants.library.schedules import AWAY
from tests.mutants.library.state_transfer import FETCHING
from tests.replication.replica.parts import Host, certified, checkpoint_at, settings_of
from tests.replication.replica.sync.chunks import Chunks
from tests.replication.replica.sync.fetching import fetching, offered
from tests.replication.replica.sync.test_catch_up import decide

MEMBERS, FAULTS = 7, 2
EXCHANGES = 60
"""Messages that arrive between two ticks: bandwidth is limited."""

Answers = Callable[[Any, int], list[Any]]
"""The replies of a source to a message, in a round."""


def offering(certificate: CheckpointCertificate, state: Chunks) -> Answers:
    """An honest source of a snapshot."""

    def answers(message: Any, turn: int) -> list[Any]:
        match message:
            case FetchCommits():
                return [SnapshotAvailable(certificate, state.head)]
            case FetchSnapshot(position, head, number):
                if head != state.head:
                    return [SnapshotAvailable(certificate, state.head, gone=head)]
                return [state.message(position, number)]
            case PeerStatus(wants_reply=True):
                return [PeerStatus(10, 10, 8)]
        return []

    return answers


def byzantine(make: Callable[[SnapshotChunk, int], list[Any]], honest: Answers) -> Answers:
    """A Byzantine source: `make` changes the chunks that it sends, and it adds an offer to every reply."""

    def answers(message: Any, turn: int) -> list[Any]:
        said = honest(message, turn)
        chunks = [one for chunk in said if isinstance(chunk, SnapshotChunk) for one in make(chunk, turn)]
        others = [one for one in said if not isinstance(one, SnapshotChunk)]
        return [*chunks, *others, *honest(FetchCommits(0), turn)]

    return answers


def byzantine_sources(certificate: CheckpointCertificate, data: bytes, chunk_bytes: int) -> dict[str, Answers]:
    def having(state: bytes) -> Answers:
        return offering(certificate, Chunks(state, chunk_bytes))

    honest, change = having(data), msgspec.structs.replace
    newer = certified(change(certificate.checkpoint, position=16, height=16), MEMBERS, range(5))
    return {
        "drips": byzantine(lambda chunk, turn: [change(chunk, data=chunk.data[:1])], honest),
        "drips now and then": byzantine(lambda chunk, turn: [change(chunk, data=chunk.data[:1])] * (turn % 2), honest),
        "stalls": byzantine(lambda chunk, turn: [], honest),
        "is as slow as may be": byzantine(lambda chunk, turn: [chunk] * (turn % MAX_IDLE_TICKS == 0), honest),
        "boasts": byzantine(lambda chunk, turn: [chunk], having(bytes(200 * len(data)))),
        "boasts a bit": byzantine(lambda chunk, turn: [chunk], having(data + data)),
        "boasts a bit, and is slow": byzantine(
            lambda chunk, turn: [chunk] * (turn % MAX_IDLE_TICKS == 0), having(data + data)
        ),
        "has next to nothing": byzantine(lambda chunk, turn: [chunk], having(b"x")),
        "has another state": byzantine(lambda chunk, turn: [chunk], having(b"x" * len(data))),
        "has a newer state, and keeps it": byzantine(
            lambda chunk, turn: [], offering(newer, Chunks(data, chunk_bytes))
        ),
        "has it under another certificate": byzantine(
            lambda chunk, turn: [chunk], offering(newer, Chunks(data, chunk_bytes))
        ),
    }


def rounds_until_well(host: Host, sources: dict[int, Answers], loses: Callable[[int], bool]) -> int:
    """Let a replica fetch a snapshot; return how many rounds it took."""
    queue: list[tuple[int, Any]] = []
    for turn in range(1_000):
        if host.executor.height:
            return turn
        for _ in range(EXCHANGES):
            queue += [(to, answer) for to, message in host.sent for answer in sources[to](message, turn)]
            host.sent.clear()
            if not queue:
                break
            sender, message = queue.pop(0)
            if not loses(turn) and not host.executor.height:
                host.hear(sender, message)
        for timer in ("replica/sync", "replica/progress"):
            if timer in host.timers:
                host.fire(timer)
    raise AssertionError("it never gets a snapshot")


@pytest.mark.parametrize("seed", range(150))
@pytest.mark.quick("?", "1?")
def test_with_f_byzantine_members_a_replica_gets_its_snapshot_in_bounded_time_after_the_network_has_healed(seed):
    chance = Random(seed)
    ahead = Host(settings_of(1, MEMBERS, tuning=ReplicaTuning(snapshot_positions=8)))
    ahead.start()
    decide(ahead, 10)
    vote = next(message for _, message in ahead.messages(CheckpointVote) if message.checkpoint.position == 8)
    data = ahead.kept[8]
    chunk_bytes = -(-len(data) // 8)
    root = Chunks(data, chunk_bytes).head.root if seed % 2 else b""  # certified bytes, or f + 1 equal offers
    certificate = certified(msgspec.structs.replace(vote.checkpoint, snapshot_root=root), MEMBERS, range(5))
    ways = byzantine_sources(certificate, data, chunk_bytes)
    sources = dict.fromkeys(range(1, MEMBERS), offering(certificate, Chunks(data, chunk_bytes)))
    for member in chance.sample(range(1, MEMBERS), FAULTS):
        sources[member] = ways[chance.choice(list(ways))]
    behind = Host(settings_of(0, MEMBERS, tuning=ReplicaTuning(snapshot_chunk_bytes=chunk_bytes)))
    behind.start()
    healed = chance.choice((0, 10, 40))
    for peer in sources:
        behind.step(LinkUp(0, peer))
        behind.hear(peer, PeerStatus(10, 10, 8))
    rounds = rounds_until_well(behind, sources, lambda turn: turn < healed and chance.random() < 0.9)
    assert behind.executor.height == 8
    assert rounds - healed <= MEMBERS + FAULTS * (2 * 8 * MAX_IDLE_TICKS + MAX_IDLE_TICKS)


@pytest.mark.parametrize("seed", range(10))
def test_a_replica_gets_one_of_several_staggered_snapshots_while_byzantine_members_withhold_older_ones(seed):
    chance, behind = Random(seed), fetching(members=MEMBERS)
    behind.executing = False
    states = [b"%d" % number * 30 for number in range(MEMBERS + 1)]
    offers = [
        offered(behind, state, certificate=certified(checkpoint_at(8 + 4 * number, 8), MEMBERS, range(5)))
        for number, state in enumerate(states)
    ]
    digests = [snapshot_digest(offer.certificate, offer.head) for offer in offers]
    held = dict(zip(chance.sample(range(1, MEMBERS), MEMBERS - 1), range(MEMBERS), strict=False))
    for member, number in held.items():
        recent = tuple(chance.sample(digests[:number], min(number, 2)))
        behind.hear(member, msgspec.structs.replace(offers[number], recent=recent))
    for _ in range(MEMBERS * MAX_IDLE_TICKS):
        behind.fire("replica/sync")
        while behind.sent:
            to, request = behind.sent.popleft()
            if isinstance(request, FetchSnapshot) and held[to] >= FAULTS and request.head == offers[held[to]].head:
                behind.hear(to, behind.cut(states[held[to]]).message(request.position, request.number))
        if behind.replica.state_transfer.installing is not None:
            return
    raise AssertionError("it never gets a snapshot")


ASKING_MEMBER_0 = {"pbft": (0, 4, 32, 36, 40), "hotstuff": (10, 15, 18, 19, 26)}
"""Seeds with which the member that returns asks member 0 for a snapshot, by engine."""


@pytest.mark.full
@pytest.mark.parametrize(
    ("engine", "seed"), [(engine, seed) for engine, seeds in ASKING_MEMBER_0.items() for seed in seeds]
)
@pytest.mark.parametrize("name", ["dripping states", "withholding states", "enormous states"])
@pytest.mark.quick("dripping*-pbft-0", "enormous*-pbft-0", "withholding*-hotstuff-10")
def test_a_simulated_member_gets_its_snapshot_although_it_asks_a_byzantine_member_first(name, engine, seed):
    profile = msgspec.structs.replace(FETCHING, crashes=0)
    world = World(seed, profile, engine=engine, byzantine={0: name})
    # A crash that the seed draws may come so late that the member needs no snapshot.
    world.events.after(10_000, world.members.switch_off, world.nodes[1 + seed % 3])
    outcome = finish(world)
    assert outcome.violations == ()
    assert outcome.faults_hit.get(f"byzantine: {name}")
    assert outcome.counters["state transfers"]


@pytest.mark.full
def test_a_source_that_sends_truncated_chunks_now_and_then_does_not_block_a_replica():
    asked = 0

    def drip(to: int, message: Any) -> list[tuple[int, Any]]:
        nonlocal asked
        if not isinstance(message, SnapshotChunk):
            return [(to, message)]
        asked += 1
        return [] if asked % 2 else [(to, msgspec.structs.replace(message, data=message.data[:1]))]

    assert finish(World(1, AWAY, byzantine={1: drip})).violations == ()
    assert asked
