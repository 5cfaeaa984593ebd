"""Who is admitted, with which rights."""

import anyio
import pytest
from starlette.requests import HTTPConnection

from bftkit import ConfigurationError
from bftkit.web import GatewaySettings, Right, Tokens
from bftkit.web.guard import RATES_KEPT, Admission, AnonymousTurns, ConcurrencyLimit, Guard
from bftkit.web.problems import HttpProblem


def outcome(guard, peer="127.0.0.1", query="", **headers):
    pairs = [
        (name.replace("_", "-").encode(), text.encode()) for name, text in ({"host": "localhost:80"} | headers).items()
    ]
    try:
        admission = guard.admit(
            HTTPConnection({"type": "http", "client": (peer, 1), "headers": pairs, "query_string": query.encode()})
        )
    except HttpProblem as problem:
        return problem.code.status
    return sorted(admission.rights)


def guard_of(tokens=None, **settings):
    return Guard(tokens or Tokens(), GatewaySettings(**settings))


def test_only_this_machine_reads_without_a_token_and_never_writes():
    guard = guard_of(hosts=("shop.example",))
    assert outcome(guard) == outcome(guard, "::1", host="[::1]:80") == ["blocks", "events", "read"]
    assert outcome(guard, "10.0.0.1") == []
    assert outcome(guard, host="shop.example") == outcome(guard, x_forwarded_for="10.0.0.1") == []
    assert outcome(guard_of(require_token=True)) == []


def test_an_image_or_script_of_another_site_reads_nothing():
    guard = guard_of(origins=("https://shop.example",))
    assert outcome(guard, sec_fetch_site="cross-site") == outcome(guard, sec_fetch_site="same-site") == []
    assert outcome(guard, sec_fetch_site="same-origin") == outcome(guard, sec_fetch_site="none") == outcome(guard) != []
    assert outcome(guard, sec_fetch_site="cross-site", origin="https://shop.example") == outcome(guard)


def test_requests_without_any_right_take_no_place_of_a_token():
    tokens = Tokens()
    text, guard = tokens.add("eve", [Right.READ]), guard_of(tokens, calls=2)
    assert [outcome(guard, peer) for peer in "abc"] == [[], [], 503]
    assert outcome(guard, "d", authorization=f"Bearer {text}") == ["read"]


def test_an_ipv6_network_counts_as_one_address():
    guard = guard_of(calls=2)
    assert [outcome(guard, peer) for peer in ("2001:db8::1", "2001:db8::2", "2001:db8:0:1::1")] == [[], 429, []]


@pytest.mark.anyio
async def test_a_flood_without_a_token_waits_behind_other_users():
    turns, tokens, served, done = AnonymousTurns(2, 600), Tokens(), [], anyio.Event()
    token = tokens.find(tokens.add("eve", [Right.RELAY]))

    async def request(user: str) -> None:
        async with turns.turn(Admission(user, token if user == "T" else None, frozenset(), ConcurrencyLimit(2, ""))):
            served.append(user)
            await done.wait()

    async with anyio.create_task_group() as tasks:
        for user in "aaabbcT":
            tasks.start_soon(request, user)
            await anyio.wait_all_tasks_blocked()
        assert served == list("abT")
        turns._timeout_s = 0
        with pytest.raises(HttpProblem, match="without a token"):
            await request("d")
        done.set()
    assert (len(served), turns._turns._by_user) == (7, {})


def test_another_name_is_refused():
    for host in ("evil.example", "localhost.evil.example:80", "", "[::1"):
        assert outcome(guard_of(), host=host) == 421


def test_another_site_is_refused():
    guard = guard_of(origins=("https://shop.example",))
    assert [outcome(guard, origin=each) for each in ("null", "http://localhost:81", "http://shop.example")] == [403] * 3
    assert (
        outcome(guard, origin="http://localhost:80") == outcome(guard, origin="https://shop.example") == outcome(guard)
    )


