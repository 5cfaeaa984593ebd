"""A leader that is slow within its timeout is suspected; a correct one is not, whatever the others do."""

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from bftkit.core.engine import EngineStatus
from bftkit.core.inputs import SuspectLeader
from bftkit.core.quorum import FaultModel
from bftkit.replication.replica.batching.leader_watch import HISTORY_MS, PROMPT_MS
from bftkit.replication.replica.messages import OfferBodies, Probe
from tests.replication.replica.parts import Host, body_of, scripted_spec, settings_of

WINDOW = 16
SPEC = replace(scripted_spec(window=WINDOW), suspects_leaders=True)


class Follower(Host):
    """Member 0, which follows member 1. Each member returns probes after its round trip, or never."""

    def __init__(self, round_trips_ms: Sequence[int | None] = (0, 2, 2, 2), spec=SPEC) -> None:
        super().__init__(settings_of(spec=spec))
        self.round_trips_ms = round_trips_ms
        self.start()
        self.enter_view(0)

    def enter_view(self, view: int) -> None:
        self.engine.status_now = EngineStatus(view, 1, 0, "normal")
        self.engine.inputs.clear()

    def decide(self, times: int, after_ms: int, origin: int = 0, together: int = 1) -> "Follower":
        """Let batches open, and have each group of them decided after a delay."""
        for _ in range(times):
            first = self.next_number(origin)
            bodies = [body_of("batch", origin, number=first + place) for place in range(together)]
            for body in bodies:
                self.hear(origin, body)
            self.now += after_ms
            for body in bodies:
                if any(isinstance(getattr(output, "message", None), Probe) for output in self.commit(body)):
                    self._echo()
        return self

    def _echo(self) -> None:
        for member, round_trip_ms in enumerate(self.round_trips_ms):
            if round_trip_ms is not None:
                self.hear(member, Probe(self.now - round_trip_ms, is_echo=True))

    @property
    def suspects(self) -> set[int]:
        return {event.member for event in self.engine.told(SuspectLeader)}


@pytest.mark.parametrize("leaders_ms", [2, 10**6, None], ids=["answers", "answers late", "is silent"])
@pytest.mark.parametrize("delay_ms", [200, 900])
def test_a_slow_leader_is_suspected_within_seconds_whatever_it_does_with_probes(delay_ms, leaders_ms):
    assert Follower((0, leaders_ms, 2, 2)).decide(6_000 // delay_ms, delay_ms).suspects == {1}


def test_prompt_decisions_cost_no_message():
    host = Follower().decide(40, PROMPT_MS)
    assert not (host.suspects or host.messages(Probe) or host.messages(OfferBodies))


@pytest.mark.parametrize("round_trips_ms", [(0, 200, 200, 200), (0, 200, 200, 0), (0, 2, None, None)], ids=str)
def test_long_or_unknown_round_trips_make_no_suspect(round_trips_ms):
    assert not Follower(round_trips_ms).decide(30, 900).suspects


def test_decisions_that_the_links_explain_cause_one_probe_a_second():
    assert len({probe.sent_ms for _, probe in Follower((0, 200, 200, 200)).decide(20, 250).messages(Probe)}) == 5


def test_links_that_become_slower_make_no_suspect():
    host = Follower((0, 20, 20, 20)).decide(5, 150)
    host.round_trips_ms = (0, 200, 200, 200)
    assert not host.decide(30, 900).suspects


def test_one_long_pause_makes_no_suspect_however_many_batches_have_waited():
    assert not Follower().decide(1, 200).decide(1, 30_000, together=6).decide(5, 10).suspects


def test_rare_delays_are_forgiven():
    host = Follower()
    for _ in range(20):
        host.decide(1, 900).now += 10_000
    assert not host.suspects


def test_the_batches_of_a_late_track_are_offered_to_the_leader_for_a_while():
    host = Follower().decide(1, 200)
    for _ in range(2):
        host.decide(1, 900, origin=2)
        assert not host.messages(OfferBodies)
        host.decide(1, 10, origin=2)
        assert [to for to, _ in host.messages(OfferBodies)] == [1], "from now on the leader gets them from here"
        host.sent.clear()
        host.now += HISTORY_MS
    assert not host.suspects


def test_an_origin_that_withholds_its_batches_from_the_leader_makes_no_suspect():
    host = Follower().decide(1, 200)
    bodies = [body_of("withheld", 2, number=number) for number in range(1, 7)]
    for body in bodies:
        host.hear(2, body)
    for body in bodies:
        host.now += 900
        host.commit(body)
    assert not host.suspects


def test_a_leader_that_is_slow_with_offered_batches_is_suspected_by_a_member_without_clients():
    assert Follower().decide(8, 900, origin=2).suspects == {1}


def test_a_new_leader_inherits_no_lateness():
    host = Follower().decide(8, 900)
    host.enter_view(1)
    assert not host.decide(3, 900).suspects


def test_if_all_leaders_seem_slow_the_member_gives_them_more_time_for_a_while():
    """Near members that answer probes and withhold their votes must not have every leader replaced."""
    host, view = Follower(), 0
    while host.decide(20, 400).suspects:
        view += 1
        host.enter_view(view)
        assert view < 8
    assert view >= 2, "a faulty leader alone earns its successor no time"
    host.now += HISTORY_MS
    assert host.decide(20, 400).suspects


@pytest.mark.parametrize("is_void", [True, False], ids=["void", "empty"])
def test_a_leader_that_decides_nothing_of_use_is_suspected_but_may_fill_one_window(is_void):
    host = Follower().decide(1, 10)
    for position in range(1, 3 * WINDOW):
        host.commit(*[body_of("batch", 0)] * is_void)
        assert position > WINDOW or not host.suspects
    assert host.suspects == {1}


@pytest.mark.parametrize(
    "spec",
    [replace(SPEC, view_for_each_position=True), replace(SPEC, fault_model=FaultModel.CRASH)],
    ids=["turns", "crash"],
)
def test_leaders_that_take_turns_or_are_trusted_are_not_watched(spec):
    assert not Follower(spec=spec).decide(10, 900).suspects


def test_a_probe_is_returned_once():
    host = Follower()
    host.hear(2, Probe(77))
    host.hear(2, Probe(77, is_echo=True))
    assert host.messages(Probe) == [(2, Probe(77, is_echo=True))]
