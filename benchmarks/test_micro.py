"""Microbenchmarks of the steps that each vote passes: route, queue, decode, count, decide, append to the log.

Run them with `uv run pytest benchmarks`. They are not in the test suite, as timings depend on the machine. CONTRIBUTING
explains how to compare two runs.
"""

import hashlib
import itertools
from pathlib import Path

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from bftkit.chain.storage.files import FileStorage
from bftkit.chain.storage.memory import MemoryStorage
from bftkit.chain.storage.wal.log import Log
from bftkit.core import ConsensusEngine, QuorumCertificate
from bftkit.core.checkpoint import INITIAL_CHECKPOINT
from bftkit.core.codec import Codec
from bftkit.core.inputs import BlockValidated, EngineInput, Received
from bftkit.core.outputs import Commit, EngineOutput
from bftkit.core.quorum import Quorum
from bftkit.core.routing.channel import CLIENTS, PROPOSALS, PriorityChannel
from bftkit.core.routing.shard_router import CACHED_SHARDS, ShardRouter
from bftkit.core.statement import Statement
from bftkit.core.votes import VoteTally
from bftkit_pbft.engine import SPEC
from bftkit_pbft.messages import CommitVote, Prepare, PrePrepare, proposal_digest
from tests.plugins.pbft.parts import block, context_of, signature_of, signed

MEMBERS = 4
QUORUM = 3
BLOCK = block("one")
DIGEST = proposal_digest(BLOCK)
SHARDS = 4
STEP_BYTES = 353
"""The length of the log record with which a PBFT replica commits."""


def test_a_vote_is_decoded_and_its_encoding_checked(benchmark: BenchmarkFixture) -> None:
    codec: Codec[object] = Codec(SPEC.messages)
    vote = signed(1, CommitVote(7, 123_456, DIGEST))
    assert benchmark(codec.decode, codec.encode(vote)) == vote


def test_a_quorum_of_votes_is_counted_into_a_certificate(benchmark: BenchmarkFixture) -> None:
    statement, quorum = Statement("commit", 0, 1, DIGEST), Quorum.of(SPEC.fault_model, MEMBERS)
    votes = [(signer, statement, signature_of(signer, statement)) for signer in range(QUORUM)]

    def count() -> QuorumCertificate | None:
        tally = VoteTally(quorum)
        for vote in votes:
            tally.add(*vote)
        return tally.certificate(DIGEST)

    assert benchmark(count).signers == tuple(range(QUORUM))


def test_a_backup_decides_a_position(benchmark: BenchmarkFixture) -> None:
    """All engine steps for one position, from the proposal to the commit, without signatures or disk."""
    own = 1
    context = context_of(own, MEMBERS)
    messages = [
        (0, PrePrepare(0, 1, BLOCK)),
        *((sender, Prepare(0, 1, DIGEST)) for sender in range(MEMBERS)),
        *((sender, CommitVote(0, 1, DIGEST)) for sender in range(MEMBERS)),
    ]
    proposal, *votes = (Received(0, sender, signed(sender, message)) for sender, message in messages)
    steps: list[EngineInput] = [proposal, BlockValidated(0, BLOCK), *votes]

    def fresh() -> tuple[tuple[ConsensusEngine], dict[str, object]]:
        engine = SPEC.build(context, INITIAL_CHECKPOINT, ())
        engine.start(0)
        return (engine,), {}

    def decide(engine: ConsensusEngine) -> list[EngineOutput]:
        return [output for step in steps for output in engine.step(step)]

    outputs = benchmark.pedantic(decide, setup=fresh, rounds=500)  # type: ignore[no-untyped-call]  # it has no annotations
    assert [output.position for output in outputs if isinstance(output, Commit)] == [1]


@pytest.mark.parametrize("ids", [1, 2 * CACHED_SHARDS], ids=["seen-before", "new"])
def test_a_message_finds_its_shard(benchmark: BenchmarkFixture, ids: int) -> None:
    router = ShardRouter(SHARDS)
    proposals = itertools.cycle([hashlib.sha256(str(number).encode()).digest() for number in range(ids)])
    assert 0 <= benchmark(lambda: router.shard_of(next(proposals))) < SHARDS


@pytest.mark.parametrize("items", [1, 64])
def test_items_go_through_a_channel(benchmark: BenchmarkFixture, items: int) -> None:
    """A list of votes and one of client requests are sent and received together."""
    channel: PriorityChannel[int] = PriorityChannel((items,) * 4)
    sent = list(range(items))

    def pass_on() -> list[int]:
        for item in sent:
            channel.send(CLIENTS, item)
            channel.send(PROPOSALS, item)
        return channel.receive()

    assert benchmark(pass_on) == sent * 2


@pytest.mark.parametrize("storage", ["memory", "files"])
def test_a_step_is_appended_to_the_log_and_made_durable(
    benchmark: BenchmarkFixture, storage: str, tmp_path: Path
) -> None:
    """Storage in memory shows the cost of encoding and chaining a record. Files add the disk sync."""
    where = MemoryStorage() if storage == "memory" else FileStorage(tmp_path)
    record = bytes(STEP_BYTES)
    with Log.open(where, "log", bytes(32)) as log:

        def append() -> bool:
            index = log.append(1, 0, record)
            return log.flush_and_sync() == index

        assert benchmark(append)
