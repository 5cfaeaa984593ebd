"""`bftkit call`, `watch` and `token` against a real node."""

import json
import re
import socket
import ssl
import stat
from concurrent.futures import ThreadPoolExecutor
from itertools import product

import pytest

from bftkit import ConfigurationError, OutcomeUnknown
from bftkit.apps.replicated import Client, encode_call
from bftkit.apps.replicated.client import described
from bftkit.apps.replicated.client.described import DescribedClient, Method
from bftkit.apps.replicated.execution.lanes import PERIOD_MS
from bftkit.apps.replicated.model.procedures import procedure_of
from bftkit.cli.applications import kind_of
from bftkit.cli.applications.clients import client_of, operator_token, pinned_tls
from tests.apps.replicated.http.parts import Market, Offer
from tests.apps.replicated.http.test_server import write_certificate
from tests.cli.replicated.parts import in_thread
from tests.ops.networks import new_testnet

pytestmark = pytest.mark.network
MARKET = "--class", "tests.apps.replicated.http.parts:Market"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with in_thread(homes := new_testnet(tmp_path_factory.mktemp("net"), *MARKET, validators=1)):
        yield homes[0]


@pytest.fixture
def home(node, monkeypatch):
    monkeypatch.chdir(node.path)
    return node


def test_an_operator_in_a_home_needs_no_option(cli, home):
    assert cli("call", "deposit", "ann", 5) == (0, "5\n", "")
    assert cli("call", "balance", "ann", "--json", "--home", home.path.parent).json == {"result": 5}
    assert cli("call", "offer", "ann", 1, '{"price": 3}', "--arg", "picture=00ff").out == "ok\n"
    assert json.loads(cli("call", "stalls", "--stale").out) == {
        '["north", 1]': [{"name": "a", "rent": 5}, {"name": "b", "rent": 7}]
    }
    assert json.loads(cli("call", "bftkit.status").out)["threshold"] == 1
    listed = cli("call").out
    assert "command  deposit NAME AMOUNT [TIMES]" in listed
    assert "close" not in listed


@pytest.mark.parametrize(
    ("words", "named", "call"),
    [
        (["5", "7"], {}, encode_call(Market.deposit, "5", 7)),
        (["a"], {"times": "3", "amount": "1"}, encode_call(Market.deposit, "a", 1, 3)),
        (["a", "1", '{"tags": [], "price": 2}'], {}, encode_call(Market.offer, "a", 1, Offer(2))),
        ([], {"only": '["a"]'}, encode_call(Market.page, only=["a"])),
    ],
)
def test_words_are_encoded_like_a_call_from_python(words, named, call):
    procedure = next(
        each for each in map(procedure_of, (Market.deposit, Market.offer, Market.page)) if each.name.encode() in call
    )
    assert Method(procedure.name, procedure.schema).encode(words, named) == call


@pytest.mark.parametrize(
    ("line", "code", "words"),
    [
        ("call depost a 1", 2, "did you mean deposit"),
        ("call deposit a", 2, "AMOUNT is missing; usage: deposit NAME AMOUNT"),
        ("call deposit a 1 1 1", 2, "too many"),
        ("call deposit a x", 2, "invalid AMOUNT"),
        ("call deposit a 1.5", 2, "invalid AMOUNT"),
        ("call deposit a 1 4", 2, "invalid TIMES"),
        ("call deposit a 1 --arg name=b", 2, "given twice"),
        ('call offer a 1 {"price":1,"colour":2}', 2, "unknown field"),
        ("call deposit a 1 --stale", 2, "does not apply"),
        ("call balance a --id x", 2, "does not apply"),
        ("call deposit a 1 --id é", 2, "visible ASCII"),
        ("call deposit a 0", 1, "must be positive"),
        ("call divide 0", 1, "ZeroDivisionError"),
        ("watch deposit a 1", 2, "it is a command"),
        ("watch --event Payd", 2, "no event"),
        ("call --url http://127.0.0.1:1 --timeout 0.05", 3, "no node has answered"),
    ],
)
def test_mistakes_and_refusals(cli, home, line, code, words):
    found = cli(*line.split(), "--json")
    assert found.code == code
    assert words in found.json["error"]


def test_control_characters_of_other_callers_do_not_reach_the_terminal(cli, home):
    cli("call", "deposit", "\x9b2J", 1)
    assert cli("call", "page", "\x9b").out == '{"\\u009b2J": 1}\n'
    assert "\x9b" not in cli("call", "deposit", "a", 1, "--arg", "\x9b=1").err


