"""Simulated clients: what they send, whom they believe, and when they ask again."""

from __future__ import annotations

from collections import Counter

import pytest

from bftkit.app.execution.requests import (
    OVERLOADED,
    UNKNOWN_SESSION,
    Busy,
    OpenSession,
    Reason,
    Refusal,
    Reply,
    SessionOpened,
    SignedCommands,
    client_domain,
    decode_commands,
    decode_request,
    request_statement,
)
from bftkit.plugins import load_engine
from bftkit.replication.member.requests import LAGGING_RETRY_MS
from bftkit.testing import World
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.client import MAX_COMMANDS, MAX_IN_FLIGHT, POLICY
from bftkit.testing.simulation import finish
from tests.mutants.library.schedules import CROWDED

PBFT = load_engine("pbft")
SESSION = (7, 1)
OPENED_BY = (0, 3)
"""Two members, which are enough of four: one of them is honest."""


class Watched:
    """A client in a world where only the test answers."""

    def __init__(self, seed: int = 1, envelopes: int = 12, **profile: object) -> None:
        self.world = World(seed, Profile(clients=0, think_ms=5, **profile), engine=PBFT)
        self.sent: list[tuple[int, OpenSession | SignedCommands]] = []
        self.believed: list[tuple[object, tuple[tuple[bytes, ...], ...]]] = []
        self.world.links.is_up = lambda member: True
        self.world.links.request = self.request
        self.world.checkers.acknowledged = self.believe
        self.client = self.world.add_client("client", envelopes)

    def request(self, member: int, client: int, data: bytes, *, is_copy: bool = False) -> None:
        self.sent.append((member, decode_request(data)))

    def believe(self, reply: object, versions: tuple[tuple[bytes, ...], ...]) -> None:
        if not isinstance(reply, SessionOpened):
            self.believed.append((reply, versions))

    def run(self, ms: int = 100) -> None:
        self.world.events.run(self.world.events.now_us + 1_000 * ms)

    def open(self) -> Watched:
        """Let the session be opened."""
        nonce = self.nonce
        self.sent.clear()
        for member in OPENED_BY:
            self.client.receive(member, SessionOpened(nonce, SESSION))
        return self

    @property
    def nonce(self) -> bytes:
        (nonce,) = {request.nonce for _, request in self.sent if isinstance(request, OpenSession)}
        return nonce

    def envelopes(self) -> list[SignedCommands]:
        """List the different runs that were sent, in order."""
        found = {request.first: request for _, request in self.sent if isinstance(request, SignedCommands)}
        return [found[first] for first in sorted(found)]

    def reply(self, envelope: SignedCommands, height: int = 5) -> Reply:
        return Reply(SESSION, envelope.first, envelope.count, height, (b"r",) * envelope.count)

    def answer(self, envelope: SignedCommands, *members: int, height: int = 5) -> None:
        for member in members:
            self.client.receive(member, self.reply(envelope, height))


def test_a_client_requests_a_session_from_one_member():
    watched = Watched()
    ((_, request),) = watched.sent
    assert isinstance(request, OpenSession)
    assert request.public_key == watched.client.public_key
    statement = request_statement(client_domain(watched.world.settings.genesis), request)
    assert watched.world.signatures.verify(request.public_key, statement, request.signature)


def test_a_session_opens_on_enough_equal_replies():
    watched = Watched()
    nonce = watched.nonce
    watched.sent.clear()
    watched.client.receive(0, SessionOpened(nonce, SESSION))
    watched.client.receive(0, SessionOpened(nonce, SESSION))
    watched.client.receive(1, SessionOpened(nonce, (9, 9)))
    watched.client.receive(2, SessionOpened(b"another's", SESSION))
    watched.run()
    assert watched.envelopes() == []
    watched.client.receive(3, SessionOpened(nonce, SESSION))
    watched.run()
    assert {envelope.session for envelope in watched.envelopes()} == {SESSION}


def test_a_session_unknown_to_a_quorum_is_replaced():
    watched = Watched(envelopes=4)
    before = watched.nonce
    watched.open().run(3 * POLICY.longest_retry_ms)  # until every member has several copies to refuse
    given_up = watched.envelopes()
    assert given_up
    unknown = Busy(SESSION, 1, UNKNOWN_SESSION, LAGGING_RETRY_MS)
    for member, busy in ((0, unknown), (0, unknown), (1, Busy((9, 9), 1, UNKNOWN_SESSION)), (1, unknown)):
        watched.client.receive(member, busy)
    watched.client.receive(2, Busy(SESSION, 1, OVERLOADED))
    assert watched.envelopes() == given_up
    assert not any(isinstance(request, OpenSession) for _, request in watched.sent), (
        "one of them may lag, the other be Byzantine"
    )
    watched.sent.clear()
    watched.client.receive(2, unknown)
    assert watched.nonce == before
    assert not watched.client.done
    watched.answer(given_up[0], 0, 1, 2, 3)
    assert watched.believed == [], "what was given up has no outcome"
    nonce, other = watched.nonce, (9, 0)
    watched.sent.clear()
    for member in OPENED_BY:
        watched.client.receive(member, SessionOpened(nonce, other))
    for _ in range(20):
        watched.run()
        for envelope in watched.envelopes():
            for member in OPENED_BY:
                watched.client.receive(member, Reply(other, envelope.first, envelope.count, 9, (b"",) * envelope.count))
    assert {envelope.session for envelope in watched.envelopes()} == {other}
    assert watched.client.done
    assert watched.world.counters["sessions lost"] == 1
    assert len(watched.believed) == 4, "it asked for as much again"


