"""Linearizable reads: each reader is released once, when the state is recent enough, or refused."""

import pytest
from msgspec.structs import replace

from bftkit.app.execution.requests import OVERLOADED, READS_ARE_ORDERED, ReadRequest, read_statement
from bftkit.core.inputs import ReadIndexRequest
from bftkit.core.log import CommitProof
from bftkit.core.outputs import Commit, ReadIndexReady
from bftkit.core.quorum import FaultModel
from bftkit.replication.member.effects import Queried, RefuseRead, RunQueries, StillReading, TransmitFrame
from bftkit.replication.member.reads import (
    ACTIVE_MS,
    MAX_GATHER_MS,
    NO_READ_INDEX,
    NOTICE_MS,
    ORDER_AFTER_MS,
    OTHER_EPOCH,
    TICK_MS,
    VOTES_UNKNOWN,
    Read,
)
from bftkit.replication.replica.messages import FetchVotedPosition, VotedPosition
from bftkit.replication.replica.outputs import Append, EnterEpoch, Execute
from bftkit.replication.replica.sync import read_index
from bftkit.replication.replica.sync.read_index import READ_RETRY_MS, READ_TIMEOUT_MS
from bftkit_pbft.messages import CommitVote, NewView
from tests.replication.member.parts import Driven, Group, only, opening
from tests.replication.member.test_member import next_epoch
from tests.replication.replica.epochs.changes import governed, link_from
from tests.replication.replica.parts import CLIENT, scripted_spec, settings_of

READING = replace(scripted_spec(FaultModel.CRASH), answers_reads=True)


def with_readers(*readers: str) -> Driven:
    driven = Driven(settings_of(spec=READING))
    for reader in readers:
        driven.member.read(Read(reader))
    driven.turn()
    return driven


def questions(driven: Driven) -> list[ReadIndexRequest]:
    return only(ReadIndexRequest, driven.inputs)


def ready(driven: Driven, position: int) -> list:
    return driven.let(ReadIndexReady(questions(driven)[-1].token, position))


def test_a_read_waits_for_its_read_index_and_the_execution_up_to_it():
    driven = with_readers("a")
    ready(driven, 1)
    driven.let(Commit(1, (), CommitProof()))
    driven.sync()
    assert driven.of(RunQueries) == []
    driven.execute(*driven.of(Execute))
    assert only(RunQueries, driven.turn()) == [RunQueries(["a"])]
    driven.wait(2 * READ_TIMEOUT_MS)
    assert (len(driven.of(RunQueries)), driven.of(RefuseRead), driven.member.reads.has_readers) == (1, [], False)


def test_readers_that_come_during_a_question_share_the_next_one():
    driven = with_readers("a")
    for reader in "bc":
        driven.member.read(Read(reader))
        driven.turn()
    assert [only(RunQueries, ready(driven, 0)) for _ in range(2)] == [[RunQueries(["a"])], [RunQueries(["b", "c"])]]
    assert len(questions(driven)) == 2


