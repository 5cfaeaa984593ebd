"""Watches, events and blocks as Server-Sent Events and over WebSocket."""

import json
import logging
from contextlib import AsyncExitStack

import anyio
import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed, InvalidStatus

from bftkit import Client, NotReady
from bftkit.admin.clients import add_client
from bftkit.node.history import waiting
from bftkit.web import Right, Tokens, streams, upstream, users
from tests.web.market import Market, bearer, code_of, running, site_of, token_of_eve, until

pytestmark = [pytest.mark.anyio, pytest.mark.network]


def socket_of(site, path, **options):
    return connect(f"ws{site.url[4:]}/api/v1{path}", proxy=None, open_timeout=60, **options)


async def take(messages, count):
    with anyio.fail_after(60):
        return [await anext(messages) for _ in range(count)]


class Stalled:
    """A reader that calls the application itself, and takes nothing behind its first message until it is let go."""

    def __init__(self, gateway, query=b""):
        self.gateway, self.query, self.messages, self.go = gateway, query, [], anyio.Event()

    async def read(self):
        scope = {"type": "http", "method": "GET", "path": "/api/v1/events", "query_string": self.query}
        scope |= {"headers": [(b"host", b"localhost")], "client": ("127.0.0.1", 1)}
        await self.gateway(scope, anyio.sleep_forever, self.send)

    async def send(self, event):
        if self.messages:
            await self.go.wait()
        if "body" in event:
            self.messages.append(json.loads(event["body"].partition(b"data: ")[2]))


@pytest.mark.full
async def test_events_resume_within_a_block_and_from_before_the_gateway_has_followed(site, directory, client):
    async with site.stream("/events") as messages:
        (position,) = await take(messages, 1)
        first = await site.deposit("a", times=3)
        await site.command("offer", name="a", number=1, offer={"price": 1}, picture="0001")
        last = await site.deposit("b")
        events = await take(messages, 5)
    assert position["type"] == "position"
    assert [each["id"] for each in events] == [f"{first}.0", f"{first}.1", f"{first}.2", events[3]["id"], f"{last}.0"]
    assert [(each["kind"], each["data"]) for each in events[3:]] == [
        ("", "0001"),
        ("Paid", {"name": "b", "amount": 1, "note": "none"}),
    ]
    async with site_of(directory, client) as restarted:
        for where in (site, restarted):
            async with where.stream("/events?after=0", **{"Last-Event-ID": f"{first}.0"}) as messages:
                assert (await take(messages, 5))[1:] == events[1:]
            async with where.stream(f"/events?after={position['id']}&kind=Paid") as messages:
                assert (await take(messages, 5))[1:] == [*events[:3], events[4]]


async def test_blocks_come_in_order_through_several_pages_and_then_live(site, directory, client, monkeypatch):
    monkeypatch.setattr(upstream, "PAGE_BLOCKS", 2)
    for _ in range(5):
        await site.deposit("c")
    async with site_of(directory, client) as new, socket_of(new, "/blocks?after=0") as reader:
        last = await site.deposit("c")
        blocks = [json.loads(await reader.recv()) for _ in range(last + 1)][1:]
    assert [block["height"] for block in blocks] == list(range(1, last + 1))
    assert [block["parent"] for block in blocks[1:]] == [block["hash"] for block in blocks[:-1]]


async def test_a_watch_sends_the_answer_and_its_changes_until_the_query_raises(site, directory):
    async with site.stream("/watch/positive?name=w") as messages:
        answers = await take(messages, 1)
        await site.deposit("other")
        await site.deposit("w", 4)
        answers += await take(messages, 1)
        async with socket_of(site, f"/watch/positive?name=w&after=0&access_token={token_of_eve(directory)}") as late:
            assert json.loads(await late.recv()) == answers[1]
        async with site.stream("/watch/positive?name=w", **{"Last-Event-ID": answers[1]["id"]}) as resumed:
            assert (await take(resumed, 1))[0]["type"] == "position"
        await site.deposit("w", 6)
        assert [each["code"] async for each in messages] == ["rejected"]
    assert [each["result"] for each in answers] == [0, 4]
    assert code_of(await site.http.get("/watch/positive?name=w")) == (409, "rejected")


