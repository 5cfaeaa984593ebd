"""Reads of simulated clients, through the log and at one member, and the member's side of the latter."""

from __future__ import annotations

from random import Random

import msgspec
import pytest

from bftkit.app.execution.requests import (
    OVERLOADED,
    ReadReply,
    ReadRequest,
    Reason,
    RefusalCode,
    client_domain,
    decode_request,
    encode_result,
    request_statement,
)
from bftkit.client import ordered_reads
from bftkit.client.admin_messages import AdminResponse
from bftkit.core.outputs import ReadIndexReady
from bftkit.core.quorum import FaultModel
from bftkit.plugins import installed_engines, load_engine
from bftkit.replication.member.reads import Read
from bftkit.replication.replica.sync import read_index as read_queue
from bftkit.testing.checks.safety import Violation
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim import reader
from bftkit.testing.sim.reader import MAX_IN_FLIGHT, RETRY_MS, SimulatedReader
from bftkit.testing.sim.signing import SimulatedKey
from bftkit.testing.sim.workload import RequestSource, Workload
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import finish, run_schedule
from bftkit.testing.solo import solo_spec
from tests.portions import one_in


class Watched:
    """A reader in a world where only the test answers."""

    def __init__(self, engine: str = "pbft") -> None:
        spec = solo_spec() if engine == "solo" else load_engine(engine)
        spec = msgspec.structs.replace(spec, voted_position=None)  # so that every read of PBFT is ordered
        self.world = World(1, Profile(clients=0), engine=spec, replicas=1 if engine == "solo" else 4)
        self.key = self.world.signatures.public_key("reader")
        self.sent: list[tuple[int, bytes]] = []
        self.asked: list[tuple[int, bytes]] = []
        self.judged: list[tuple] = []
        self.world.links.request = lambda member, client, data, **_: self.sent.append((member, data))
        self.world.links.read = lambda member, client, number, query, epoch: self.asked.append((number, query))
        self.world.checkers.read = lambda *judged: self.judged.append(judged)
        self.reader = self.make_reader(3)

    def make_reader(self, number: int) -> SimulatedReader:
        world, requests = self.world, RequestSource(Workload(), Random(1))
        key = SimulatedKey(world.signatures, self.key)
        return SimulatedReader(world.context, world.links, world.settings, requests, key, number)

    def run(self, ms: int) -> None:
        self.world.events.run(self.world.events.now_us + 1_000 * ms)

    def requests(self) -> list[ReadRequest]:
        return [request for _, data in self.sent if isinstance(request := decode_request(data), ReadRequest)]


def test_an_ordered_read_is_signed_and_accepted_on_enough_equal_replies():
    watched = Watched()
    watched.world.checkers.note_known_height(7)
    watched.reader.read()
    watched.world.checkers.note_known_height(8)
    (request,) = watched.requests()
    assert request.public_key == watched.key
    statement = request_statement(client_domain(watched.world.settings.genesis), request)
    assert watched.world.signatures.verify(watched.key, statement, request.signature)
    reply = ReadReply(request.nonce, 9, b"a")
    lower = msgspec.structs.replace(reply, height=8)
    for member, said in ((0, reply), (0, reply), (1, lower), (2, reply)):
        assert watched.judged == []
        watched.reader.receive(member, said)
    assert watched.judged == [(request.request, b"a", 9, 7)], "what was told after the call does not count"
    assert watched.reader.idle
    watched.reader.receive(1, reply)
    assert len(watched.judged) == 1


def test_an_unanswered_read_goes_to_all_members_in_the_end():
    watched = Watched()
    watched.reader.read()
    watched.run(2 * ordered_reads.RETRY_MS)
    assert {member for member, _ in watched.sent} == {0, 1, 2, 3}
    assert len(set(watched.requests())) == 1


def test_few_reads_are_in_flight_and_all_differ():
    watched, other = Watched(), Watched()
    other.reader = other.make_reader(4)
    for _ in range(MAX_IN_FLIGHT + 3):
        watched.reader.read()
        other.reader.read()
    requests = [*watched.requests(), *other.requests()]
    assert len(requests) == 2 * MAX_IN_FLIGHT
    assert len({request.nonce for request in requests}) == len(requests)
    assert len({request.request for request in requests}) == len(requests)


def test_a_read_from_one_member_is_retried_until_answered():
    watched = Watched("solo")
    watched.reader.read()
    ((number, query),) = watched.asked
    watched.reader.answered(0, AdminResponse(number, refusal=Reason.unavailable("not yet")))
    assert not watched.reader.idle
    watched.run(3 * RETRY_MS)
    assert len(watched.asked) > 1
    watched.reader.answered(0, AdminResponse(number, encode_result(b"a"), 5))
    watched.reader.answered(0, AdminResponse(number, encode_result(b"a"), 6))
    assert watched.judged == [(query, b"a", 5, 0)]


def test_a_read_refused_for_good_is_a_violation():
    watched = Watched("solo")
    watched.reader.read()
    with pytest.raises(Violation, match="read failed: it raised"):
        watched.reader.answered(0, AdminResponse(1, refusal=Reason.invalid("it raised")))


READS = Profile(clients=2, envelopes=6, think_ms=20, reads=1.0)


def members_for(engine: str) -> int:
    """Return how many members tolerate one fault, where the engine has others than one."""
    if engine == "solo":
        return 1
    return 3 if load_engine(engine).fault_model is FaultModel.CRASH else 4