def test_readers_do_not_pile_up_behind_slow_queries():
    driven, most = with_readers(), read_index.MAX_READERS
    for _ in range(12):
        for number in range(most // 2):
            driven.member.read(Read(number))
        driven.turn()
        ready(driven, 0)
        ready(driven, 0)
    running = [reader for effect in driven.of(RunQueries) for reader in effect.readers]
    assert len(running) == most // 2
    assert {refused.reason for refused in driven.of(RefuseRead)} == {OVERLOADED}
    driven.turn(Queried(running[::-1]))
    driven.member.read(Read("next", is_stale=True))
    assert only(RunQueries, driven.turn())


def test_the_read_index_is_requested_again_until_the_read_times_out():
    driven = with_readers("a")
    driven.wait(READ_RETRY_MS + TICK_MS)
    assert len({question.token for question in questions(driven)}) == 2
    driven.wait(READ_TIMEOUT_MS)
    assert driven.of(RefuseRead) == [RefuseRead("a", NO_READ_INDEX)]


def test_too_many_reads_of_one_client_are_refused(monkeypatch):
    monkeypatch.setattr(read_index, "MAX_READERS", 4)
    driven = with_readers(*"abc")
    driven.member.read(Read("of another client", CLIENT.public_key, 0))
    driven.turn()
    assert driven.of(RefuseRead) == [RefuseRead("c", OVERLOADED)]


def test_readers_are_refused_when_an_engine_that_orders_reads_begins():
    driven = with_readers("a")
    assert only(RefuseRead, driven.put_out(next_epoch())) == [RefuseRead("a", READS_ARE_ORDERED)]


def test_another_engine_that_answers_reads_is_asked_again():
    driven, link = with_readers("a"), link_from(governed(fault_model=FaultModel.CRASH))
    genesis = replace(link.genesis(), config=replace(link.genesis().config, fault_model=FaultModel.CRASH))
    driven.put_out(EnterEpoch(driven.settings.after(genesis, replace(READING, name="other")), link))
    assert (len(questions(driven)), driven.of(RefuseRead)) == (2, [])


def test_each_member_of_a_raft_group_releases_a_reader_without_a_log_entry():
    group = Group("raft", 3)
    group.wait(1_000)
    position = group.leader.replica.commits.position
    for driven in group.members:
        driven.member.read(Read("a"))
    group.run_until(lambda: all(driven.of(RunQueries) for driven in group.members))
    assert group.leader.replica.commits.position == position


def test_a_client_of_another_epoch_is_refused():
    """It would take one answer for enough, or count this member among the wrong voters."""
    driven = with_readers()
    driven.member.read(Read("a", CLIENT.public_key, epoch=1))
    assert only(RefuseRead, driven.turn()) == [RefuseRead("a", OTHER_EPOCH)]


def test_clients_hear_that_slow_queries_are_running():
    driven = with_readers()
    driven.member.read(Read("slow", CLIENT.public_key, 0))
    assert not only(StillReading, driven.wait(3 * NOTICE_MS)), "another member may get a read index sooner"
    ready(driven, 0)
    driven.member.read(Read("behind it", CLIENT.public_key, 0))
    driven.turn()
    ready(driven, 1)
    assert only(StillReading, driven.wait(2 * NOTICE_MS)) == [StillReading(["slow", "behind it"])] * 2
    driven.turn(Queried(["slow"]))
    assert not only(StillReading, driven.wait(3 * NOTICE_MS))


def test_a_stale_read_waits_for_nothing():
    driven = Driven()
    driven.member.read(Read("a", CLIENT.public_key, is_stale=True))
    assert only(RunQueries, driven.turn()) == [RunQueries(["a"])]


# --- Byzantine fault-tolerant epochs ---------------------------------------------------------------------------------

BYZANTINE = pytest.mark.parametrize("engine", ["pbft", "hotstuff"])


def voting(position: int | None) -> Driven:
    """Return a member whose engine has voted for a position."""
    driven = Driven(settings_of(spec=replace(scripted_spec(), voted_position=lambda engine: position)))
    driven.start()
    return driven


def execute_one(driven: Driven) -> list:
    driven.let(Commit(1, (), CommitProof()))
    driven.sync()
    driven.execute(*driven.of(Execute))
    return driven.turn()


def token_of(driven: Driven) -> int:
    return driven.to("n1", FetchVotedPosition)[-1].token


def test_a_client_gets_no_answer_before_the_voted_position_is_executed():
    driven = voting(1)
    driven.member.read(Read("a", CLIENT.public_key, 0))
    assert not only(RunQueries, driven.turn() + driven.wait(1_000))
    assert only(RunQueries, execute_one(driven)) == [RunQueries(["a"])]


@pytest.mark.parametrize("why", ["engine", "end of the epoch", "marks"])
def test_a_member_that_cannot_know_its_votes_takes_no_part_in_reads(why):
    driven = voting(None if why == "engine" else 0)
    driven.replica.guard.epoch_closed = why == "end of the epoch"
    driven.replica.host.is_pending = why == "marks"
    driven.member.read(Read("a", CLIENT.public_key, 0))
    assert only(RefuseRead, driven.hear(1, FetchVotedPosition(7))) == [RefuseRead("a", VOTES_UNKNOWN)]
    assert driven.to("n1", VotedPosition) == []


def test_the_own_program_waits_for_the_positions_of_a_quorum():
    driven = voting(0)
    driven.member.read(Read("a"))
    driven.turn()
    token = token_of(driven)
    driven.hear(1, VotedPosition(token, 0), VotedPosition(token, 0))
    driven.hear(2, VotedPosition(token, 1))
    driven.hear(3, VotedPosition(token, 10**9))
    assert driven.of(RunQueries) == []
    assert only(RunQueries, execute_one(driven)) == [RunQueries(["a"])]


def test_positions_from_before_a_read_do_not_count():
    driven = voting(0)
    for reader, senders in (("a", (1, 2)), ("b", (3,))):
        driven.member.read(Read(reader))
        driven.turn()
        for sender in senders:
            driven.hear(sender, VotedPosition(token_of(driven), 0))
    driven.hear(1, VotedPosition(token_of(driven) - 1, 0))
    driven.hear(2, VotedPosition(token_of(driven) + 1, 0))
    assert driven.of(RunQueries) == [RunQueries(["a"])]


def test_without_a_quorum_of_positions_the_own_program_orders_its_read():
    driven = voting(0)
    driven.member.read(Read("a"))
    assert only(RefuseRead, driven.wait(ORDER_AFTER_MS + TICK_MS)) == [RefuseRead("a", READS_ARE_ORDERED)]


def test_the_commit_votes_of_pbft_count_beyond_their_view():
    """One member that has received them has decided the position, and may have answered a client."""

    class Undecided(Group):
        def _perform(self, driven, effect):
            if not (isinstance(effect, TransmitFrame) and isinstance(effect.message, CommitVote | NewView)):
                super()._perform(driven, effect)

    group = Undecided("pbft", 4)
    group.leader.send(group.leader.connect(), opening(group.leader.executor.domain, bytes(16)))
    group.run_until(lambda: all(one.engine.view for one in group.members))
    assert [(one.replica.commits.position, one.replica.voted_positions.own()) for one in group.members] == [(0, 1)] * 4


@pytest.mark.full
@BYZANTINE
@pytest.mark.parametrize("down", [0, 1])
def test_a_thousand_reads_cause_no_decision_no_signature_and_no_write(engine, down):
    group = Group(engine, 4)
    group.open_session(group.leader, bytes(16))
    group.wait(5_000)
    members = group.members[: 4 - down]
    group.cut = {pair for one in members[: 3 * down] for pair in ((one.settings.name, "n3"), ("n3", one.settings.name))}

    def work() -> list:
        return [(one.replica.commits.position, one.counters.signatures, len(one.of(Append))) for one in members]

    before = work()
    for number in range(500):
        for driven in members:
            driven.member.read(Read(number, CLIENT.public_key, 0))
        members[number % 3].member.read(Read("own"))
        group.settle()
        for driven in members:
            driven.member.done(Queried([number, "own"] if driven is members[number % 3] else [number]))
        group.wait(1)
    assert sum(len(effect.readers) for one in members for effect in one.of(RunQueries)) == 500 * (len(members) + 1)
    assert work() == before


@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
def test_ordered_reads_get_batches_of_their_own_and_no_height(engine):
    group = Group(engine, 4)
    driven, domain = group.leader, group.leader.executor.domain
    nonces = [bytes([number]) * 16 for number in range(6)]
    reads = [
        ReadRequest(CLIENT.public_key, nonce, None, CLIENT.sign(read_statement(domain, CLIENT.public_key, nonce, None)))
        for nonce in nonces[:3]
    ]
    line = driven.connect()
    driven.send(
        line, *(each for read, nonce in zip(reads, nonces[3:], strict=True) for each in (read, opening(domain, nonce)))
    )
    group.run_until(lambda: len(line.replies) == 6)
    group.wait(1_000)
    answered = sorted(line.replies, key=lambda reply: type(reply).__name__)
    assert [reply.nonce for reply in answered] == nonces, "each kind keeps its order"
    for one in group.members:
        batches = [(ref.reads, ref.count) for _, ref in one.replica.commits.batches(with_reads=True)]
        assert (batches, one.replica.commits.height, one.executor.height) == ([(True, 3), (False, 3)], 1, 1)


def groups_of(connections: int, count: int, pause_ms: int = 0) -> list[int]:
    """Return the sizes of the groups in which `count` stale reads run, after `connections` were reading."""
    driven = with_readers()

    def read(connection: int) -> None:
        if driven.member.read(Read(connection, b"shop", is_stale=True, connection=connection)):
            driven.turn()

    driven.wait(2 * ACTIVE_MS)
    for connection in (0, *range(connections)):
        read(connection)
    driven.wait(ACTIVE_MS + pause_ms)
    before = len(driven.of(RunQueries))
    for number in range(count):
        read(number % connections)
    driven.wait(MAX_GATHER_MS)
    return [len(effect.readers) for effect in driven.of(RunQueries)[before:]]


def test_reads_are_gathered_only_while_many_connections_are_reading():
    assert groups_of(60, 45) == [20, 20, 5]
    assert groups_of(5, 3) == groups_of(60, 3, pause_ms=100) == [1, 1, 1]