async def test_the_reads_of_a_watch_have_as_much_time_as_the_gateway_gives_a_query(site, client, monkeypatch):
    read = client.read

    async def slow(request, *, timeout=5.0):
        if timeout < 60:
            raise NotReady("no answer in time")
        return await read(request, timeout=timeout)

    monkeypatch.setattr(client, "read", slow)
    with anyio.fail_after(60):
        async with site.stream("/watch/balance?name=slow") as messages:
            assert (await take(messages, 1))[0]["result"] == 0


async def test_many_readers_cost_the_members_and_the_encoder_as_much_as_one(site, directory, client, monkeypatch):
    calls = []

    def counted(owner, name):
        function = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *args, **more: calls.append(name) or function(*args, **more))

    async with Client.open(directory, sessions=0) as own, site_of(directory, own) as new, AsyncExitStack() as stack:
        counted(own, "blocks")
        paths = ["/events", "/watch/balance?name=many"] * 10
        readers = [await stack.enter_async_context(socket_of(new, path)) for path in paths]
        for reader in readers:
            await reader.recv()
        counted(new.gateway._streams._documents, "event")
        counted(upstream, "result_json")
        await site.deposit("many")
        assert [json.loads(await reader.recv())["type"] for reader in readers] == ["event", "answer"] * 10
        assert len(new.gateway._streams._shared) == 2
    assert sorted(calls) == ["blocks", "event", "result_json"]


@pytest.mark.parametrize("cause", ["fell behind", "stalled"])
async def test_a_slow_reader_is_dropped_with_a_reason_delays_no_other_and_can_resume(
    site, directory, client, cause, monkeypatch
):
    monkeypatch.setattr(streams, "TICK_S", 0.01)
    monkeypatch.setattr(upstream, "BACKLOG_BYTES", 1_000 if cause == "fell behind" else 1 << 20)
    async with site_of(directory, client) as new, new.stream("/events") as quick:
        slow, events = Stalled(new.gateway), []
        await take(quick, 1)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(slow.read)
            await until(lambda: slow.messages)
            for _ in range(4):
                await site.deposit("slow", times=3)
                events += await take(quick, 3)
            if cause == "stalled":
                new.gateway._streams._tick += 1_000_000
                await until(lambda: len(new.gateway._streams._readers) == 1)
            slow.go.set()
        _, *received, problem = slow.messages
        assert (problem["code"], cause in problem["detail"]) == ("too_slow", True)
        async with new.stream(f"/events?after={problem['after']}") as resumed:
            assert received + (await take(resumed, 13 - len(received)))[1:] == events


async def test_stalled_readers_of_one_user_do_not_keep_another_from_resuming(site, directory, client, monkeypatch):
    monkeypatch.setattr(users, "PAGES", 1)
    monkeypatch.setattr(upstream, "BACKLOG_BYTES", 0)  # so each reader needs a page of its own
    await site.deposit("resumed")
    async with site_of(directory, client, timeout_s=600) as new, anyio.create_task_group() as tasks:
        slow = [Stalled(new.gateway, b"after=0") for _ in range(2)]
        for reader in slow:
            tasks.start_soon(reader.read)
        await until(lambda: any(reader.messages for reader in slow))
        with anyio.fail_after(20):
            async with new.stream("/events?after=0") as messages:
                assert (await take(messages, 2))[1]["type"] == "event"
        tasks.cancel_scope.cancel()


@pytest.mark.parametrize(
    "frames",
    [
        (b"\x89\xfd" + bytes(4 + 125)) * 1_000,
        b"\x01\x80" + bytes(4) + b"\x00\x80" + bytes(4),
        b"\x89\xfe" + bytes(2 + 4),
    ],
    ids=["pings", "empty parts of a message", "a padded length"],
)
async def test_a_reader_cannot_fill_the_memory_with_frames(site, frames):
    async with socket_of(site, "/events?kind=Other", ping_interval=None) as reader:
        await reader.recv()
        await (await reader.ping())
        reader.transport.write(frames)
        with anyio.fail_after(20):
            await reader.wait_closed()