@pytest.mark.parametrize("error", [OutcomeUnknown("the response was lost"), KeyboardInterrupt()])
def test_a_command_with_an_unknown_outcome_is_repeated_safely(cli, home, monkeypatch, error):
    async def lose_the_result(*arguments, **options):
        await order(*arguments, **options)
        raise error

    order, name = Client._order, type(error).__name__
    with monkeypatch.context() as patch:
        patch.setattr(Client, "_order", lose_the_result)
        first = cli("call", "deposit", name, 5)
    assert first.code in (3, 130)
    (key,) = re.findall(r"--id (\S+)", first.err)
    assert [cli("call", "deposit", name, 5, "--id", key).out for _ in range(2)] == ["5\n"] * 2
    assert cli("call", "deposit", name, 6, "--id", key).code == 1
    assert cli("call", "balance", name).out == "5\n"


def test_no_repeat_of_a_generated_key_outlives_the_first_result():
    for now_ms, timeout_s in product((1_000, PERIOD_MS // 2, PERIOD_MS, 9 * PERIOD_MS), (1, 1e9)):
        assert 1_000 < described.expiry_of(f"{'a' * 24}@1000", now_ms, timeout_s) < PERIOD_MS


def test_a_repeat_does_not_run_once_the_first_result_may_be_gone(cli, home):
    with client_of(home) as client:
        lane, _, now_ms = client.new_key().partition("@")
    late = cli("call", "deposit", "late", 5, "--id", f"{lane}@{int(now_ms) - PERIOD_MS}")
    assert late.code == 3
    assert "check with a query" in late.err
    assert cli("call", "balance", "late").out == "0\n"


def test_watch_follows_a_query_and_events(cli, home, monkeypatch):
    def deposit_after_each(self, *arguments, **options):
        for answer in answers(self, *arguments, **options):
            yield from (answer, answer)
            self.call(Market.deposit, "bob", 2)

    answers = DescribedClient.answers
    monkeypatch.setattr(DescribedClient, "answers", deposit_after_each)
    with client_of(home) as client:
        client.call(Market.balance, "")
        height = client.status()["height"]
        client.call(Market.shout, 1)
    assert cli("watch", "balance", "bob", "--count", 3).out == "0\n2\n4\n"
    assert cli("watch", "--after", height, "--count", 1).out.endswith(' bytes "00"\n')
    event = cli("watch", "--after", height, "--event", "Paid", "--count", 1, "--json").json
    assert event["data"] == {"name": "bob", "amount": 2, "note": "none"}


def test_a_token_has_its_rights_until_it_is_revoked(cli, home, tmp_path, monkeypatch):
    url, file = kind_of(home).addresses(home)["http"], tmp_path / "reader"
    token = cli("token", "new", "eve").out.strip()
    assert cli("token", "new", "reader", "--right", "read", "--output", file).code == 0
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert [cli("token", "new", *words).code for words in (["eve"], ["other", "--output", file])] == [2, 2]
    assert [each["name"] for each in cli("token", "list", "--json").json["tokens"]][-2:] == ["eve", "reader"]
    assert token not in cli("token", "list").out + cli("token", "revoke", token).err
    assert cli("call", "who", "--url", url).code == 2  # the home's token never goes to a URL
    assert "right write" in cli("call", "who", "--url", url, "--token-file", file).err
    monkeypatch.setenv("BFTKIT_TOKEN", token)
    assert cli("call", "who", "--url", url).out == cli("call", "who").out == '["n0", "eve"]\n'
    assert cli("token", "revoke", "eve").code == 0
    assert "revoked" in cli("call", "who").err


def test_the_operators_token_is_created_once_and_replaced_after_its_revocation(cli, home):
    (file := home.path / "tokens.secret").unlink()
    with ThreadPoolExecutor(4) as threads:
        (token,) = set(threads.map(operator_token, [home] * 4))
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    cli("token", "revoke", "operator@n0")
    assert cli("call", "who").out == '["n0", "operator@n0"]\n'
    assert operator_token(home) != token


def test_an_operator_trusts_only_the_nodes_own_certificate(cli, tmp_path):
    (home,) = new_testnet(tmp_path / "net", *MARKET, validators=1)
    home.edit(application=(table := home.application()) | {"http": table["http"] | {"tls_certificate": "tls.pem"}})
    own = write_certificate(home.path / "tls.pem", "192.0.2.1")
    (home.path / "other.pem").write_text(write_certificate(home.path / "other.pem") + own)
    with in_thread([home]):
        assert cli("call", "balance", "a", "--home", home.path).out == "0\n"
        assert cli("watch", "balance", "a", "--home", home.path, "--count", 1).out == "0\n"
        port = int(kind_of(home).addresses(home)["http"].rpartition(":")[2])
        with socket.create_connection(("127.0.0.1", port)) as raw, pytest.raises(ssl.SSLCertVerificationError):
            pinned_tls(home.path / "other.pem").wrap_socket(raw)
    with pytest.raises(ConfigurationError, match="no valid certificate"):
        pinned_tls(home.config_file)
