"""Wherever a program meets the data of another one, the values are equal or the refusal names the difference."""

from collections import namedtuple
from contextlib import aclosing, contextmanager, suppress
from dataclasses import field, fields, make_dataclass
from datetime import timedelta
from enum import Enum
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any

import anyio
import pytest
from hypothesis import HealthCheck, example, given, settings, strategies as st
from msgspec import NODEFAULT, defstruct, json, to_builtins
from msgspec.structs import replace

from bftkit import (
    BftkitError,
    Client,
    ConfigurationError,
    Node,
    ObserverNode,
    Rejected,
    Replicated,
    RowProof,
    Table,
    command,
    emit,
    now,
    query,
    renamed_from,
    schedule,
)
from bftkit.admin import ChangeConditions, NotProved, Operator
from bftkit.admin.backup.compare_program import compare_program
from bftkit.admin.backup.from_members import save_backup
from bftkit.admin.cluster_dir import ClusterDirectory
from bftkit.admin.member_changes import learn
from bftkit.admin.observers import new_observer
from bftkit.app.typed.machine import TypedMachine, interface_of
from bftkit.app.typed.schema import event_differences
from bftkit.app.typed.values import ValueCodec
from bftkit.batteries.locks import Locks
from bftkit.client.config import cluster_of
from bftkit.client.reconfigure import SwapRequest, with_application_version
from bftkit.testing import Sandbox
from bftkit.web.documents import BlockDocuments
from tests.admin.backup.clusters import PATIENT, new_net, restored_net, running
from tests.app.typed.test_schema import successor
from tests.web.market import until

WAIT_S = 120
State = Enum("State", ["OPEN", "PAID"])
Shifted = Enum("Shifted", ["OPEN", "CANCELLED", "PAID"])
Longer = Enum("Longer", ["OPEN", "PAID", "CANCELLED"])
Point = namedtuple("Point", "x y")
Swapped = namedtuple("Swapped", "y x")
Card, Cash = (defstruct("Payment", [("cents", int)], tag=tag, frozen=True) for tag in ("card", "cash"))
VALUES: dict[Any, list[Any]] = {
    int: [0, 50, 2**200],
    float: [0.0, 50.0],
    int | None: [None, 0, 50],
    str: ["", "50"],
    tuple[int, ...]: [(), (1, 2)],
    Point: [Point(1, 2)],
    Swapped: [Swapped(1, 2)],
    Card: [Card(5)],
    Cash: [Cash(5)],
    Card | Cash: [Card(5), Cash(5)],
    **{kind: list(kind) for kind in (State, Shifted, Longer)},
}
REQUIRED = ...
ATTRIBUTES = st.sampled_from([(kind, default) for kind, values in VALUES.items() for default in (REQUIRED, *values)])
NAMES = st.sampled_from(["money", "credit", "status", "note"])


@st.composite
def pairs(draw):
    """Return the attributes of an old and a new class, and the values of an old object. Capitals declare a rename."""
    old = draw(st.dictionaries(NAMES, ATTRIBUTES, min_size=1))
    new = old | draw(st.dictionaries(NAMES, st.none() | ATTRIBUTES, max_size=2))
    new = {
        draw(st.sampled_from([name, name.upper()])): new[name] for name in draw(st.permutations(list(new))) if new[name]
    }
    return old, new, {name: draw(st.sampled_from(VALUES[kind])) for name, (kind, _) in old.items()}


def program(attributes) -> tuple[Any, Any]:
    row: Any = make_dataclass(
        "Row",
        [
            (
                name,
                Annotated[kind, renamed_from(name.lower())] if name.isupper() else kind,
                field() if default is REQUIRED else default,
            )
            for name, (kind, default) in attributes.items()
        ],
        kw_only=True,
    )

    class Store(Replicated, events=[row]):
        rows: Table[int, row]

        @command
        def put(self, value: row) -> None:
            self.rows[0] = value
            emit(value)
            schedule(now() + timedelta(days=1), Store.put, value)

        @query
        def get(self) -> row:
            return self.rows[0]

    return Store, row


def meaning(value):
    return value.name if isinstance(value, Enum) else repr((value, to_builtins(value)))


