"""Which group a key belongs to, and what its members and the others do with a call."""

from collections import Counter
from datetime import timedelta
from uuid import UUID

import pytest

from bftkit import (
    Cluster,
    ConfigurationError,
    NotProved,
    OutcomeUnknown,
    Rejected,
    Replicated,
    Shard,
    ShardRouter,
    SigningKey,
    command,
    encode_call,
    now,
    query,
    schedule,
    shard,
)
from bftkit.admin import swap_engine
from bftkit.app.execution.shard import in_shard
from bftkit.app.typed.machine import TypedMachine
from bftkit.batteries.dictionary import Dict, scan
from bftkit.batteries.lock import Lock
from bftkit.batteries.locks import Locks
from bftkit.batteries.queue import Queue, pop
from bftkit.batteries.store import Store
from tests.client.routing.clusters import KEYS, running, write_two_groups

GOLDEN = [  # printf eve | sha256sum
    ("eve", 0x85262ADF74518BBB),
    (b"eve", 0x85262ADF74518BBB),
    ((("eve", 1), 2), 0x85262ADF74518BBB),
    ("é", 0x4A99557E4033C353),
    ("", 0xE3B0C44298FC1C14),
    ((), 0xE3B0C44298FC1C14),
    (42, 0x73475CB40A568E8D),
    (-7, 0xA770D3270C9DCDED),
    (UUID(int=0), 0x374708FFF7719DD5),
]


@pytest.fixture
def anyio_backend():
    return "asyncio"


def test_the_hash_never_changes():
    for key, number in GOLDEN:
        assert all(ShardRouter(groups).group_of(key) == number % groups for groups in range(1, 257)), key


def test_similar_keys_spread_evenly():
    for keys in (range(0, 128_000, 16), [f"user/{number}" for number in range(8_000)]):
        assert max(Counter(map(ShardRouter(16).group_of, keys)).values()) < 575


@pytest.mark.parametrize("key", [None, True, 1.0, ["eve"], (None,)])
def test_other_types_have_no_group(key):
    with pytest.raises(TypeError, match="a key must be str"):
        ShardRouter(2).group_of(key)


def notes_by(parameter):
    class Notes(Replicated, name="notes"):
        @command(shard_by=parameter)
        def note(self, author: str, title: tuple[str, int], topic: str | None = None) -> None: ...

    return Notes


@pytest.mark.parametrize(
    ("name", "text"), [("nme", "no parameter"), ("self", "no parameter"), ("topic", "must be str")]
)
def test_shard_by_names_a_parameter_with_the_type_of_a_key(name, text):
    with pytest.raises(ConfigurationError, match=text):
        TypedMachine(notes_by(name)())


def test_only_members_of_a_sharded_cluster_compare_shard_by():
    old, new = (TypedMachine(notes_by(name)()) for name in ("author", "title"))
    old.schema.begin()
    new.schema.check(old.rows.get)
    with (
        in_shard(Shard(0, (b"0", b"1"))),
        pytest.raises(ConfigurationError, match="has shard_by='author' in the deployed"),
    ):
        new.schema.check(old.rows.get)


@pytest.mark.anyio
@pytest.mark.network
async def test_a_node_does_not_start_with_another_shard_by(tmp_path):
    directory = write_two_groups(tmp_path / "net")
    async with running(directory, 1, application=notes_by("author")):
        pass
    with pytest.raises(ConfigurationError, match="has shard_by='author' in the deployed"):
        async with running(directory, 1, application=notes_by("title")):
            pass


class Copier(Dict):
    @command(shard_by="key")
    def put_both(self, key: str, other: str) -> None:
        self.put(key, "v")
        self.put(value="v", key=other)

    @command(shard_by="key")
    def put_later(self, key: str, other: str) -> None:
        schedule(now(), Dict.put, other, "v")

    @query
    def place(self) -> tuple[int, int]:
        return shard().group, shard().groups


