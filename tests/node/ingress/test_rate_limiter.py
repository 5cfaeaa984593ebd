"""Allowances: a flood is slowed down, and a correct member is never silenced."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from unittest.mock import patch

import anyio
import pytest

from bftkit.core.quorum import FaultModel, Quorum
from bftkit.node.ingress.rate_limiter import (
    ALONE_BATCHES,
    BUSY_BYTES,
    CONTENTION_MS,
    LENGTH_DISCOUNT,
    OFFER_WEIGHT,
    OWED_US,
    PLENTY_PORTION_BYTES,
    PORTION_BYTES,
    PORTION_FRAMES,
    SAVED_US,
    SHARE_US_PER_MS,
    SHORT_WEIGHT,
    SUSPECTED_MS,
    Allowance,
    Backlog,
    RateLimiter,
)
from bftkit.replica.message_cost import processing_us
from bftkit.replica.settings import ReplicaTuning
from bftkit.wire.auth import SignatureVerifier
from bftkit.wire.framing import Frame, FrameType
from tests.node.parts import Hands

VOTE, PROPOSAL, CONTROL, BODY, BULK = (
    Frame(kind, b"") for kind in (FrameType.VOTE, FrameType.PROPOSAL, FrameType.CONTROL, FrameType.BODY, FrameType.BULK)
)
VOTE_US = processing_us(200, 1)
MEMBERS = ("n0", "n1", "n2", "n3")


class Clock(Hands):
    """A clock that advances when a task sleeps."""

    async def sleep(self, seconds: float) -> None:
        self.now += round(seconds * 1000)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(anyio, "sleep", clock.sleep)
    return clock


class Heard:
    """Records the frames that the limits pass, one list for each call, and charges for them."""

    def __init__(
        self,
        clock: Clock,
        *,
        costs: dict[Frame, int] | None = None,
        fault_model: FaultModel = FaultModel.BYZANTINE,
    ) -> None:
        self.clock = clock
        membership = SimpleNamespace(
            index=MEMBERS.index,
            members=[SimpleNamespace(name=name) for name in MEMBERS],
            quorum=Quorum.of(fault_model, len(MEMBERS)),
        )
        settings = SimpleNamespace(spec=SimpleNamespace(fault_model=fault_model), membership=membership, name="n0")
        self.verifier = SignatureVerifier()
        self.waiting_batches = (1, 0, 0, 0)
        self.execution_lags = False
        self.limits = RateLimiter(
            self.clock, lambda: settings, lambda: Backlog(self.waiting_batches, self.execution_lags), self.verifier
        )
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
async def test_a_correct_member_may_send_all_its_batches_of_single_commands_at_once(clock):
    heard = Heard(clock, costs={BODY: processing_us(0, 1_024, data=200_000)})
    await heard.hear(*[BODY] * ReplicaTuning().max_batches_in_flight, VOTE)
    assert heard.frames[-1] == VOTE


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
@pytest.mark.parametrize("piece_us", [1_000, 80_000])
async def test_beside_busy_members_a_flood_gets_twice_their_work_in_pieces_of_any_size(clock, monkeypatch, piece_us):
    heard, began, busy_us_per_ms = Heard(clock, costs={BODY: piece_us}), clock.now, 3 * SHARE_US_PER_MS // 4

    async def work_meanwhile(seconds: float) -> None:
        await clock.sleep(seconds)
        heard.limits.charge("n1", round(seconds * 1000 * busy_us_per_ms))
        await heard.hear(PROPOSAL, peer="n1")

    monkeypatch.setattr(anyio, "sleep", work_meanwhile)
    while clock.now < began + 100_000:
        await heard.hear(BODY)
    assert heard.frames.count(BODY) * piece_us / (clock.now - began) == pytest.approx(2 * busy_us_per_ms, rel=0.08)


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
    assert len(heard.frames) * 100 <= SAVED_US + OWED_US + (clock.now - 1000) * SHARE_US_PER_MS


@pytest.mark.anyio
async def test_old_votes_and_requests_are_dropped_to_reach_the_reply_behind_them(clock):
    heard = Heard(clock)
    heard.limits.charge("n3", 2 * SAVED_US)
    await heard.hear(*[VOTE, CONTROL] * 500, BULK)
    assert heard.limits.dropped == 1000
    assert heard.frames == [BULK]


@pytest.mark.anyio
async def test_a_member_in_debt_need_not_wait_while_only_its_own_batches_do(clock):
    heard = Heard(clock, costs={BODY: SAVED_US})
    heard.waiting_batches = (0, 0, 0, 5)
    await heard.hear(*[BODY] * 50)
    heard.waiting_batches = (0, 1, 0, 5)
    heard.clock.now += 10
    assert await heard.hear(BODY) + 10 >= OWED_US / SHARE_US_PER_MS
    heard.waiting_batches = (0, 0, 0, 5)
    heard.clock.now += 2 * CONTENTION_MS
    assert await heard.hear(BODY, BODY) == 0


async def work_of_a_flood(heard: Heard, others_us: dict[str, int], fetched_us: int = 0) -> float:
    """Return the work of a flood in each 10 ms, in which others cause so much, and each of them fetches besides."""
    heard.limits.charge("n3", 2 * SAVED_US)
    sleep = heard.clock.sleep

    async def let_others_work(seconds: float) -> None:
        await sleep(seconds)
        for name, us in others_us.items():
            heard.limits.charge(name, us)
            heard.limits.charge_answer(name, fetched_us)
            with patch.object(anyio, "sleep", side_effect=AssertionError(f"{name} waits")):
                await heard.hear(BULK, peer=name)

    began = heard.clock.now
    with patch.object(anyio, "sleep", let_others_work):
        for _ in range(2_000):
            await heard.hear(BODY)
    return 2_000 * heard.price_of(BODY) * 10 / (heard.clock.now - began)


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("others_us", "fetched_us", "factor"),
    [
        pytest.param({"n1": 4_000, "n2": 4_000}, 0, 1.5, id="all members are busy"),
        pytest.param({"n1": 4_000, "n2": 4_000}, 2_000, 1.5, id="they fetch the flood"),
        pytest.param({"n1": 4_000}, 0, 2, id="one has failed"),
    ],
)
async def test_a_member_may_cause_more_work_than_the_others_by_a_factor(clock, others_us, fetched_us, factor):
    work = await work_of_a_flood(Heard(clock, costs={BODY: 5_000}), others_us, fetched_us)
    assert work / 4_000 == pytest.approx(factor, rel=0.05)


@pytest.mark.anyio
async def test_a_long_batch_is_charged_before_the_next_one_passes(clock):
    heard, batch = Heard(clock), Frame(FrameType.BODY, bytes(PLENTY_PORTION_BYTES + 1))
    await heard.hear(VOTE, batch, VOTE, batch, BODY)
    assert heard.parts == [[VOTE, batch, VOTE], [batch], [BODY]]


@pytest.mark.anyio
async def test_a_short_pause_does_not_make_a_flooding_member_count_as_alone(clock):
    heard = Heard(clock, costs={BODY: 2 * SAVED_US})
    assert await heard.hear(BODY) + await heard.hear(BODY) > 0
    clock.now += CONTENTION_MS // 2
    heard.waiting_batches = (0, 0, 0, 1)
    assert await heard.hear(BODY) > 0


@pytest.mark.anyio
async def test_no_member_waits_in_a_group_that_tolerates_no_fault(clock):
    heard = Heard(clock, costs={BODY: 2 * SAVED_US})
    heard.limits._settings().membership.quorum = Quorum.of(FaultModel.BYZANTINE, 3)
    assert await heard.hear(BODY) + await heard.hear(BODY) == 0


def discount_beside(heard: Heard, *lengths: int) -> int:
    heard.limits._backlog = lambda: Backlog((), False, lengths)
    return heard.limits.length_discount("n3")


def test_the_length_of_batches_costs_less_while_others_have_little_waiting():
    heard = Heard(Clock())
    assert discount_beside(heard, 0, BUSY_BYTES - 1, 0, 9 * BUSY_BYTES) == LENGTH_DISCOUNT
    assert discount_beside(heard, 1, BUSY_BYTES - 1, 0, 0) == discount_beside(heard, 0, 0, 0, 0) == 1
    heard.clock.now += CONTENTION_MS
    assert discount_beside(heard, 0, 0, 0, 0) == LENGTH_DISCOUNT


async def offers_until_in_debt(heard: Heard, *, has_flooded: bool) -> int:
    """Return how many batches that cost a millisecond a member may offer at once."""
    heard.limits.charge("n3", 2 * SAVED_US * has_flooded)
    with patch.object(anyio, "sleep", heard.clock.sleep):
        await heard.hear(BODY)
    offers = 0
    while heard.limits.may_offer("n3"):
        heard.limits.charge_relayed("n3", 1_000, False)
        offers += 1
    return offers


@pytest.mark.anyio
@pytest.mark.parametrize(("has_flooded", "price_us"), [(False, 500), (True, OFFER_WEIGHT * 500)])
async def test_only_a_member_that_has_flooded_lately_pays_more_for_its_offers(clock, has_flooded, price_us):
    assert await offers_until_in_debt(Heard(clock), has_flooded=has_flooded) == 1 + SAVED_US // price_us


async def share_beside_others(heard: Heard, others_wait_ms: int) -> float:
    """Return the share of the time that a flood gets, while a batch of another member waits so long in each 200 ms."""
    heard.limits._backlog = lambda: Backlog((0, heard.clock.now % 200 < others_wait_ms, 0, 1), False)
    began = heard.clock.now
    for _ in range(2_000):
        await heard.hear(BODY)
        heard.clock.now += 10
    return 20_000 / (heard.clock.now - began)


@pytest.mark.anyio
@pytest.mark.parametrize(("others_wait_ms", "least", "most"), [(10, 0.95, 1), (40, 0, 0.11), (200, 0, 0.11)])
async def test_a_member_in_debt_waits_only_if_batches_of_others_often_do(clock, others_wait_ms, least, most):
    assert least <= await share_beside_others(Heard(clock, costs={BODY: 10_000}), others_wait_ms) <= most


@pytest.mark.anyio
async def test_a_flood_gains_nothing_from_a_moment_without_batches_of_others_after_a_pause(clock):
    heard = Heard(clock, costs={BODY: 2 * SAVED_US})
    clock.now += 60_000
    heard.waiting_batches = (0, 0, 0, 1)
    assert await heard.hear(BODY, BODY) == 0
    heard.waiting_batches = (0, 1, 0, 1)
    clock.now += 5
    assert await heard.hear(BODY) > 0


@pytest.mark.anyio
async def test_there_is_no_allowance_in_a_crash_fault_group(clock):
    heard = Heard(clock, fault_model=FaultModel.CRASH)
    await heard.hear(*[VOTE] * 10_000)
    assert len(heard.parts) == 1


@pytest.mark.anyio
@pytest.mark.parametrize(("batches", "execution_lags"), [(ALONE_BATCHES + 1, False), (0, True)])
async def test_a_member_that_is_alone_waits_while_its_batches_pile_up(clock, batches, execution_lags):
    heard = Heard(clock, costs={BODY: 2 * SAVED_US})
    heard.waiting_batches, heard.execution_lags = (0, 0, 0, batches), execution_lags
    heard.clock.now += CONTENTION_MS
    assert await heard.hear(BODY) + await heard.hear(BODY) >= OWED_US / SHARE_US_PER_MS


@pytest.mark.anyio
async def test_a_leader_can_propose_what_a_flooding_member_may_send_and_that_frees_no_flood(clock):
    heard = Heard(clock, costs={BODY: 50_000})
    began = clock.now
    for _ in range(100):
        await heard.hear(BODY, peer="n3")
        heard.limits.charge_relayed("n1", 50_000, True)
        assert await heard.hear(PROPOSAL, peer="n1") == 0
    assert (clock.now - began) * SHARE_US_PER_MS >= 100 * 50_000 - SAVED_US - OWED_US


@pytest.mark.anyio
async def test_a_leader_that_proposes_too_many_batches_of_others_waits(clock):
    heard = Heard(clock)
    heard.limits.charge_relayed("n3", 10 * SAVED_US, True)
    assert await heard.hear(PROPOSAL) >= OWED_US / SHARE_US_PER_MS


@pytest.mark.anyio
async def test_a_debt_for_offered_batches_holds_back_no_vote(clock):
    heard = Heard(clock)
    for _ in range(10):
        heard.limits.charge_relayed("n3", OWED_US, False)
    assert await heard.hear(VOTE) == 0
    assert (heard.limits.may_offer("n3"), heard.limits.may_offer("n2")) == (False, True)
    clock.now += OWED_US // SHARE_US_PER_MS
    assert heard.limits.may_offer("n3")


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
async def test_the_votes_of_a_member_with_more_batches_than_its_share_do_not_wait(clock):
    heard = Heard(clock, costs={BODY: 300})
    for _ in range(10_000):
        clock.now += 1
        assert await heard.hear(BODY, VOTE, peer="n1") + await heard.hear(BODY, VOTE, peer="n2") == 0


@pytest.mark.anyio
@pytest.mark.parametrize(("since_ms", "waits"), [(SUSPECTED_MS // 2, True), (SUSPECTED_MS + 1, False)])
async def test_a_member_that_has_flooded_lately_pays_in_full_for_the_batches_that_it_proposes(clock, since_ms, waits):
    heard = Heard(clock, costs={BODY: 2 * SAVED_US})
    await heard.hear(BODY)
    await heard.hear(VOTE)
    clock.now += since_ms
    await heard.hear(VOTE)
    heard.limits.charge_relayed("n3", 3 * SAVED_US // 2, True)
    assert (await heard.hear(PROPOSAL) > 0) is waits


@pytest.mark.anyio
async def test_a_leader_that_has_waited_only_for_batches_of_others_still_pays_a_part(clock):
    """Faulty members can cause that wait."""
    heard = Heard(clock)
    heard.limits.charge_relayed("n3", 10 * SAVED_US, True)
    assert await heard.hear(PROPOSAL)
    clock.now += SUSPECTED_MS // 2
    await heard.hear(VOTE)
    heard.limits.charge_relayed("n3", 3 * SAVED_US // 2, True)
    assert await heard.hear(PROPOSAL) == 0


@pytest.mark.anyio
async def test_a_leader_that_has_waited_once_can_soon_propose_what_a_faulty_member_may_send_again(clock):
    heard = Heard(clock)
    heard.limits.charge("n3", 2 * SAVED_US)
    assert await heard.hear(PROPOSAL)
    waits = []
    for _ in range(40):
        heard.limits.charge_relayed("n3", 800 * SHARE_US_PER_MS, True)
        heard.limits.charge("n3", 20_000)
        waits.append(await heard.hear(PROPOSAL))
        clock.now += 800 - waits[-1]
    assert not any(waits[10:])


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