@contextmanager
def meeting(old, new, values, *, may_lack=False):
    """Yield the check of a row that the new program has read. With `may_lack`, it may be the older of the two."""
    present = {name.lower(): each for name, each in new.items()}

    def check(row):
        read = {each.name.lower(): meaning(getattr(row, each.name)) for each in fields(row)}
        assert (
            read.items() >= {name: meaning(values[name]) for name in values if name in present or not may_lack}.items()
        )

    try:
        yield check
    except (BftkitError, NotProved) as error:
        changed = [name for name in old | present if old.get(name) != present.get(name)]
        only_adds_defaults = all(name not in old and present[name][1] is not REQUIRED for name in changed)
        if only_adds_defaults or not any(f"attribute {name}" in str(error) for name in changed):
            raise


@given(pairs())
@settings(max_examples=60, deadline=None)
@pytest.mark.full
def test_a_state_keeps_its_meaning(pair):
    (old, row), (new, new_row) = program(pair[0]), program(pair[1])
    writer = Sandbox(old())
    writer.call(old.put, row(**pair[2]))
    with meeting(*pair) as check:
        reader = Sandbox(successor(new, old)(), version=1)
        reader.call(old.put, row(**pair[2]))
        reader.upgrade()
        check(reader.call(new.get))
        reader.advance(timedelta(days=1))  # the old version's timer writes the row and the event again
        check(reader.call(new.get))
        check(reader.emitted(new_row)[1])
    with meeting(*pair, may_lack=True) as check:
        check(writer.emitted(new_row)[0])


@given(st.sampled_from(list(VALUES)), st.data())
@settings(max_examples=100, deadline=None)
def test_a_row_that_omits_its_defaults_is_readable_after_an_accepted_edit_of_a_default(kind, data):
    defaults = st.sampled_from([NODEFAULT, None, "unfit", *VALUES[kind]])
    old, new = (defstruct("Row", [("note", kind, data.draw(defaults))], omit_defaults=True) for _ in range(2))
    writer, reader = ValueCodec(old, "old"), ValueCodec(new, "new")
    if not event_differences("row", writer.layout.shape, reader.layout.shape):
        with suppress(TypeError):  # the old class has no default, or cannot store it
            assert reader.decode(writer.encode(old())).note == old().note


async def read_from(node, owner):
    """Return the row of a node or an observer once it has the state, or raise what has stopped it."""
    async with node:
        runtime = node.runtime if isinstance(node, Node) else node._running()
        with anyio.fail_after(WAIT_S):
            while not runtime.failure:
                if (row := owner.rows.get(0)) is not None:
                    return row
                await anyio.sleep(0.01)
    raise runtime.failure


async def compare_gateway_and_new_arguments(client, pair, old, new, new_row):
    async with aclosing(client.blocks()) as blocks:
        while not (block := await anext(blocks)).events:
            pass
    schema = await client._schema.schema(WAIT_S)
    right, shown = (
        json.decode(json.encode(BlockDocuments(interface_of(each)).block(block, schema))) for each in (old, new)
    )
    sent = right["commands"][0]["arguments"]["value"]
    assert shown["events"][0]["data"] == sent
    for name, value in shown["commands"][0].get("arguments", {}).get("value", {}).items():
        assert sent.get(name, value) == value
    values = {name: VALUES[kind][-1] if default is REQUIRED else default for name, (kind, default) in pair[1].items()}
    with meeting(*pair):
        await client.within(WAIT_S).call(new.put, new_row(**values))
        stored = await client.within(WAIT_S).call(old.get)
        assert all(meaning(getattr(stored, name.lower(), value)) == meaning(value) for name, value in values.items())