async def test_a_token_in_a_url_is_never_logged(site, directory, caplog):
    path = f"/events?access_token={token_of_eve(directory)}"
    with caplog.at_level(logging.DEBUG):
        async with socket_of(site, path) as reader, site.stream(path):
            await reader.recv()
    naming = {record.name for record in caplog.records if token_of_eve(directory) in record.getMessage()}
    assert naming == {"httpx", "websockets.client"}  # the clients of this test


async def test_a_quiet_stream_gets_its_position_and_an_unused_subscription_ends(site, directory, client, monkeypatch):
    monkeypatch.setattr(streams, "TICK_S", 0.005)
    async with site_of(directory, client) as new:
        async with new.stream("/events?kind=Other") as messages:
            height = await site.deposit("quiet")
            while int((await take(messages, 1))[0]["id"]) < height:
                pass
        await until(lambda: new.gateway._streams._ticker is None)
        assert not new.gateway._streams._shared
        assert new.gateway._streams._streams.taken == new.gateway._guard.calls.taken == 0


async def test_a_stream_ends_with_its_token_and_with_the_gateway(directory, client, caplog):
    caplog.set_level("INFO", "bftkit")
    tokens = Tokens.of_client(directory)
    text = tokens.add("reader", [Right.EVENTS])
    async with site_of(directory, client, require_token=True) as site:
        for path, options, status in [
            ("/events", {}, 401),
            (f"/events?access_token={text}", {"origin": "http://a"}, 403),
        ]:
            with pytest.raises(InvalidStatus, match=str(status)):
                await socket_of(site, path, **options)
        async with socket_of(site, f"/events?access_token={text}") as reader, site.stream("/events") as other:
            await reader.recv()
            tokens.withdraw("reader")
            assert json.loads(await reader.recv())["code"] == "unauthorized"
            with pytest.raises(ConnectionClosed, match="4401"):
                await reader.recv()
            await site.gateway.close()
            assert [each async for each in other][-1]["code"] == "unavailable"
    assert [
        line.partition("; in use")[0] for line in caplog.messages if line.startswith(("the token", "the gateway"))
    ] == [
        "the token reader was withdrawn; streams ended: 1",
        "the gateway is stopping",
        "the gateway has stopped",
    ]


async def test_a_token_has_its_share_of_streams_and_of_watches(directory, client):
    async with site_of(directory, client, streams=4, watches=2) as site, site.stream("/watch/balance?name=a"):
        async with site.stream("/watch/balance?name=nobody") as refused:
            assert [(each["type"], each.get("status")) async for each in refused] == [
                ("answer", None),
                ("problem", 429),
            ]
        async with site.stream("/watch/balance?name=a"):
            assert code_of(await site.http.get("/events")) == (429, "too_many")


async def test_a_token_pays_for_no_reader_of_another_token(tmp_path):
    async with (
        running(tmp_path, Market, "raft", 1),
        Client.open(tmp_path, sessions=0) as client,
        site_of(tmp_path, client, watches=2) as site,
    ):
        hostile = bearer(Tokens.of_client(tmp_path).add("hostile", [Right.READ]))
        async with site.stream("/watch/balance?name=a"), site.stream("/watch/balance?name=a", **hostile):
            charged = {user.name: count for user, count in site.gateway._streams._watches.by_user.items()}
    assert charged == {"eve": 1, "hostile": 1}