def test_a_token_has_its_rights_and_stands_in_the_url_of_streams_only():
    tokens = Tokens()
    text, guard = tokens.add("eve", [Right.WRITE]), guard_of(tokens, require_token=True)
    assert outcome(guard, authorization=f"bearer {text}") == ["write"]
    assert outcome(guard, authorization=f"Bearer {text}x") == outcome(guard, authorization=f"Basic {text}") == 401
    assert outcome(guard, query=f"access_token={text}") == []
    assert outcome(guard, query=f"access_token={text}", accept="text/event-stream") == ["write"]


@pytest.mark.full
def test_the_rate_counts_for_each_address_with_guesses_of_tokens_and_in_bounded_memory():
    guard = guard_of(rate=0.001, calls=10**6)
    assert [outcome(guard, authorization="Bearer guess") for _ in range(2)] == [401, 429]
    for number in range(RATES_KEPT + 1):
        assert outcome(guard, f"peer {number}") == []
    assert len(guard._paid_until) == RATES_KEPT


def test_a_refusal_for_the_rate_says_when_to_come_back():
    guard = guard_of(rate=0.001)
    request = HTTPConnection({"type": "http", "client": ("::1", 1), "headers": [(b"host", b"localhost")]})
    guard.admit(request)
    with pytest.raises(HttpProblem) as refusal:
        guard.admit(request)
    assert 600 < int(refusal.value.response().headers["retry-after"]) <= 1_000


def test_one_user_gets_half_of_the_places():
    guard = guard_of(calls=4)
    assert [outcome(guard, peer) for peer in "aaabbc"] == [[], [], 429, [], [], 503]


def test_a_running_gateway_follows_its_file(tmp_path):
    file = tmp_path / "tokens.json"
    running, text = Tokens(file), Tokens(file).add("eve")
    assert running.find(text).name == "eve"
    assert text not in file.read_text()
    stale = Tokens(file)
    Tokens(file).withdraw("eve")
    stale.add("bob")
    assert running.find(text) is None


def test_a_file_that_is_open_or_damaged_admits_no_token(tmp_path, caplog):
    file = tmp_path / "tokens.json"
    tokens = Tokens(file)
    text = tokens.add("eve")
    file.chmod(0o644)
    assert [tokens.find(text), tokens.find(text), len(caplog.records)] == [None, None, 1]
    with pytest.raises(ConfigurationError, match="chmod 600"):
        Tokens(file)
    file.chmod(0o600)
    assert tokens.find(text) is not None
    file.write_text("{")
    assert tokens.find(text) is None


def test_bad_names_and_settings_are_refused():
    tokens = Tokens()
    tokens.add("eve")
    for bad in (
        lambda: tokens.add("eve"),
        lambda: tokens.add("two words"),
        lambda: tokens.withdraw("bob"),
        lambda: GatewaySettings(rate=0),
        lambda: GatewaySettings(origins=("*",)),
    ):
        with pytest.raises(ConfigurationError):
            bad()


def test_hosts_and_origins_are_compared_as_dns_does():
    guard = guard_of(hosts=("Shop.Example.",), origins=("https://Shop.Example.",))
    assert outcome(guard, host="LocalHost.:80") == outcome(guard, origin="https://shop.example") == outcome(guard)
    assert outcome(guard, host="shop.example") == outcome(guard, host="SHOP.example.") == []


@pytest.mark.parametrize("step", ["stat", "read_bytes"])
def test_tokens_return_after_a_transient_read_error(tmp_path, monkeypatch, caplog, step):
    def fail(*_, **__):
        raise OSError("too many open files")

    tokens = Tokens(file := tmp_path / "tokens.json")
    text = (tokens if step == "stat" else Tokens(file)).add("eve")
    with monkeypatch.context() as patch:
        patch.setattr(type(file), step, fail)
        found = [tokens.find(text), tokens.find(text)]
    assert (found, len(caplog.records)) == ([None, None], 1)
    assert tokens.find(text) is not None


def test_a_token_in_unparsed_input_counts_only_within_its_rate():
    tokens = Tokens()
    text, guard = tokens.add("eve", [Right.READ]), guard_of(tokens, rate=0.001)
    assert [guard.user_in(f"GET /?access_token={text} ".encode()) for _ in range(2)] == ["the token eve", None]
    assert outcome(guard, "proxy", authorization=f"Bearer {text}") == ["read"]