async def by_all_paths(directory: Path, pair):
    (old, row), (new, new_row) = program(pair[0]), program(pair[1])
    net, backup = new_net(directory / "net", application=""), directory / "backup"
    net.machines["n0"] = old
    async with running(net), Client.open(net.directory) as client, Operator.open(net.directory) as operator:
        await client.within(WAIT_S).call(old.put, row(**pair[2]))
        with meeting(*pair, may_lack=True) as check:
            check(await client.within(WAIT_S).call(new.get))
        with meeting(*pair, may_lack=True) as check:
            check(await net.nodes["n0"].within(WAIT_S).call(new.get))
        with meeting(*pair, may_lack=True) as check:
            async with aclosing(client.emitted(new_row)) as events:
                check(await anext(events))
        await compare_gateway_and_new_arguments(client, pair, old, new, new_row)
        await client.within(WAIT_S).call(old.put, row(**pair[2]))
        proof = await client.prove(old.rows, 0, timeout=WAIT_S)
        with meeting(*pair, may_lack=True) as check:
            check(RowProof.decode(proof.encode(), new.rows).verify(net.directory))
        await save_backup(net.directory, backup, PATIENT)
        new_observer(directory / "o1", net.directory, [cluster_of(net.directory).members[0].client_address])
        await read_from(ObserverNode.open(directory / "o1", first := old()), first)
        with meeting(*pair) as check:
            check(await read_from(ObserverNode.open(directory / "o1", second := successor(new, old)()), second))
        files = ClusterDirectory(net.directory)
        await learn(operator, files, files.new_member(operator.genesis.config, "n1", "", "", others={}), "", WAIT_S)
        with meeting(*pair) as check:  # joins by a state transfer
            check(await read_from(Node.open(net.directory / "n1", joiner := successor(new, old)()), joiner))
    for each in (net, restored_net(backup, directory / "restored", application="")):
        with meeting(*pair) as check:
            assert (
                not (found := compare_program(TypedMachine(successor(new, old)()), None, backup).differences)
                or pair[0] != pair[1]
            )
            check(await read_from(Node.open(each.directory / "n0", started := successor(new, old)()), started))
            assert not found


@pytest.mark.full
@pytest.mark.network
@given(pairs())
@example(({"status": (State, REQUIRED)}, {"status": (Shifted, REQUIRED)}, {"status": State.PAID}))
@example(({"credit": (int, 50)}, {"credit": (int, 0)}, {"credit": 50}))
@example(({"money": (int, 0)}, {"note": (str, ""), "MONEY": (int, 0)}, {"money": 2**200}))
@settings(max_examples=4, deadline=None, suppress_health_check=list(HealthCheck))
def test_by_start_restore_join_observer_client_and_proof(pair):
    with TemporaryDirectory() as directory:
        anyio.run(by_all_paths, Path(directory), pair)


class Rooms(Replicated, name="rooms"):
    rows: Table[int, str]

    @command
    def book(self, room: int) -> None:
        self.rows[room] = ""


class LockedRooms(Rooms, version=2, previous=Rooms):
    locks: Locks

    @command
    def book(self, room: int, note: str = "") -> None:
        self.rows[room] = note


async def upgrade_with_latecomers(directory: Path):
    net = new_net(directory / "net", "pbft", 4, application="")
    net.machines, net.names = dict.fromkeys(net.names, Rooms), net.names[:3]
    new_observer(directory / "o1", net.directory, [cluster_of(net.directory).members[0].client_address])
    async with running(net), Client.open(net.directory) as client, Operator.open(net.directory) as operator:
        calls = client.within(WAIT_S)
        for name in net.names:
            await calls.call(LockedRooms.book, 1)
            await net.stop(name)
            net.machines[name] = LockedRooms
            if name == "n1":
                for file in (net.directory / name).glob("data/state/*.sqlite*"):
                    file.unlink()  # it builds the first state again, with the new program
            await net.start(name)
        with pytest.raises(Rejected, match=r"cluster upgrade.*argument note of book exists in this client but not"):
            await calls.call(LockedRooms.book, 0, "early")
        await operator.change(
            lambda config: with_application_version(config, 2), ChangeConditions(allow_missing=True), timeout=WAIT_S
        )
        await calls.call(LockedRooms.book, 0, "late")
        await calls.call(Rooms.book, 2)
        assert await calls.call(Locks.acquire, "door", "ann", 60)
        for kind, place in 2 * [(ObserverNode, directory / "o1"), (Node, net.directory / "n3")]:
            assert await read_from(kind.open(place, rooms := LockedRooms()), rooms) == "late"
        with pytest.raises(BftkitError, match="the state has version 2 of rooms"):
            await read_from(Node.open(net.directory / "n3", old := Rooms()), old)


@pytest.mark.full
@pytest.mark.network
def test_a_rolling_upgrade_with_a_lost_database_a_late_founder_and_a_new_observer(tmp_path):
    anyio.run(upgrade_with_latecomers, tmp_path)


class OnlyLockedRooms(LockedRooms, version=2):
    """Version 2 without its previous class."""