async def test_a_page_counts_until_it_arrives_even_if_its_reader_leaves(directory, client, monkeypatch):
    async def page(*arguments, original=upstream.BlockUpstream.page):
        requested.set()
        await sent.wait()
        return await original(*arguments)

    requested, sent = anyio.Event(), anyio.Event()
    monkeypatch.setattr(upstream.BlockUpstream, "page", page)
    async with site_of(directory, client) as site:
        await site.deposit("old")
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(site.http.get, "/events?after=0")
            await requested.wait()
            (reader,) = site.gateway._streams._readers
            tasks.cancel_scope.cancel()
        await until(lambda: reader.scope.cancel_called)
        await anyio.sleep(0.05)
        free = reader.admission.user.pages.value
        sent.set()
        await until(lambda: not site.gateway._streams._readers)
    assert (free, reader.admission.user.pages.value) == (users.PAGES - 1, users.PAGES)


async def test_long_watches_of_one_token_do_not_use_up_the_allowance_at_the_members(tmp_path, monkeypatch):
    """Eight watches of 16 units would fill the member."""
    monkeypatch.setattr(waiting, "MAX_WAITING", 128)
    async with (
        running(tmp_path, Market, "raft", 1),
        Client.open(tmp_path, sessions=0) as client,
        site_of(tmp_path, client, watches=32) as site,
        AsyncExitStack() as held,
    ):
        hostile = bearer(Tokens.of_client(tmp_path).add("hostile", [Right.READ]))
        for number in range(8):
            messages = await held.enter_async_context(
                site.stream(f"/watch/balance?name={number}{'x' * 15_400}", **hostile)
            )
            await take(messages, 1)
        async with site.stream("/watch/balance?name=victim") as victim:
            await take(victim, 1)
            await site.deposit("victim", 7)
            assert (await take(victim, 1))[0].get("result") == 7
        assert (await take(messages, 1))[0]["code"] == "too_many"
        assert site.gateway._guard.users["hostile"].limited["watches"] == 7


async def test_a_watch_that_the_members_refuse_ends_with_a_problem(site, monkeypatch):
    monkeypatch.setattr(waiting, "MAX_WAITING", 0)
    async with site.stream("/watch/balance?name=refused") as messages:
        answer, problem = await take(messages, 2)
    assert (answer["result"], problem["code"]) == (0, "unavailable")


async def test_streams_end_with_a_problem_when_the_members_stop_answering(tmp_path, monkeypatch):
    monkeypatch.setattr(streams, "CONTACT_S", 0.05)
    async with (
        running(tmp_path, Market, "raft", 1) as (node,),
        Client.open(tmp_path, sessions=0) as client,
        site_of(tmp_path, client) as site,
        site.stream("/events") as events,
        site.stream("/watch/balance?name=a") as answers,
    ):
        await take(events, 1), await take(answers, 1)
        monkeypatch.setattr(upstream, "RETRY_TIMEOUTS", 0.01)
        checks, check = [], client.newest_height
        monkeypatch.setattr(client, "newest_height", lambda timeout: checks.append(1) or check(timeout=timeout))
        await until(lambda: checks)  # earlier checks have the longer deadline
        await node.close()
        with anyio.fail_after(60):
            for messages in (events, answers):
                assert [each async for each in messages][-1]["code"] == "unavailable"


async def test_a_gateway_that_the_members_deny_their_blocks_says_so(site, directory):
    await site.deposit("denied")
    own = add_client(directory, "outsider").directory
    async with Client.open(own, sessions=0) as client, site_of(directory / "clients/outsider", client) as new:
        for path in ("/events", "/blocks", "/blocks/1", "/proofs/accounts/a"):
            assert code_of(await new.http.get(path)) == (403, "forbidden")


async def test_an_event_source_gets_a_temporary_problem_as_a_message_so_that_it_tries_again(directory, client):
    accept = {"Accept": "text/event-stream"}
    async with site_of(directory, client) as site:
        assert code_of(await site.http.get("/events?after=x", headers=accept)) == (400, "malformed")
        await site.gateway.close()
        assert code_of(await site.http.get("/events")) == (503, "unavailable")
        async with site.stream("/events", **accept) as messages:
            assert [(each["type"], each["status"]) async for each in messages] == [("problem", 503)]
    async with site_of(directory, client, rate=0.001) as site:
        await site.http.get("/nothing")
        async with site.stream("/events", **accept) as messages:
            assert [each["status"] async for each in messages] == [429]
