"""Which members a client asks, and how long its reads take, in virtual time."""

from collections import Counter

import anyio
import pytest

from bftkit.app.execution.requests import Reason, RefusalCode
from bftkit.client.admin_messages import AdminResponse, LinearizableQuery, StaleQuery
from bftkit.client.admin_queries import AdminQueries
from bftkit.core.quorum import FaultModel, Quorum
from tests.long_links import Bank, on_long_links
from tests.virtual_time import in_virtual_time

LINEARIZABLE, STALE = LinearizableQuery(b"q", 0), StaleQuery(b"q")


class Members:
    """Members with given round trips, or None for a member that is down."""

    def __init__(self, model, *round_trips_ms):
        self.queries = AdminQueries(Quorum.of(model, len(round_trips_ms)), ())
        self.queries._clock = self
        self.round_trips_ms = list(round_trips_ms)
        self.asked = Counter()
        self.asked_for_this_read = 0
        self.answer = lambda member: b"true"

    def now_ms(self):
        return round(1_000 * anyio.current_time())

    async def respond(self, member, request):
        await anyio.sleep(self.round_trips_ms[member] / 1_000)
        if body := self.answer(member):
            self.queries.on_answer(member, AdminResponse(request.id, body))

    async def read(self, count, query=LINEARIZABLE):
        """Return the durations of consecutive reads."""

        def send(member, request):
            if self.round_trips_ms[member] is None:
                return False
            self.asked[member] += request.operation == query
            self.asked_for_this_read += 1
            tasks.start_soon(self.respond, member, request)
            return True

        took_ms = []
        async with anyio.create_task_group() as tasks:
            for _ in range(count):
                began, self.asked_for_this_read = self.now_ms(), 0
                if self.queries.quorum.weak == 1:
                    answer = await self.queries.first_reply(query, send, [].append, lambda: True)
                else:
                    answer = await self.queries.equal_reply(query, send, [].append)
                assert answer.body == b"true"
                took_ms.append(self.now_ms() - began)
        return took_ms


@pytest.mark.parametrize(("query", "asked"), [(LINEARIZABLE, [1, 50, 50, 50]), (STALE, [1, 50, 50, 1])])
@in_virtual_time
async def test_only_the_fastest_members_that_suffice_are_asked(query, asked):
    members = Members(FaultModel.BYZANTINE, 9, 1, 2, 3)
    await members.read(50, query)
    assert [members.asked[each] for each in range(4)] == asked


@in_virtual_time
async def test_a_member_that_goes_down_delays_no_read():
    members = Members(FaultModel.BYZANTINE, 90, 100, 100, 101)
    await members.read(3)
    members.round_trips_ms[0] = None
    assert set(await members.read(50)) == {101}


@pytest.mark.parametrize("fault", [b"false", None])
@in_virtual_time
async def test_a_member_that_fails_whenever_it_is_relied_on_delays_few_reads(fault):
    members = Members(FaultModel.BYZANTINE, 1, 100, 100, 101)
    members.answer = lambda member: fault if member == 0 and members.asked_for_this_read < 4 else b"true"
    took_ms = sorted(await members.read(200))
    assert took_ms[190] <= 101 < took_ms[-1] < 230


@in_virtual_time
async def test_chosen_members_must_all_agree():
    members = Members(FaultModel.BYZANTINE, 1, 2, 3, 4)
    await members.read(1)
    members.answer = lambda member: b"false" if member == 0 else b"true"
    await members.read(1)
    assert members.asked[3] == 2


@pytest.mark.parametrize(("progress", "ordered_after_s"), [(None, 3), ("notice", 7), ("piece", 7)])
@in_virtual_time
async def test_late_answers_prolong_the_wait_only_for_a_member_that_reports_progress(progress, ordered_after_s):
    queries, began = Members(FaultModel.BYZANTINE, 0, 0, 0, 0).queries, anyio.current_time()

    async def respond(member, number):
        if member < 2:
            await anyio.sleep(2)
            queries.on_answer(member, AdminResponse(number, b"true"))
        while member == 2 and progress:
            await anyio.sleep(0.2)
            if progress == "piece":
                queries.on_piece(member)
            else:
                queries.on_answer(member, AdminResponse(number, refusal=Reason(RefusalCode.STILL_READING, "")))

    def send(member, request):
        tasks.start_soon(respond, member, request.id)
        return True

    async with anyio.create_task_group() as tasks:
        with anyio.fail_after(60):
            assert await queries.equal_reply(LINEARIZABLE, send, lambda reason: None) is None
        tasks.cancel_scope.cancel()
    assert anyio.current_time() - began == pytest.approx(ordered_after_s, abs=0.1)


@in_virtual_time
async def test_reads_stay_at_the_leader_on_long_links():
    members = Members(FaultModel.CRASH, 600, 400, 600)
    members.queries.prefer_leader(1)
    assert set(await members.read(50)) == {400}
    assert +members.asked == {1: 50}


@in_virtual_time
async def test_reads_leave_a_slow_leader_and_return_when_it_recovers():
    members = Members(FaultModel.CRASH, 300, 15, 15)
    members.queries.prefer_leader(0)
    assert (await members.read(50)).count(300) < 10
    members.round_trips_ms[0] = 10
    assert (await members.read(200))[-1] == 10


@pytest.mark.full
def test_concurrent_raft_reads_do_not_wait_for_each_other():
    async def scenario(net):
        async with net.client() as client:
            await net.in_sequence(client, Bank.balance, 2)
            return await net.at_rate(client, Bank.balance, 50, 20) + await net.in_sequence(client, Bank.balance, 8)

    assert max(on_long_links("raft", scenario)) <= 4.5
