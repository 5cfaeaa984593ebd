"""What listeners and the log get of a node's events."""

from __future__ import annotations

import gc
import logging
import weakref
from typing import get_args

import anyio
import msgspec
import pytest

from bftkit.errors import ApplicationError, StorageError
from bftkit.node.events import (
    Committed,
    EngineChanged,
    Missed,
    NodeEvent,
    PeerDown,
    PeerUp,
    Started,
    Stopped,
)
from bftkit.node.monitoring.event_stream import MAX_QUEUED, NodeEvents

pytestmark = pytest.mark.anyio


async def test_a_listener_gets_the_events_from_its_start_to_the_end():
    events = NodeEvents("n0")
    events.publish(PeerUp("n1"))
    stream = events.listen()
    events.publish(PeerDown("n1", "gone"))
    events.committed(7, 3)
    events.stopped("in order")
    end = Stopped("in order")
    assert [event async for event in stream] == [PeerDown("n1", "gone"), Committed(7, 3), end]
    assert [event async for event in events.listen()] == [end], "a late listener learns that the node has stopped"


async def test_a_waiting_listener_wakes_up():
    events = NodeEvents("n0")
    got: list[NodeEvent] = []

    async def listen() -> None:
        async for event in events.listen():
            got.append(event)

    with anyio.fail_after(60):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(listen)
            tasks.start_soon(listen)
            await anyio.wait_all_tasks_blocked()
            for number in range(3):
                events.publish(PeerUp(f"n{number}"))
                await anyio.wait_all_tasks_blocked()
            events.stopped("in order")
    assert len(got) == 8


async def test_a_slow_listener_learns_how_many_events_it_has_missed():
    events = NodeEvents("n0")
    slow = events.listen()
    for number in range(MAX_QUEUED + 5):
        events.publish(EngineChanged(number, "solo", 1))
    events.stopped("in order")
    got = [event async for event in slow]
    assert got[0] == Missed(6)
    assert got[1] == EngineChanged(6, "solo", 1)
    assert got[-1] == Stopped("in order")
    assert len(got) == MAX_QUEUED + 1


async def test_commits_take_no_room_while_no_listener_takes_them():
    events = NodeEvents("n0")
    stream = events.listen()
    for height in range(1, 2 * MAX_QUEUED):
        events.committed(height, 10)
    events.publish(PeerUp("n1"))
    events.committed(5_000, 1)
    events.stopped("in order")
    heights = [(event.height, event.commands) async for event in stream if isinstance(event, Committed)]
    assert heights == [(2 * MAX_QUEUED - 1, 10 * (2 * MAX_QUEUED - 1)), (5_000, 1)]


async def test_a_dropped_stream_costs_nothing_more():
    events = NodeEvents("n0")
    stream = weakref.ref(events.listen())
    gc.collect()
    assert stream() is None


def test_an_event_is_logged_once_with_its_fields(caplog):
    caplog.set_level(logging.INFO, "bftkit")
    events = NodeEvents("n0")
    events.listen()
    events.publish(PeerDown("n1", "gone"))
    events.committed(7, 3)
    (record,) = caplog.records
    assert (record.name, record.levelname) == ("bftkit.node", "INFO")
    assert record.getMessage() == "n0: disconnected from n1: gone"
    fields = vars(record)
    assert [fields[name] for name in ("event", "node", "peer", "reason")] == ["peer_down", "n0", "n1", "gone"]


@pytest.mark.parametrize(("error", "has_traceback"), [(StorageError("disk"), False), (KeyError("key"), True)])
def test_a_failure_is_an_error_in_the_log(caplog, error, has_traceback):
    events = NodeEvents("n0")
    events.publish(Started("pbft", 7))
    events.stopped(str(error), error)
    (record,) = caplog.records
    assert (record.levelname, vars(record)["event"], vars(record)["kind"]) == ("ERROR", "failed", type(error).__name__)
    assert bool(record.exc_info) is has_traceback


def test_the_traceback_of_an_application_is_logged(caplog):
    error = ApplicationError("apply() raised")
    error.__cause__ = ValueError("no luck")
    events = NodeEvents("n0")
    events.publish(Started("pbft", 7))
    events.stopped(str(error), error)
    assert "no luck" in caplog.text


def test_a_failed_start_is_raised_and_not_logged(caplog):
    NodeEvents("n0").stopped("disk", StorageError("disk"))
    assert not caplog.records


def test_every_event_can_be_logged_and_sent():
    """Its fields must not have the names of a record's own attributes, and JSON brings back the same event."""
    own = vars(logging.makeLogRecord({})).keys() | {"message", "asctime", "event", "node", "detail"}
    samples = {"str": "n1", "int": 3, "datetime": "2030-01-02T03:04:05Z", "str | None": None}
    for kind in get_args(NodeEvent):
        fields = msgspec.structs.fields(kind)
        assert not own & {field.name for field in fields}
        values = {field.name: samples[_name(field.type)] for field in fields}
        event = msgspec.convert({"event": kind.__struct_config__.tag, **values}, NodeEvent)
        assert type(event) is kind
        assert msgspec.json.decode(msgspec.json.encode(event), type=NodeEvent) == event
        assert str(event)
        assert "(" not in str(event), "a sentence, not the form of a Struct"


def _name(kind: object) -> str:
    return kind.__name__ if isinstance(kind, type) else str(kind)