@pytest.mark.parametrize("engine", installed_engines())
def test_reads_of_a_run_are_answered_and_counted(engine):
    outcome = run_schedule(1, engine=engine, replicas=members_for(engine), profile=READS)
    assert outcome.ok, outcome.violations
    assert 4 < outcome.counters["reads"] <= 12


@pytest.mark.parametrize("engine", one_in(3, installed_engines()))
def test_reads_are_never_stale_despite_crashes_and_cuts(engine):
    rough = msgspec.structs.replace(
        READS, crashes=5, partitions=3, cuts=2, pauses=2, loss=0.1, envelopes=12, apply_us=(20, 20_000)
    )
    reads = 0
    for seed in range(8):
        outcome = run_schedule(seed, engine=engine, replicas=members_for(engine), profile=rough)
        assert outcome.ok, f"seed {seed}: {outcome.violations[0]}"
        reads += outcome.counters["reads"]
    assert reads > 8 * 8


def test_no_reads_are_sent_unless_the_profile_has_them():
    outcome = run_schedule(1, engine="solo", replicas=1, profile=msgspec.structs.replace(READS, reads=0.0))
    assert "reads" not in outcome.counters


# --- The member's side -----------------------------------------------------------------------------------------------


class Member:
    """A member of one, whose engine's read indices are lost."""

    def __init__(self) -> None:
        self.world = World(1, Profile(clients=0), engine=solo_spec(), replicas=1)
        self.client = self.world.add_client("reader", 0)
        self.answers: list[AdminResponse] = []
        self.questions: list[int] = []
        """The token of each request for a read index."""
        self.world.links.answer_read = lambda member, client, answer: self.answers.append(answer)
        (self.node,) = self.world.nodes
        self.node.rewrite = self.without_read_indices
        self.node.start()

    def without_read_indices(self, outputs: list) -> list:
        self.questions += (one.token for one in outputs if isinstance(one, ReadIndexReady))
        return [one for one in outputs if not isinstance(one, ReadIndexReady)]

    def ask(self, number: int = 1) -> None:
        self.node.read(Read((self.client, number, b"q"), self.client.public_key, 0))
        self.run(5)

    def run(self, ms: int) -> None:
        self.world.events.run(self.world.events.now_us + 1_000 * ms)


def test_a_member_waits_for_its_engine_and_for_its_application():
    member = Member()
    member.ask()
    (token,) = member.questions
    member.node.member.reads.on_ready(ReadIndexReady(token, member.node.replica.commits.position + 1))
    member.run(100)
    assert member.answers == []
    member.world.add_client("writer", 1)
    member.run(100)
    (answer,) = member.answers
    assert (answer.id, answer.refusal) == (1, None)


def test_a_member_retries_its_engine_and_times_out_waiting_reads():
    member = Member()
    member.ask()
    member.run(read_queue.READ_RETRY_MS + 100)
    assert len(member.questions) >= 2
    member.run(read_queue.READ_TIMEOUT_MS)
    (answer,) = member.answers
    assert answer.refusal.code is RefusalCode.UNAVAILABLE
    asked = len(member.questions)
    member.run(read_queue.READ_TIMEOUT_MS)
    assert len(member.questions) == asked, "no read waits"


def test_a_member_limits_the_number_of_waiting_reads(monkeypatch):
    monkeypatch.setattr(read_queue, "MAX_READERS", 4)
    member = Member()
    for number in range(3):
        member.ask(number)
    (answer,) = member.answers
    assert (answer.id, answer.refusal) == (2, OVERLOADED)


def test_each_incarnation_uses_other_read_tokens():
    member = Member()
    member.ask()
    first = member.questions[0]
    member.world.members.crashed(member.node)
    member.run(1_000)
    member.ask()
    assert abs(member.questions[-1] - first) > 1_000


def test_a_machine_that_raises_on_a_query_is_a_violation():
    world = World(1, READS, engine=solo_spec(), replicas=1)
    for node in world.nodes:
        node.start = Failing(node)
    (violation,) = finish(world).violations
    assert "read failed: the state machine raised ZeroDivisionError" in violation


class Failing:
    """Starts a member whose state machine fails at every question."""

    def __init__(self, node) -> None:
        self.node, self.start = node, node.start

    def __call__(self) -> None:
        self.start()
        self.node.machine.query = self.fail

    def fail(self, request: bytes) -> bytes:
        raise ZeroDivisionError


def test_false_read_replies_of_a_byzantine_member_are_not_accepted():
    in_all_but_reads = {3: lambda receiver, message: [(receiver, message)]}
    profile = msgspec.structs.replace(READS, clients=3)
    world = World(2, profile, engine=load_engine("pbft"), byzantine=in_all_but_reads)
    outcome = finish(world)
    assert outcome.ok, outcome.violations
    assert outcome.faults_hit["invented answers"] > 0


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
def test_ordered_reads_alone_let_the_log_be_trimmed_and_members_catch_up(monkeypatch, engine):
    """Their checkpoints and snapshots all have the same height."""
    monkeypatch.setattr(reader, "READ_MODES", ("ordered",))
    profile = Profile(
        clients=0, duration_ms=4_000, crashes=6, down_ms=(200, 900), checkpoint_interval=2, snapshot_positions=4
    )
    transfers = 0
    for seed in range(3):
        world = World(seed, profile, engine=load_engine(engine))
        client = world.add_client("reader", 1)
        for ms in range(200, 4_000, 20):
            world.events.after(1_000 * ms, client.reader.read)
        outcome = finish(world)
        assert outcome.ok, outcome.violations
        commits = world.nodes[0].replica.commits
        assert commits.height < 10 < commits.base
        transfers += outcome.counters.get("state transfers", 0)
    assert transfers
