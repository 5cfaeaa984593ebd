"""Allowances: a flood is slowed down, and a correct member is never silenced."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace

import anyio
import pytest

from bftkit.core.quorum import FaultModel, Quorum
from bftkit.node.ingress.allowance import OWED_US, SAVED_US, SHARE_US_PER_MS, Allowance, trusts_members
from bftkit.node.ingress.batch_limiter import MOST_WAITING
from bftkit.node.ingress.contention import SHORTEST_SAMPLE_MS
from bftkit.node.ingress.rate_limiter import PLENTY_PORTION_BYTES, PORTION_BYTES, PORTION_FRAMES, SHORT_WEIGHT
from bftkit.replica.message_cost import processing_us
from bftkit.wire.framing import Frame, FrameType
from tests.node.ingress.limits import Clock, Limited

VOTE, PROPOSAL, CONTROL, BODY, BULK = (
    Frame(kind, b"") for kind in (FrameType.VOTE, FrameType.PROPOSAL, FrameType.CONTROL, FrameType.BODY, FrameType.BULK)
)
VOTE_US = processing_us(200, 1)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(anyio, "sleep", clock.sleep)
    return clock


class Heard(Limited):
    """Records the frames that the limits pass, one list for each call, and charges for them."""

    def __init__(self, clock: Clock, *, costs: dict[Frame, int] | None = None, engine: str = "pbft") -> None:
        super().__init__(clock, engine)
        self.began = clock.now
        self.parts: list[list[Frame]] = []
        self._costs = {VOTE: VOTE_US} | (costs or {})

    def price_of(self, frame: Frame) -> int:
        return self._costs.get(frame, 0)

    async def take(self, peer: str, frames: Sequence[Frame]) -> None:
        self.parts.append(list(frames))
        for frame in frames:
            self.limits.charge(peer, self.price_of(frame), is_short=frame.type is not FrameType.BODY)

    async def hear(self, *frames: Frame, peer: str = "n3") -> int:
        """Return how long the member has waited, in milliseconds."""
        began = self.clock.now
        await self.limits.admit(peer, frames, self.take)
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


@pytest.mark.anyio
async def test_a_correct_member_never_waits_for_its_votes(clock):
    """Not even if the group decides so fast that they cost more than its share, and a leader sends most of them."""
    heard = Heard(clock)
    for _ in range(10_000):
        clock.now += 1
        assert await heard.hear(VOTE, VOTE, VOTE, peer="n1") == 0
        assert await heard.hear(VOTE, VOTE, peer="n2") == 0


@pytest.mark.anyio
async def test_a_member_in_debt_waits_and_its_frames_stay_in_order(clock):
    heard = Heard(clock, costs={BODY: SAVED_US})
    frames = [BODY, PROPOSAL, BODY, BULK]
    assert await heard.hear(*frames) < 100
    assert await heard.hear(*frames) >= OWED_US / SHARE_US_PER_MS
    assert heard.frames == frames * 2


@pytest.mark.anyio
async def test_in_the_long_run_a_member_causes_no_more_than_its_share(clock):
    heard = Heard(clock, costs={BODY: 50_000})
    waited = sum([await heard.hear(BODY) for _ in range(100)])
    assert waited * SHARE_US_PER_MS >= 100 * 50_000 - SAVED_US - OWED_US


@pytest.mark.anyio
async def test_on_a_busy_machine_a_member_waits_for_as_long_as_its_work_takes_there(clock):
    """Also for batches whose signatures take longer to verify than the greatest debt allows at the usual speed."""
    heard = Heard(clock, costs={BODY: 50_000})
    heard.verifier.average_us *= 8
    waited = sum([await heard.hear(BODY) for _ in range(100)])
    assert waited * SHARE_US_PER_MS >= 8 * (100 * 50_000 - SAVED_US - OWED_US)


@pytest.mark.anyio
async def test_members_that_cause_equal_work_share_a_slow_machine(clock):
    """Each of their batches takes three seconds of the share. One member is silent, and may be the faulty one."""
    heard = Heard(clock, costs={BODY: 300_000})
    waited = sum([await heard.hear(BODY, peer=peer) for _ in range(100) for peer in ("n2", "n3")])
    assert waited < 5_000


@pytest.mark.anyio
@pytest.mark.parametrize(("piece_us", "answers", "least"), [(1_000, 1, 1.8), (80_000, 1, 1), (80_000, 80, 1)])
async def test_beside_busy_members_a_flood_gets_at_most_twice_their_work(clock, monkeypatch, piece_us, answers, least):
    heard, began, busy_us_per_ms = Heard(clock), clock.now, 3 * SHARE_US_PER_MS // 4

    async def work_meanwhile(seconds: float) -> None:
        await clock.sleep(seconds)
        heard.limits.charge("n1", round(seconds * 1000 * busy_us_per_ms))
        await heard.hear(PROPOSAL, peer="n1")

    monkeypatch.setattr(anyio, "sleep", work_meanwhile)
    while clock.now < began + 100_000:
        await heard.hear(BODY)
        for _ in range(answers):
            heard.limits.charge("n3", piece_us // answers)
    assert least < heard.frames.count(BODY) * piece_us / (clock.now - began) / busy_us_per_ms < 2.05


@pytest.mark.anyio
async def test_a_flooding_member_does_not_delay_the_others(clock):
    heard = Heard(clock, costs={BODY: SAVED_US})
    await heard.hear(BODY, BODY, peer="n3")
    assert await heard.hear(VOTE, peer="n2") == 0


@pytest.mark.anyio
async def test_each_request_is_charged_before_the_next_one_is_served(clock):
    heard = Heard(clock)
    await heard.hear(VOTE, CONTROL, CONTROL, VOTE, VOTE, CONTROL)
    assert heard.parts == [[VOTE, CONTROL], [CONTROL], [VOTE, VOTE, CONTROL]]


@pytest.mark.anyio
async def test_frames_of_a_member_with_little_left_pass_in_small_portions(clock):
    heard = Heard(clock)
    heard.limits.charge("n3", SAVED_US // 2)
    long = Frame(FrameType.VOTE, bytes(PORTION_BYTES))
    batch = Frame(FrameType.BODY, bytes(PORTION_BYTES + 1))
    await heard.hear(VOTE, VOTE, long, long, batch, batch)
    assert heard.parts == [[VOTE, VOTE, long], [long], [batch], [batch]]


@pytest.mark.anyio
@pytest.mark.parametrize("frame", [VOTE, PROPOSAL, BODY, BULK], ids=lambda frame: frame.type.name)
async def test_thousands_of_empty_frames_are_charged_as_they_pass(clock, frame):
    """In one portion they would cost far more than the greatest debt."""
    heard = Heard(clock, costs={frame: 100})
    await heard.hear(*[frame] * 10_000)
    assert max(map(len, heard.parts)) == PORTION_FRAMES
    assert len(heard.frames) * 100 <= SAVED_US + OWED_US + (clock.now - heard.began) * SHARE_US_PER_MS


@pytest.mark.anyio
async def test_old_votes_and_requests_are_dropped_to_reach_the_reply_behind_them(clock):
    heard = Heard(clock)
    heard.limits.charge("n3", 2 * SAVED_US)
    await heard.hear(*[VOTE, CONTROL] * 500, BULK)
    assert heard.limits.dropped == 1000
    assert heard.frames == [BULK]


@pytest.mark.anyio
async def test_a_long_batch_is_charged_before_the_next_one_passes(clock):
    heard, batch = Heard(clock), Frame(FrameType.BODY, bytes(PLENTY_PORTION_BYTES + 1))
    await heard.hear(VOTE, batch, VOTE, batch, BODY)
    assert heard.parts == [[VOTE, batch, VOTE], [batch], [BODY]]


@pytest.mark.anyio
async def test_there_is_no_allowance_in_a_crash_fault_group(clock):
    heard = Heard(clock, engine="raft")
    await heard.hear(*[VOTE] * 10_000)
    assert len(heard.parts) == 1


@pytest.mark.anyio
async def test_a_flood_of_votes_gets_less_than_the_share_and_its_sender_is_heard_again_afterwards(clock):
    heard = Heard(clock)
    waited = sum([await heard.hear(*[VOTE] * 1_500) for _ in range(100)])
    assert len(heard.frames) * VOTE_US < waited * SHARE_US_PER_MS / 4
    assert sum([await heard.hear(*[VOTE] * 10) for _ in range(100)]) < 3_000
    assert await heard.hear(PROPOSAL) < 100


@pytest.mark.anyio
@pytest.mark.parametrize("flood", [VOTE, PROPOSAL, CONTROL, BULK], ids=lambda frame: frame.type.name)
async def test_the_batches_of_others_excuse_no_flood_of_short_messages(clock, flood):
    heard = Heard(clock, costs={flood: 1_000})
    began = clock.now
    for _ in range(2_000):
        heard.limits.charge("n1", 10_000)
        heard.limits.charge("n2", 10_000)
        await heard.hear(flood)
    assert (clock.now - began) * SHARE_US_PER_MS >= SHORT_WEIGHT * 2_000 * 1_000 - SAVED_US - OWED_US


@pytest.mark.anyio
async def test_frames_that_wait_for_a_debt_are_dropped_when_their_connection_ends(clock, monkeypatch):
    heard = Heard(clock, costs={PROPOSAL: SAVED_US})

    async def disconnect(seconds: float) -> None:
        await clock.sleep(seconds)
        heard.limits.on_disconnected("n3")

    monkeypatch.setattr(anyio, "sleep", disconnect)
    assert await heard.hear(*[PROPOSAL] * 100) < 100
    assert len(heard.frames) == PORTION_FRAMES
    monkeypatch.setattr(anyio, "sleep", clock.sleep)
    await heard.hear(BULK)
    assert heard.frames[-1] == BULK


@pytest.mark.anyio
async def test_a_member_in_debt_need_not_wait_while_it_is_alone(clock):
    heard = Heard(clock, costs={BODY: SAVED_US})
    heard.lengths = [0, 0, 0, 1]
    heard.settle()
    assert await heard.hear(*[BODY] * 50) == 0
    heard.execution_lags = True
    clock.now += SHORTEST_SAMPLE_MS
    assert await heard.hear(BODY) >= OWED_US / SHARE_US_PER_MS


@pytest.mark.anyio
async def test_votes_pass_while_batches_of_their_sender_wait_but_not_beyond_a_full_queue(clock, monkeypatch):
    heard = Heard(clock)
    heard.receive(3, heard.batch(3, OWED_US))
    for _ in range(MOST_WAITING):
        assert await heard.hear(VOTE) == 0
        assert not heard.receive(3, heard.batch(3))

    async def release_meanwhile(seconds: float) -> None:
        await clock.sleep(seconds)
        heard.release()

    monkeypatch.setattr(anyio, "sleep", release_meanwhile)
    assert await heard.hear(PROPOSAL) > 0


@pytest.mark.anyio
@pytest.mark.parametrize(("debt_us", "costly"), [(1_000, set()), (OWED_US, {"n3"})])
async def test_a_member_whose_connection_waits_for_long_is_reported_as_a_costly_leader(clock, debt_us, costly):
    heard = Heard(clock)
    heard.limits.charge("n3", SAVED_US + debt_us)
    assert await heard.hear(PROPOSAL)
    assert heard.batches._costly == costly


@pytest.mark.parametrize(("members", "trusts"), [(3, True), (4, False)])
def test_a_group_that_tolerates_no_fault_trusts_its_members(members, trusts):
    membership = SimpleNamespace(quorum=Quorum.of(FaultModel.BYZANTINE, members))
    settings = SimpleNamespace(spec=SimpleNamespace(fault_model=FaultModel.BYZANTINE), membership=membership)
    assert trusts_members(settings) is trusts
