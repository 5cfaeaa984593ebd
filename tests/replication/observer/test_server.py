"""What observers can cost a member."""

from bftkit.core.ids import canonical
from bftkit.replication.member.gossip import server
from bftkit.replication.member.gossip.effects import CloseGossip, SendGossip
from bftkit.replication.member.gossip.messages import ClaimSlot, FetchSupply, PassOn, Reached, Supply
from bftkit.replication.member.gossip.relay_queue import NAME_BYTES
from bftkit.replication.member.requests import MAX_PASSED_BYTES, PER_TURN
from tests.replication.member.parts import Driven, Line, opening

FETCH = FetchSupply(Reached())


def visitor(driven: Driven, name: str, *messages) -> Line:
    line = Line(holder=name.encode())
    driven.member.observers.connect(line)
    driven.member.observers.receive(line, map(canonical, messages))
    return line


def supplies(driven: Driven) -> list[SendGossip]:
    return [effect for effect in driven.of(SendGossip) if isinstance(effect.message, Supply)]


def test_a_member_serves_its_places_in_turn_and_keeps_a_bounded_line():
    driven = Driven()
    lines = [visitor(driven, f"o{number}", ClaimSlot(), FETCH) for number in range(100)]
    driven.turn()
    driven.wait(server.TENURE_MS // 2)
    assert [effect.connection for effect in supplies(driven)] == lines[:1]
    assert len(driven.member.observers.visitors) == server.MAX_GUESTS
    driven.wait(server.TENURE_MS)
    assert driven.member.observers.served == ["o1"]


def test_an_observer_waits_for_the_own_work_of_a_member_but_not_for_ever():
    driven = Driven()
    line = visitor(driven, "o", ClaimSlot())
    driven.turn()
    driven.member.observers.receive(line, [canonical(FETCH)])
    driven.member.requests.receive(driven.connect(), [canonical(opening(b"", bytes(16)))] * 3 * PER_TURN)
    for count in (0, 1):
        driven.now += server.DEFERRED_MS // 2
        assert sum(isinstance(effect, SendGossip) for effect in driven.member.turn(driven.now)) == count


def test_floods_and_malformed_messages_end_the_connection():
    driven = Driven()
    lines = [visitor(driven, "a", "nonsense"), visitor(driven, "b", *[PassOn((b"x",) * 512)] * 100)]
    assert 0 < driven.member.requests.depth <= MAX_PASSED_BYTES // NAME_BYTES
    driven.turn()
    assert [effect.connection for effect in driven.of(CloseGossip)] == lines
