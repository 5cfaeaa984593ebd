"""The YCSB workloads and their verdict, against a real table behind a client that can misbehave."""

from collections import Counter
from random import Random

import anyio
import msgspec
import pytest

from bftkit.apps.replicated.model.machine import TypedMachine
from bftkit.bench.load import ycsb
from bftkit.bench.load.user_table import UserTable
from bftkit.bench.load.workload import Ycsb
from bftkit.bench.load.ycsb import YcsbLoad, record_key, scramble, zipfian_rank
from bftkit.errors import OutcomeUnknown

pytestmark = pytest.mark.anyio

CLEAN = {"lost": 0, "duplicated": 0, "wrong_answers": 0}


class TableClient:
    """Calls a `UserTable` directly, and reorders concurrent requests and replies."""

    def __init__(self):
        self.table = UserTable()
        self.machine = TypedMachine(self.table)
        self.apply, self.answer = self.machine.apply, self.machine.query
        self._random = Random(1)

    async def _delay(self):
        for _ in range(self._random.choice([1, 1, 9])):
            await anyio.sleep(0)

    async def _serve(self, function, data):
        await self._delay()
        result = function(data)
        await self._delay()
        return result

    async def submit(self, command):
        return await self._serve(self.apply, command)

    async def query(self, request):
        return await self._serve(self.answer, request)


async def loaded(workload, records=20, distribution=None):
    load, client = YcsbLoad(Ycsb(workload, records, distribution)), TableClient()
    await load.load(client)
    return load, client


async def perform(load, client, count=200):
    done, remaining = [], iter(range(count))

    async def call():
        done.extend([await load.execute(client) for _ in remaining])

    async with anyio.create_task_group() as tasks:
        for _ in range(16):
            tasks.start_soon(call)
    return Counter(done)


def test_keys_are_those_that_ycsb_generates():
    expected = ["user6284781860667377211", "user8517097267634966620", "user1820151046732198393"]
    assert [*map(record_key, range(3))] == expected


@pytest.mark.parametrize("top", [1, 2, 100, 10_000])
def test_ranks_follow_zipfs_law(top):
    share = sum(zipfian_rank(step / 10_000) < top for step in range(10_000)) / 10_000
    assert share == pytest.approx(sum(rank**-0.99 for rank in range(1, top + 1)) / 26.469, rel=0.05)


async def test_the_load_phase_inserts_records_of_ten_fields_and_the_verdict_reads_all_pages(monkeypatch):
    monkeypatch.setattr(ycsb, "CHECK_RECORDS", 7)
    load, client = await loaded("ycsb-c", 123)
    assert set(client.table.records) == set(map(record_key, range(123)))
    assert {tuple(map(len, record.fields)) for record in client.table.records.values()} == {(100,) * 10}
    assert await load.verdict(client) == CLEAN


async def test_the_most_popular_record_is_scrambled():
    load, client = await loaded("ycsb-a", 300)
    await perform(load, client, 1000)
    hottest, _ = max(client.table.records.items(), key=lambda row: row[1].version)
    assert hottest == record_key(scramble(0) % 300) != record_key(0)


@pytest.mark.parametrize(("distribution", "share"), [("uniform", 0.1), ("latest", 0.34)])
async def test_the_distribution_decides_how_popular_the_newest_record_is(distribution, share):
    load, client = await loaded("ycsb-a", 10, distribution)
    updates = (await perform(load, client, 1000))["update"]
    assert (client.table.records[record_key(9)].version - 1) / updates == pytest.approx(share, abs=0.07)


@pytest.mark.parametrize(
    ("workload", "shares"),
    [
        ("ycsb-a", {"read": 0.5, "update": 0.5}),
        ("ycsb-b", {"read": 0.95, "update": 0.05}),
        ("ycsb-c", {"read": 1}),
        ("ycsb-d", {"read": 0.95, "insert": 0.05}),
        ("ycsb-e", {"scan": 0.95, "insert": 0.05}),
        ("ycsb-f", {"read": 0.5, "read-modify-write": 0.5}),
    ],
)
async def test_concurrent_callers_perform_the_mix_without_false_alarms(workload, shares):
    load, client = await loaded(workload, 2)
    done = await perform(load, client, 800)
    assert {name: count / 800 for name, count in done.items()} == pytest.approx(shares, abs=0.04)
    assert len(client.table.records) == 2 + done["insert"]
    assert await load.verdict(client) == CLEAN


@pytest.mark.parametrize("workload", ["ycsb-a", "ycsb-e"])
async def test_lost_writes_are_counted_and_make_answers_wrong(workload):
    (load, client), (_, other) = await loaded(workload), await loaded(workload)
    client.apply = other.apply
    done = await perform(load, client)
    verdict = await load.verdict(client)
    assert verdict["lost"] == done["update"] + done["insert"] > 0
    assert verdict["wrong_answers"] > 0


@pytest.mark.parametrize("workload", ["ycsb-a", "ycsb-e"])
async def test_duplicated_writes_are_counted(workload):
    load, client = await loaded(workload)
    client.apply = lambda command: [client.machine.apply(command) for _ in range(2)][-1]
    done = await perform(load, client)
    assert (await load.verdict(client))["duplicated"] == done["update"] + done["insert"] > 0


@pytest.mark.parametrize("distort", [lambda rows: rows[1:], lambda rows: rows[:-1], lambda rows: rows[::-1]])
async def test_incomplete_and_unsorted_scans_are_wrong(distort):
    load, client = await loaded("ycsb-e")
    client.answer = lambda data: msgspec.msgpack.encode(distort(msgspec.msgpack.decode(client.machine.query(data))))
    await perform(load, client, 20)
    client.answer = client.machine.query
    assert (await load.verdict(client))["wrong_answers"] > 0


async def test_a_record_with_other_contents_is_wrong():
    load, client = await loaded("ycsb-c")
    field = client.table.records[record_key(3)].fields[9]
    client.answer = lambda data: client.machine.query(data).replace(field, bytes(100))
    assert await load.verdict(client) == CLEAN | {"wrong_answers": 1}


@pytest.mark.parametrize("is_executed", [False, True])
async def test_an_unacknowledged_write_may_or_may_not_be_executed(is_executed):
    def apply(command):
        if is_executed:
            client.machine.apply(command)
        raise OutcomeUnknown("no reply")

    load, client = await loaded("ycsb-a")
    client.apply = apply
    with pytest.raises(OutcomeUnknown):
        _ = [await load.execute(client) for _ in range(100)]
    assert await load.verdict(client) == CLEAN