@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
@pytest.mark.quick("raft")
def test_commands_move_between_sessions_and_are_executed_once(engine):
    profile = Profile(clients=4, envelopes=6, think_ms=20, max_sessions=2, repeat=0.5, loss=0.05)
    world = World(1, profile, engine=engine, replicas=4)
    assert finish(world).ok
    assert world.counters["runs moved"]


def test_an_unanswered_client_asks_all_members():
    watched = Watched()
    watched.run(POLICY.open_retry_ms + 100)
    assert {member for member, _ in watched.sent} == {0, 1, 2, 3}
    assert len({request for _, request in watched.sent}) == 1, "it is the same request again"
    per_member = Counter(member for member, _ in watched.sent)
    watched.run(2 * POLICY.longest_retry_ms)
    assert all(count > per_member[member] for member, count in Counter(m for m, _ in watched.sent).items())
    watched.open()
    watched.run(5_000)
    assert watched.sent
    assert not any(isinstance(request, OpenSession) for _, request in watched.sent), "it has its session"


def test_a_client_that_loses_its_member_asks_another_at_once():
    watched = Watched(envelopes=1).open()
    watched.run(20)
    ((contact, envelope),) = watched.sent
    watched.client.channel(contact, up=False)
    (other, again) = watched.sent[1]
    assert other != contact
    assert again == envelope
    for member in {0, 1, 2, 3} - {contact}:
        watched.client.channel(member, up=False)
    before = len(watched.sent)
    watched.run(5_000)
    assert len(watched.sent) == before, "no member is connected"
    watched.client.channel(contact, up=True)
    assert watched.sent[before:] == [(contact, envelope)]


def test_runs_follow_each_other_are_signed_and_few_are_open_at_once():
    watched = Watched().open()
    watched.run(200)
    envelopes = watched.envelopes()
    assert len(envelopes) == MAX_IN_FLIGHT
    following = 1
    commands: list[bytes] = []
    for envelope in envelopes:
        assert (envelope.first, envelope.acknowledged) == (following, 0)
        assert 1 <= envelope.count <= MAX_COMMANDS
        following += envelope.count
        mine = decode_commands(envelope.commands)
        assert len(mine) == envelope.count
        commands += mine
        statement = request_statement(client_domain(watched.world.settings.genesis), envelope)
        assert watched.world.signatures.verify(watched.client.public_key, statement, envelope.signature)
    assert len(set(commands)) == len(commands)
    watched.answer(envelopes[0], 0, 1)
    watched.run(50)
    assert len(watched.envelopes()) == MAX_IN_FLIGHT + 1


def test_a_reply_is_accepted_when_enough_members_send_it():
    watched = Watched().open()
    watched.run(20)
    envelope = watched.envelopes()[0]
    watched.answer(envelope, 1, 1, 1)
    watched.answer(envelope, 2, height=6)
    watched.client.receive(3, Refusal(SESSION, envelope.first, envelope.count, Reason.invalid("no")))
    watched.client.receive(0, Busy(SESSION, envelope.first, Reason.invalid("no room")))
    watched.client.receive(2, Busy(SESSION, envelope.first, Reason.invalid("no room"), 100))
    watched.client.receive(0, Reply((8, 8), envelope.first, envelope.count, 5, ()))
    assert watched.believed == []
    watched.answer(envelope, 2, height=5)
    (reply, versions) = watched.believed[0]
    assert reply == watched.reply(envelope)
    assert versions == (tuple(decode_commands(envelope.commands)),)
    assert watched.client.height == 5
    assert watched.client.acknowledged_commands == envelope.count
    watched.answer(envelope, 0, 3)
    assert len(watched.believed) == 1, "what is answered stays answered"


def test_a_refusal_by_enough_members_is_accepted():
    watched = Watched().open()
    watched.run(20)
    envelope = watched.envelopes()[0]
    for member in (0, 2):
        watched.client.receive(member, Refusal(SESSION, envelope.first, envelope.count, Reason.invalid("gone")))
    assert [type(reply) for reply, _ in watched.believed] == [Refusal]
    assert watched.client.height == 0