@pytest.mark.anyio
async def test_a_group_rejects_the_keys_of_another():
    own, other = KEYS
    async with Cluster.in_memory(4, Copier, groups=2, engine="raft") as cluster:
        await swap_engine(cluster.group(0).nodes[0], "pbft")
        for call in (
            (Dict.put, other, "v"),
            (Dict.get, other),
            (Copier.put_both, own, other),
            (Copier.put_later, own, other),
        ):
            with pytest.raises(Rejected, match="belongs to group 1, but this is group 0"):
                await cluster.group(0).call(*call)
        assert await cluster.query_all(Dict.size) == [0, 0]
        await cluster.signed_by(SigningKey.generate()).call(Copier.put_both, other, other)
        await cluster.group(1).stop("n0")
        await (await cluster.group(1).start("n0")).ready()
        assert await cluster.query_all(Dict.size) == [0, 1]
        assert await cluster.query_all(Copier.place) == [(0, 2), (1, 2)]


@pytest.mark.anyio
async def test_no_other_group_proves_that_a_row_is_absent():
    async with Cluster.in_memory(1, Dict, groups=2, engine="raft") as cluster:
        for key in KEYS:
            await cluster.call(Dict.put, key, "v")
        assert (await cluster.prove(Dict.entries, KEYS[1])).verify(cluster.genesis) == "v"
        absence = await cluster.group(0).prove(Dict.entries, KEYS[1])
    assert absence.verify(cluster.genesis, group=0) is None
    with pytest.raises(NotProved, match="belongs to group 1"):
        absence.verify(cluster.genesis)


@pytest.mark.anyio
async def test_a_scan_returns_all_groups_or_raises():
    keys = [f"web/{number}" for number in range(8)]
    async with Cluster.in_memory(1, Dict, groups=3, engine="raft") as cluster:
        for key in (*keys, "other"):
            await cluster.call(Dict.put_for, key, "v", 3_600)
        assert all(await cluster.query_all(Dict.size))
        assert list(await scan(cluster, "web/", 5)) == keys[:5]
        assert list(await scan(cluster, "web/", 5, keys[4])) == keys[5:]
        for call in (cluster.call(Dict.scan), scan(cluster.group(0).within(1)), scan(cluster.nodes[2])):
            with pytest.raises(ConfigurationError, match="3 groups"):
                await call
        with pytest.raises(TypeError, match="requires a query without shard_by"):
            await cluster.query_all(Dict.get, "other")
        await cluster.advance(timedelta(hours=2))
        assert await cluster.query_all(Dict.size) == [0, 0, 0]


@pytest.mark.anyio
async def test_locks_and_queues_live_in_the_groups_of_their_names():
    async with Cluster.in_memory(1, Store, groups=2, engine="raft") as cluster:
        async with Lock(cluster, KEYS[1], ttl=600) as lease:
            assert await cluster.group(1).call(Locks.lease, KEYS[1]) == lease
        assert await cluster.call(Locks.lease, KEYS[1]) is None
        numbers = [await cluster.call(Queue.push, queue, "job") for queue in KEYS * 3]
        assert len(set(numbers)) == 6
        for queue, number in zip(KEYS * 3, numbers, strict=True):
            assert (await pop(cluster, queue, ttl=600)).number == number
            assert await cluster.call(Queue.ack, number)
        assert await cluster.query_all(Queue.unfinished) == [0, 0]


@pytest.mark.anyio
async def test_a_cluster_in_memory_resubmits_in_the_right_group():
    async with Cluster.in_memory(2, Dict, groups=2, engine="raft") as cluster:
        await cluster.call(Dict.put, KEYS[1], "before")
        cluster.group(1).network.isolate("n0")
        with pytest.raises(OutcomeUnknown) as caught:
            await cluster.group(1).submit(encode_call(Dict.delete, KEYS[1]), timeout=0.2)
        await cluster.call(Dict.put, KEYS[0], "meanwhile")
        cluster.group(1).network.heal()
        assert b"before" in (await cluster.resubmit(caught.value.command_id, timeout=60)).result
