"""A hostile organization floods a chain of correct observers, which must still serve the other parties."""

from itertools import count

import pytest

from bftkit.app.execution.requests import OpenSession, SessionOpened
from bftkit.core.ids import canonical
from bftkit.replication.member.gossip.messages import FetchConfirmations, Have, PassOn, Reached, SlotState, Supply
from bftkit.replication.observer import relay
from bftkit.replication.replica.batching.mempool import Mempool
from tests.replication.member.parts import Line
from tests.replication.observer.parts import run, started
from tests.replication.observer.test_attacks import Scripted, announces
from tests.replication.observer.test_relay import NONCE, call, opening

_numbers = count()


def junk(requests: int) -> tuple[bytes, ...]:
    return tuple(canonical(OpenSession(bytes(32), next(_numbers).to_bytes(16), b"")) for _ in range(requests))


def flood(overlay, observer, messages) -> None:
    """Send `messages()` under three names every 10 ms."""
    lines = [Scripted(holder=b"evil/%d" % number) for number in range(3)]
    for line in lines:
        observer.machine.observers.connect(line)

    def send() -> None:
        for line in lines:
            observer.machine.observers.receive(line, map(canonical, messages()))
        observer.turn()
        overlay.world.events.after(10_000, send)

    send()


def chain():
    overlay = started("raft", clients=0)
    observers = [overlay.add(seed, discovers=False) for seed in ("n00", "o00", "o01")]
    run(overlay, 2_000)
    return overlay, observers


@pytest.fixture
def small_quota(monkeypatch):
    monkeypatch.setattr(relay, "SHARE_BYTES", 400_000)


@pytest.mark.usefixtures("small_quota")
@pytest.mark.parametrize("flooded", [(1,), (2,), (0, 1, 2)])
def test_a_flood_of_requests_starves_no_client(flooded):
    overlay, observers = chain()
    for index in flooded:
        flood(overlay, observers[index], lambda: [PassOn(junk(1), (b"%d/forged" % next(_numbers),))])
    run(overlay, 700)
    assert isinstance(call(overlay, observers[2], canonical(opening(overlay))), SessionOpened)


def test_a_burst_does_not_fill_the_queue_of_a_correct_observer_at_a_member():
    overlay, (observer, *_) = chain()
    requests = overlay.world.nodes[0].member.requests
    for _ in range(8):
        requests.on_passed(Line(holder=b"o00"), PassOn(junk(512), (b"evil/0",)))
    overlay.world.checkers.asks_for_session(NONCE)
    requests.on_passed(Line(holder=b"o00"), PassOn((canonical(opening(overlay)),), (b"north/web",)))
    for _ in range(8):
        requests.on_passed(Line(holder=b"o00"), PassOn(junk(512), (b"evil/0",)))
    run(overlay, 1_000)
    assert observer.executor.height


def test_a_request_without_room_does_not_block_other_paths(monkeypatch):
    overlay, (observer, *_) = chain()
    monkeypatch.setattr(Mempool, "has_room_for", lambda self, client, key, size: size < 50_000)
    overlay.world.nodes[0].member.requests.on_passed(Line(holder=b"o00"), PassOn((bytes(60_000),), (b"evil/0",)))
    assert isinstance(call(overlay, observer, canonical(opening(overlay))), SessionOpened)


def test_a_large_request_waits_for_the_flood_of_its_observer_to_leave_the_mempool(monkeypatch):
    overlay, _ = chain()
    requests = overlay.world.nodes[0].member.requests
    monkeypatch.setattr(Mempool, "has_room_for", lambda self, client, key, size: size < 50_000)
    monkeypatch.setattr(Mempool, "holds_requests_of", lambda self, client: client == b"o00")
    requests.on_passed(Line(holder=b"o00"), PassOn((bytes(60_000),), (b"north/web",)))
    run(overlay, 300)
    assert requests.depth == 1
    monkeypatch.undo()
    run(overlay, 300)
    assert requests.depth == 0


def test_forwarded_requests_wait_while_a_member_is_overloaded(monkeypatch):
    overlay, (observer, *_) = chain()
    monkeypatch.setattr(Mempool, "has_room_for", lambda *_: False)
    overlay.world.events.after(300_000, monkeypatch.undo)
    assert isinstance(call(overlay, observer, canonical(opening(overlay))), SessionOpened)


@pytest.mark.usefixtures("small_quota")
def test_a_client_leaves_a_quota_for_the_other_clients_of_its_authority():
    overlay, (observer, *_) = chain()
    observer.machine.requests.connect(line := Line(bytes(32), b"greedy"))
    observer.machine.requests.receive(line, junk(120))
    observer.turn()
    assert isinstance(call(overlay, observer, canonical(opening(overlay))), SessionOpened)


@pytest.mark.full
def test_a_flood_of_nonces_costs_no_observer_its_lease():
    overlay, observers = chain()

    def burst() -> list[FetchConfirmations]:
        (member := overlay.world.nodes[0]).turn()
        is_new_second = member.member.context.now % 1_000 < 10
        return [FetchConfirmations(next(_numbers).to_bytes(32)) for _ in range(40 * is_new_second)]

    flood(overlay, observers[0], burst)
    for _ in range(12):
        run(overlay, 500)
        assert [each.machine.problem for each in observers] == [""] * 3


def test_repeated_requests_do_not_steer_the_requests_of_others_to_a_hostile_source():
    overlay, (observer, *_) = chain()
    for name in (b"evil/a", b"evil/b"):
        haves = [Have(Reached(), slot, 1) for slot in (SlotState.FREE, SlotState.YOURS)]
        announces(observer, Scripted(holder=name), *haves)
    primed = list(junk(8))
    observer.machine.requests.on_passed(Line(holder=b"evil/0"), PassOn(tuple(primed)))
    for number, request in enumerate(primed):
        repeat = Line(holder=b"evil/0"), PassOn((request,))
        overlay.world.events.after(50_000 + 500_000 * number, observer.machine.requests.on_passed, *repeat)
    run(overlay, 400)
    assert isinstance(call(overlay, observer, canonical(opening(overlay)), attempts=4), SessionOpened)


def test_a_source_that_floods_its_observer_is_dropped():
    observer = started("raft", clients=0).add("nowhere")
    announces(observer, Scripted(holder=b"evil/a"), *[Have(Reached(), SlotState.TAKEN, 1)] * 5_000)
    assert (observer.machine.sources.neighbours, observer.machine.sources.faults) == ({}, 1)


@pytest.mark.full
def test_sources_that_hand_a_download_to_each_other_cannot_keep_it():
    overlay = started("raft", envelopes=80, think_ms=1, snapshot_positions=8)
    run(overlay, 2_500)
    member, observer, lines = overlay.world.nodes[0], overlay.add("n00", discovers=False), []
    member.member.observers.slots = 0
    run(overlay, 500)
    for number in range(8):
        lines.append(Scripted(holder=b"evil/%d" % number))
        haves = [Have(Reached(0, 999), slot, 1) for slot in (SlotState.FREE, SlotState.YOURS)]
        announces(observer, lines[-1], *haves)
        run(overlay, 500)
        offer = Supply(snapshot=member.replica.serving.older_snapshot)
        observer.machine.sources.receive(lines[-1], [canonical(offer)])
        observer.turn()
        if number:
            observer.machine.sources.disconnect(lines[-2])
        member.member.observers.slots = 1
        run(overlay, 2_000)
    assert observer.executor.height == member.executor.height