async def observe_an_upgrade(directory: Path, has_snapshot: bool):
    net = new_net(directory / "net", application="")
    net.machines["n0"] = LockedRooms
    programs = {"both": LockedRooms, "down": OnlyLockedRooms, "new": OnlyLockedRooms, "waiting": OnlyLockedRooms}
    for name in (*programs, "old"):
        new_observer(directory / name, net.directory, [cluster_of(net.directory).members[0].client_address])
    async with running(net), Operator.open(net.directory) as operator:
        call = net.nodes["n0"].within(WAIT_S).call
        await call(Rooms.book, 0)
        if has_snapshot:
            await operator.swap(SwapRequest(engine="raft", options={"lease_reads": True}), timeout=WAIT_S)
            await save_backup(net.directory, directory / "backup", PATIENT)
        for name in ("both", "down", "waiting", "old"):
            await read_from(ObserverNode.open(directory / name, rooms := Rooms()), rooms)
        async with ObserverNode.open(directory / "waiting", waiting := OnlyLockedRooms()) as observer:
            await until(lambda: "lacks version 1 of rooms" in observer._running().why_not_ready())
            await operator.upgrade(2, timeout=WAIT_S)
            await call(LockedRooms.book, 1, "late")
            await until(lambda: waiting.rows.get(1) == "late")
        with pytest.raises(BftkitError, match="version"):
            async with ObserverNode.open(directory / "old", Rooms()) as observer:
                await observer.run_until_stopped()
        for name, owner in (programs | {"old": LockedRooms}).items():
            async with ObserverNode.open(directory / name, rooms := owner()):
                await until(lambda rooms=rooms: dict(rooms.rows) == {0: "", 1: "late"})


@pytest.mark.full
@pytest.mark.network
@pytest.mark.parametrize("has_snapshot", [False, True])
def test_observers_follow_an_upgrade_with_or_without_the_previous_class(tmp_path, has_snapshot):
    anyio.run(observe_an_upgrade, tmp_path, has_snapshot)


@pytest.mark.anyio
@pytest.mark.full
@pytest.mark.network
async def test_an_upgrade_needs_its_schema_on_every_member():
    with TemporaryDirectory() as directory:
        net = new_net(Path(directory, "net"), "raft", 2, application="")
        net.machines = dict.fromkeys(net.names, Rooms)
        async with running(net):
            await net.nodes["n0"].within(WAIT_S).call(Rooms.book, 1)
        net.machines = {"n0": LockedRooms, "n1": successor(Rooms, Rooms)}
        async with running(net), Operator.open(net.directory) as operator:
            for node in net.nodes.values():
                await node.ready()
            change = await operator.plan(lambda config: with_application_version(config, 2), ChangeConditions())
            change = replace(change, schema=interface_of(LockedRooms).program.digest)
            problems = [node.runtime.replica.settings.upgrade_problem(change) for node in net.nodes.values()]
    assert problems == [None, "n1 does not run version 2 of rooms: its schema or migration file differs"]


class CountedRooms(Replicated, name="rooms"):
    rows: Table[int, int]

    @command
    def book(self, room: int) -> None:
        self.rows[room] = 1


async def observe_with_other_schemas(directory: Path, caplog):
    net = new_net(directory / "net", application="")
    net.machines["n0"] = Rooms
    for name in ("newer", "wrong"):
        new_observer(directory / name, net.directory, [cluster_of(net.directory).members[0].client_address])
    async with running(net):
        call = net.nodes["n0"].within(WAIT_S).call
        await call(Rooms.book, 0)
        async with ObserverNode.open(directory / "newer", newer := LockedRooms()):
            await until(lambda: 0 in newer.rows)
        async with ObserverNode.open(directory / "wrong", CountedRooms()):
            await until(lambda: "schema differs from the group's, so it is waiting" in caplog.text)
        await save_backup(net.directory, directory / "backup", PATIENT)
        with pytest.raises(ConfigurationError, match=r"rows.*(str.*int|int.*str)"):
            await read_from(ObserverNode.open(directory / "wrong", wrong := CountedRooms()), wrong)


@pytest.mark.full
@pytest.mark.network
def test_a_new_observer_with_another_schema_logs_why_it_waits_and_compares_the_first_snapshot(tmp_path, caplog):
    anyio.run(observe_with_other_schemas, tmp_path, caplog)
