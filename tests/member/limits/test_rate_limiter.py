"""Allowances: a flood is slowed down, and a correct member is never silenced."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace

import pytest

from bftkit.core.quorum import FaultModel, Quorum
from bftkit.member.codec import PeerCodec
from bftkit.member.context import MemberContext
from bftkit.member.ingress import TRUSTED_PORTION, Ingress
from bftkit.member.limits.allowance import OWED_US, SAVED_US, SHARE_US_PER_MS, Allowance, trusts_members
from bftkit.member.limits.batch_limiter import MOST_WAITING
from bftkit.member.limits.contention import SHORTEST_SAMPLE_MS
from bftkit.member.limits.rate_limiter import PLENTY_PORTION_BYTES, PORTION_BYTES, PORTION_FRAMES, SHORT_WEIGHT
from bftkit.replica.message_cost import processing_us
from bftkit.wire.framing import Frame, FrameType
from tests.member.limits.parts import Clock, Limited

VOTE, PROPOSAL, CONTROL, BODY, BULK = (
    Frame(kind, b"") for kind in (FrameType.VOTE, FrameType.PROPOSAL, FrameType.CONTROL, FrameType.BODY, FrameType.BULK)
)
VOTE_US = processing_us(200, 1)


@pytest.fixture
def clock() -> Clock:
    return Clock()


class Heard(Limited):
    """Records the frames that an ingress passes, one list for each portion, and charges for them."""

    def __init__(self, clock: Clock, *, costs: dict[Frame, int] | None = None, engine: str = "pbft") -> None:
        super().__init__(clock, engine)
        self.began = clock.now
        self.parts: list[list[Frame]] = []
        self.meanwhile: Callable[[int], object] = lambda ms: None
        """Called after each pause, with its length."""
        self._costs = {VOTE: VOTE_US} | (costs or {})
        self.context = MemberContext(self.settings, PeerCodec(self.settings), clock.now)
        self.ingress = Ingress(self.context, None, None, self.verifier, self.limits, None, None)
        self.ingress._take_frame = self._take_frame
        self._take_portion, self.ingress._take_portion = self.ingress._take_portion, self._begin_portion
        self._is_new_portion = True

    def price_of(self, frame: Frame) -> int:
        return self._costs.get(frame, 0)

    def _begin_portion(self, *arguments: object) -> None:
        self._is_new_portion = True
        self._take_portion(*arguments)

    def _take_frame(self, peer: str, frame: Frame) -> None:
        if self._is_new_portion:
            self._is_new_portion = False
            self.parts.append([])
        self.parts[-1].append(frame)
        self.limits.charge(peer, self.price_of(frame), is_short=frame.type is not FrameType.BODY)

    def hear(self, *frames: Frame, peer: str = "n3") -> int:
        """Return how long the member has waited, in milliseconds."""
        began, context = self.clock.now, self.context
        self.ingress.receive(peer, frames)
        while peer in self.ingress.waiting:
            if not self.ingress.is_ready:
                deadline = context.timers.next_deadline()
                assert deadline is not None
                pause_ms = deadline - self.clock.now
                self.clock.sleep(pause_ms)
                context.now = self.clock.now
                self.meanwhile(pause_ms)
            context.now = self.clock.now
            for timer in context.timers.expire(context.now):
                assert callable(timer)
                timer()
            self.ingress.take()
        return self.clock.now - began

    @property
    def frames(self) -> list[Frame]:
        return [frame for part in self.parts for frame in part]


def test_an_allowance_grows_with_time_up_to_its_maximum():
    allowance = Allowance(1000)
    assert allowance.grow(1000) == SAVED_US
    allowance.spend(SAVED_US)
    assert allowance.grow(1005) == 5 * SHARE_US_PER_MS
    assert allowance.grow(60_000) == SAVED_US


def test_work_neither_deepens_nor_forgives_a_greater_debt():
    allowance = Allowance(1000)
    allowance.owe(1_000_000_000, 3 * OWED_US)
    allowance.spend(1)
    assert allowance.grow(1000) == -3 * OWED_US


def test_a_debt_is_bounded_and_time_pays_it_back():
    allowance = Allowance(1000)
    allowance.spend(1_000_000_000)
    assert allowance.grow(1000) == -OWED_US
    assert allowance.grow(2000) == 0


def test_a_correct_member_never_waits_for_its_votes(clock):
    """Not even if the group decides so fast that they cost more than its share, and a leader sends most of them."""
    heard = Heard(clock)
    for _ in range(10_000):
        clock.now += 1
        assert heard.hear(VOTE, VOTE, VOTE, peer="n1") == 0
        assert heard.hear(VOTE, VOTE, peer="n2") == 0


def test_a_member_in_debt_waits_and_its_frames_stay_in_order(clock):
    heard = Heard(clock, costs={BODY: SAVED_US})
    frames = [BODY, PROPOSAL, BODY, BULK]
    assert heard.hear(*frames) < 100
    assert heard.hear(*frames) >= OWED_US / SHARE_US_PER_MS
    assert heard.frames == frames * 2


def test_in_the_long_run_a_member_causes_no_more_than_its_share(clock):
    heard = Heard(clock, costs={BODY: 50_000})
    waited = sum([heard.hear(BODY) for _ in range(100)])
    assert waited * SHARE_US_PER_MS >= 100 * 50_000 - SAVED_US - OWED_US


def test_on_a_busy_machine_a_member_waits_for_as_long_as_its_work_takes_there(clock):
    """Also for batches whose signatures take longer to verify than the greatest debt allows at the usual speed."""
    heard = Heard(clock, costs={BODY: 50_000})
    heard.verifier.average_us *= 8
    waited = sum([heard.hear(BODY) for _ in range(100)])
    assert waited * SHARE_US_PER_MS >= 8 * (100 * 50_000 - SAVED_US - OWED_US)


def test_members_that_cause_equal_work_share_a_slow_machine(clock):
    """Each of their batches takes three seconds of the share. One member is silent, and may be the faulty one."""
    heard = Heard(clock, costs={BODY: 300_000})
    waited = sum([heard.hear(BODY, peer=peer) for _ in range(100) for peer in ("n2", "n3")])
    assert waited < 5_000


@pytest.mark.parametrize(("piece_us", "answers", "least"), [(1_000, 1, 1.8), (80_000, 1, 1), (80_000, 80, 1)])
def test_beside_busy_members_a_flood_gets_at_most_twice_their_work(clock, piece_us, answers, least):
    heard, began, busy_us_per_ms = Heard(clock), clock.now, 3 * SHARE_US_PER_MS // 4

    def work_meanwhile(ms: int) -> None:
        heard.limits.charge("n1", ms * busy_us_per_ms)
        assert heard.limits.portion("n1", [PROPOSAL])

    heard.meanwhile = work_meanwhile
    while clock.now < began + 100_000:
        heard.hear(BODY)
        for _ in range(answers):
            heard.limits.charge("n3", piece_us // answers)
    assert least < heard.frames.count(BODY) * piece_us / (clock.now - began) / busy_us_per_ms < 2.05


def test_a_flooding_member_does_not_delay_the_others(clock):
    heard = Heard(clock, costs={BODY: SAVED_US})
    heard.hear(BODY, BODY, peer="n3")
    assert heard.hear(VOTE, peer="n2") == 0


def test_each_request_is_charged_before_the_next_one_is_served(clock):
    heard = Heard(clock)
    heard.hear(VOTE, CONTROL, CONTROL, VOTE, VOTE, CONTROL)
    assert heard.parts == [[VOTE, CONTROL], [CONTROL], [VOTE, VOTE, CONTROL]]


def test_frames_of_a_member_with_little_left_pass_in_small_portions(clock):
    heard = Heard(clock)
    heard.limits.charge("n3", SAVED_US // 2)
    long = Frame(FrameType.VOTE, bytes(PORTION_BYTES))
    batch = Frame(FrameType.BODY, bytes(PORTION_BYTES + 1))
    heard.hear(VOTE, VOTE, long, long, batch, batch)
    assert heard.parts == [[VOTE, VOTE, long], [long], [batch], [batch]]


@pytest.mark.parametrize("frame", [VOTE, PROPOSAL, BODY, BULK], ids=lambda frame: frame.type.name)
def test_thousands_of_empty_frames_are_charged_as_they_pass(clock, frame):
    """In one portion they would cost far more than the greatest debt."""
    heard = Heard(clock, costs={frame: 100})
    heard.hear(*[frame] * 10_000)
    assert max(map(len, heard.parts)) == PORTION_FRAMES
    assert len(heard.frames) * 100 <= SAVED_US + OWED_US + (clock.now - heard.began) * SHARE_US_PER_MS


def test_old_votes_and_requests_are_dropped_to_reach_the_reply_behind_them(clock):
    heard = Heard(clock)
    heard.limits.charge("n3", 2 * SAVED_US)
    heard.hear(*[VOTE, CONTROL] * 500, BULK)
    assert heard.context.counters.unheard == 1000
    assert heard.frames == [BULK]


def test_a_long_batch_is_charged_before_the_next_one_passes(clock):
    heard, batch = Heard(clock), Frame(FrameType.BODY, bytes(PLENTY_PORTION_BYTES + 1))
    heard.hear(VOTE, batch, VOTE, batch, BODY)
    assert heard.parts == [[VOTE, batch, VOTE], [batch], [BODY]]


def test_there_is_no_allowance_in_a_crash_fault_group(clock):
    heard = Heard(clock, engine="raft")
    assert heard.hear(*[VOTE] * 40 * TRUSTED_PORTION) == 0
    assert len(heard.parts) == 40


def test_a_flood_of_votes_gets_less_than_the_share_and_its_sender_is_heard_again_afterwards(clock):
    heard = Heard(clock)
    waited = sum([heard.hear(*[VOTE] * 1_500) for _ in range(100)])
    assert len(heard.frames) * VOTE_US < waited * SHARE_US_PER_MS / 4
    assert sum([heard.hear(*[VOTE] * 10) for _ in range(100)]) < 3_000
    assert heard.hear(PROPOSAL) < 100


@pytest.mark.parametrize("flood", [VOTE, PROPOSAL, CONTROL, BULK], ids=lambda frame: frame.type.name)
def test_the_batches_of_others_excuse_no_flood_of_short_messages(clock, flood):
    heard = Heard(clock, costs={flood: 1_000})
    began = clock.now
    for _ in range(2_000):
        heard.limits.charge("n1", 10_000)
        heard.limits.charge("n2", 10_000)
        heard.hear(flood)
    assert (clock.now - began) * SHARE_US_PER_MS >= SHORT_WEIGHT * 2_000 * 1_000 - SAVED_US - OWED_US


def test_frames_that_wait_for_a_debt_are_dropped_when_their_connection_ends(clock):
    heard = Heard(clock, costs={PROPOSAL: SAVED_US})

    def disconnect(ms: int) -> None:
        heard.ingress.drop("n3")

    heard.meanwhile = disconnect
    assert heard.hear(*[PROPOSAL] * 100) < 100
    assert len(heard.frames) == PORTION_FRAMES
    heard.meanwhile = lambda ms: None
    heard.hear(BULK)
    assert heard.frames[-1] == BULK


def test_a_member_in_debt_need_not_wait_while_it_is_alone(clock):
    heard = Heard(clock, costs={BODY: SAVED_US})
    heard.lengths = [0, 0, 0, 1]
    heard.settle()
    assert heard.hear(*[BODY] * 50) == 0
    heard.execution_lags = True
    clock.now += SHORTEST_SAMPLE_MS
    assert heard.hear(BODY) >= OWED_US / SHARE_US_PER_MS


def test_votes_pass_while_batches_of_their_sender_wait_but_not_beyond_a_full_queue(clock):
    heard = Heard(clock)
    heard.receive(3, heard.batch(3, OWED_US))
    for _ in range(MOST_WAITING):
        assert heard.hear(VOTE) == 0
        assert not heard.receive(3, heard.batch(3))

    def release_meanwhile(ms: int) -> None:
        heard.release()

    heard.meanwhile = release_meanwhile
    assert heard.hear(PROPOSAL) > 0


@pytest.mark.parametrize(("debt_us", "costly"), [(1_000, set()), (OWED_US, {"n3"})])
def test_a_member_whose_connection_waits_for_long_is_reported_as_a_costly_leader(clock, debt_us, costly):
    heard = Heard(clock)
    heard.limits.charge("n3", SAVED_US + debt_us)
    assert heard.hear(PROPOSAL)
    assert set(heard.batches.poll().costly) == costly


@pytest.mark.parametrize(("members", "trusts"), [(3, True), (4, False)])
def test_a_group_that_tolerates_no_fault_trusts_its_members(members, trusts):
    membership = SimpleNamespace(quorum=Quorum.of(FaultModel.BYZANTINE, members))
    settings = SimpleNamespace(spec=SimpleNamespace(fault_model=FaultModel.BYZANTINE), membership=membership)
    assert trusts_members(settings) is trusts
