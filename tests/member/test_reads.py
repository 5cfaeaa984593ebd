"""Linearizable reads: each reader is released once, when the state is recent enough, or refused."""

from msgspec.structs import replace

from bftkit.core.inputs import ReadIndexRequest
from bftkit.core.log import CommitProof
from bftkit.core.outputs import Commit, ReadIndexReady
from bftkit.core.quorum import FaultModel
from bftkit.execution.requests import OVERLOADED, READS_ARE_ORDERED
from bftkit.member.effects import Queried, RefuseRead, RunQueries
from bftkit.member.reads import NO_READ_INDEX, TICK_MS
from bftkit.replica.outputs import EnterEpoch, Execute
from bftkit.replica.sync import read_index
from bftkit.replica.sync.read_index import READ_RETRY_MS, READ_TIMEOUT_MS
from tests.member.parts import Driven, Group, only
from tests.member.test_member import next_epoch
from tests.replica.epochs.changes import governed, link_from
from tests.replica.parts import CLIENT, scripted_spec, settings_of

READING = replace(scripted_spec(FaultModel.CRASH), answers_reads=True)


def with_readers(*readers: str) -> Driven:
    driven = Driven(settings_of(spec=READING))
    for reader in readers:
        driven.member.read(reader)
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
    driven = with_readers(*"abc")
    assert [only(RunQueries, ready(driven, 0)) for _ in range(2)] == [[RunQueries(["a"])], [RunQueries(["b", "c"])]]
    assert len(questions(driven)) == 2


def test_readers_do_not_pile_up_behind_slow_queries():
    driven, most = with_readers(), read_index.MAX_READERS
    for _ in range(12):
        for number in range(most // 2):
            driven.member.read(number)
        driven.turn()
        ready(driven, 0)
        ready(driven, 0)
    running = sum(len(effect.readers) for effect in driven.of(RunQueries))
    assert most <= running < 2 * most
    assert {refused.reason for refused in driven.of(RefuseRead)} == {OVERLOADED}
    assert only(RunQueries, driven.turn(Queried(running)))


def test_the_read_index_is_requested_again_until_the_read_times_out():
    driven = with_readers("a")
    driven.wait(READ_RETRY_MS + TICK_MS)
    assert len({question.token for question in questions(driven)}) == 2
    driven.wait(READ_TIMEOUT_MS)
    assert driven.of(RefuseRead) == [RefuseRead("a", NO_READ_INDEX)]


def test_too_many_reads_of_one_client_are_refused(monkeypatch):
    monkeypatch.setattr(read_index, "MAX_READERS", 4)
    driven = with_readers(*"abc")
    driven.member.read("of another client", CLIENT.public_key)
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
        driven.member.read("a")
    group.run_until(lambda: all(driven.of(RunQueries) for driven in group.members))
    assert group.leader.replica.commits.position == position