def test_a_run_that_is_refused_permanently_is_neither_checked_nor_replaced():
    watched = Watched(envelopes=1).open()
    watched.run(20)
    (envelope,) = watched.envelopes()
    (contact, _), believed = watched.sent[0], list(watched.believed)
    for member in (contact, (contact + 1) % 4):
        watched.client.receive(member, Busy(SESSION, envelope.first, Reason.invalid("it is too long")))
    assert watched.believed == believed
    assert watched.client.done


def test_only_what_is_answered_without_a_gap_is_acknowledged():
    watched = Watched().open()
    watched.run(200)
    first, second, third = watched.envelopes()
    watched.answer(second, 0, 1)
    watched.run(50)
    (fourth,) = watched.envelopes()[3:]
    assert fourth.acknowledged == 0, "the first run is open"
    watched.answer(first, 0, 1)
    watched.run(50)
    (fifth,) = watched.envelopes()[4:]
    assert fifth.acknowledged == third.first - 1


def test_a_client_that_left_sends_nothing_and_waits_for_nothing():
    watched = Watched().open()
    watched.run()
    assert not watched.client.done
    watched.client.finish_soon(leaves=True)
    assert watched.client.done
    watched.sent.clear()
    watched.run(5_000)
    assert not watched.sent


def test_more_clients_than_sessions_leave_when_everything_heals():
    world = World(1, Profile(clients=4, max_sessions=3), engine=PBFT)
    world.start()
    world.events.run(1_000_000)
    world.heal()
    assert [client.done for client in world.clients[2:]] == [True, True]
    assert finish(World(1, Profile(clients=4, max_sessions=2), engine=PBFT)).ok


def test_a_client_is_done_when_all_requests_are_answered():
    watched = Watched(envelopes=2)
    assert not watched.client.done
    watched.open()
    watched.run(200)
    envelopes = watched.envelopes()
    assert len(envelopes) == 2
    watched.answer(envelopes[0], 0, 1)
    assert not watched.client.done
    watched.answer(envelopes[1], 2, 3)
    assert watched.client.done
    watched.sent.clear()
    watched.run(5_000)
    assert watched.sent == []


def test_some_requests_go_to_several_members_at_once():
    eager, calm = Watched(repeat=1.0, envelopes=30), Watched(envelopes=30)
    for watched in (eager, calm):
        watched.open()
        watched.run(POLICY.retry_after_ms // 2)
    assert len(calm.sent) == len(calm.envelopes()) == MAX_IN_FLIGHT
    assert len(eager.sent) > MAX_IN_FLIGHT


@pytest.mark.parametrize("seed", range(5))
def test_a_two_faced_client_has_two_runs_that_overlap_for_the_same_sequences(seed):
    watched = Watched(seed, two_faced=1.0).open()
    watched.run(20_000)
    runs: dict[int, dict[bytes, SignedCommands]] = {}
    for _, request in watched.sent:
        assert isinstance(request, SignedCommands)
        statement = request_statement(client_domain(watched.world.settings.genesis), request)
        assert watched.world.signatures.verify(watched.client.public_key, statement, request.signature)
        runs.setdefault(request.first, {})[request.signature] = request
    assert len(runs) == MAX_IN_FLIGHT == watched.world.hits["two_faced"]
    for versions in runs.values():
        one, other = sorted(versions.values(), key=lambda envelope: envelope.count)
        assert not set(decode_commands(one.commands)) & set(decode_commands(other.commands))
        assert one.count <= other.count


def test_the_first_contact_is_drawn():
    assert {Watched(seed).sent[0][0] for seed in range(30)} == {0, 1, 2, 3}


def test_one_seed_is_one_client():
    one, other = Watched(3, repeat=0.5).open(), Watched(3, repeat=0.5).open()
    for watched in (one, other):
        watched.run(3_000)
    assert one.sent == other.sent


@pytest.mark.slow
def test_more_clients_than_sessions_are_all_served_in_the_end():
    for seed in range(3):
        world = World(seed, CROWDED)
        world.start()
        world.events.run(30_000_000)
        assert all(client.done for client in world.clients)
        assert world.counters["sessions lost"] > 10
        assert sum(client.acknowledged_commands for client in world.clients) > 100


def test_a_client_leaves_a_backup_whose_link_to_the_primary_is_cut():
    world = World(1, Profile(duration_ms=10**7, clients=1, envelopes=10**6, think_ms=200), engine="pbft")
    world.start()
    world.events.run(500_000)
    (client,) = world.clients
    client._session.contact.prefer(3)
    world.network.cut(0, 3)
    world.network.cut(3, 0)
    world.events.run(3_000_000)
    assert max(client.latencies_us) > 100_000
    client.latencies_us.clear()
    world.events.run(9_000_000)
    assert sorted(client.latencies_us)[len(client.latencies_us) * 2 // 3] < 10_000
