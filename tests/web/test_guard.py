"""Who is admitted, with which rights."""

import pytest
from starlette.requests import HTTPConnection

from bftkit import ConfigurationError
from bftkit.web import GatewaySettings, Right, Tokens, guard as checks
from bftkit.web.guard import Guard
from bftkit.web.problems import HttpProblem


def outcome(guard, peer="127.0.0.1", query="", **headers):
    pairs = [
        (name.replace("_", "-").encode(), text.encode())
        for name, text in ({"host": "localhost:80"} | headers).items()
        if text is not None
    ]
    scope = {"type": "http", "path": "/", "client": (peer, 1), "headers": pairs, "query_string": query.encode()}
    try:
        checks.check_head(scope)
        admission = guard.admit(HTTPConnection(scope))
    except HttpProblem as problem:
        return problem.code.status
    return sorted(admission.rights)


def guard_of(tokens=None, **settings):
    return Guard(tokens or Tokens(), GatewaySettings(**settings))


def test_only_this_machine_reads_without_a_token_and_never_writes():
    guard = guard_of(hosts=("shop.example",))
    assert outcome(guard) == outcome(guard, "::1", host="[::1]:80") == ["blocks", "events", "read"]
    assert outcome(guard, "10.0.0.1") == outcome(guard, host=None) == []
    assert outcome(guard, host="shop.example") == outcome(guard, x_forwarded_for="10.0.0.1") == []
    assert outcome(guard_of(require_token=True)) == []


def test_an_image_or_script_of_another_site_reads_nothing():
    guard = guard_of(origins=("https://shop.example",))
    assert outcome(guard, sec_fetch_site="cross-site") == outcome(guard, sec_fetch_site="same-site") == []
    assert outcome(guard, sec_fetch_site="same-origin") == outcome(guard, sec_fetch_site="none") == outcome(guard) != []
    assert outcome(guard, sec_fetch_site="cross-site", origin="https://shop.example") == outcome(guard)


def test_requests_without_any_right_take_no_place_of_a_token():
    tokens = Tokens()
    text, guard = tokens.add("eve", [Right.READ]), guard_of(tokens, calls=1)
    assert [outcome(guard, peer) for peer in "ab"] == [[], 429]
    assert outcome(guard, "d", authorization=f"Bearer {text}") == ["read"]


def test_a_head_that_is_expensive_to_decode_is_refused_before_it_is_decoded():
    guard, international = guard_of(), "à" * 100 + "@127.0.0.1"
    assert outcome(guard, query="%&" * 7_600) == outcome(guard, query="a" * 17_000) == 413
    assert outcome(guard, cookie="a" * 17_000) == outcome(guard, **{f"h{n}": "" for n in range(300)}) == 413
    assert outcome(guard, host=international) == outcome(guard, origin=f"http://{international}") == 400
    assert outcome(guard, host="a." * 200) == 400


def test_a_query_string_is_not_decoded_to_find_its_token():
    tokens = Tokens()
    query = f"a={'%' * 15_000}&access_token={tokens.add('eve')}".encode()
    headers = [(b"host", b"localhost"), (b"accept", b"text/event-stream")]
    undecodable = type("Request", (HTTPConnection,), {"query_params": None})
    request = undecodable({"type": "http", "headers": headers, "query_string": query})
    assert guard_of(tokens).admit(request).user.name == "eve"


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


def test_each_token_has_a_rate_and_guesses_use_up_none():
    tokens = Tokens()
    eve, bob = (f"Bearer {tokens.add(name, [Right.READ])}" for name in ("eve", "bob"))
    guard = guard_of(tokens, rate=0.001, require_token=True)
    assert [outcome(guard, authorization=f"Bearer guess{number}") for number in range(3)] == [401] * 3
    assert [outcome(guard, authorization=each) for each in (eve, eve, bob)] == [["read"], 429, ["read"]]
    assert [outcome(guard, peer) for peer in "ab"] == [[], 429]
    assert list(guard.users) == ["eve", "bob", "(anonymous)"]


def test_a_refusal_for_the_rate_says_when_to_come_back():
    guard = guard_of(rate=0.001)
    request = HTTPConnection({"type": "http", "client": ("::1", 1), "headers": [(b"host", b"localhost")]})
    guard.admit(request)
    with pytest.raises(HttpProblem) as refusal:
        guard.admit(request)
    assert 600 < int(refusal.value.response().headers["retry-after"]) <= 1_000


def test_one_token_gets_half_of_the_places_and_is_named_once_in_the_log(caplog):
    tokens = Tokens()
    texts = {name: f"Bearer {tokens.add(name, [])}" for name in "abc"}
    guard = guard_of(tokens, calls=4, require_token=True)
    assert [outcome(guard, authorization=texts[name]) for name in "aaaabbc"] == [[], [], 429, 429, [], [], 503]
    assert caplog.messages == ["the token a has reached its limit at the gateway: calls"]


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
