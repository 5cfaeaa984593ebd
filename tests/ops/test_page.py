"""The live page's server, with nodes that lie, hang and flood. tests/outside/test_live_page.py uses a browser."""

import json
import re
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from urllib.parse import urljoin, urlsplit

import msgspec
import pytest

from bftkit.cli.main import USAGE, run
from bftkit.ops.page import server
from bftkit.ops.page.observer import Observer
from bftkit.ops.page.overview import block_rate, overview
from bftkit.ops.page.timeline import Names
from tests.ops.networks import FACTORY, eventually, new_testnet
from tests.ops.pages import KEYS, NAMES, fake_node, overview_at, status_of

pytestmark = pytest.mark.network


class Watched:
    """Four fake nodes, which are asked only when the test says so."""

    def __init__(self, nodes):
        self.nodes = nodes
        self.observers = [Observer(f"n{index}", node.url, Names(NAMES)) for index, node in enumerate(nodes)]

    def overview(self, rounds=1):
        for observer in self.observers * rounds:
            observer.poll()
        return json.loads(msgspec.json.encode(overview([each.observation for each in self.observers], Names(NAMES))))

    def timeline(self, rounds=1):
        return sorted((each["title"], *each["witnesses"]) for each in self.overview(rounds)["timeline"])


@pytest.fixture
def watched():
    with ExitStack() as stack:
        yield Watched([stack.enter_context(fake_node(status_of(index))) for index in range(4)])


def get(url, path="/", method="GET", **headers):
    with closing(HTTPConnection(urlsplit(url).netloc, timeout=120)) as connection:
        connection.request(method, path, headers=headers)
        with connection.getresponse() as response:
            return response.status, response.headers, response.read().decode()


class TestTheOverview:
    def test_equal_reports_are_one_entry_with_all_witnesses(self, watched):
        for node in watched.nodes[:2]:
            for height in (5, 9):
                node.log("equivocation", f"{KEYS[3][:12]} signed two results at height {height}", KEYS[3])
            node.log("swap-request", peer=KEYS[1], engine="raft")
            node.log("epoch", engine="raft", previous_engine="pbft", is_swap=True, first_height=8)
        watched.nodes[2].log("invalid-message", "bad", KEYS[0])
        assert watched.timeline(rounds=2) == [
            ("Hot swap to raft", "n0", "n1"),
            ("n0 sent an invalid message", "n2"),
            ("n1 asks for raft", "n0", "n1"),
            ("n3 equivocated", "n0", "n1"),
        ]
        shown = watched.overview()
        assert [node["name"] for node in shown["nodes"] if node["is_accused"]] == ["n3"]
        assert "n3 signed two results at height 5" in str(shown["timeline"])

    def test_a_flood_hides_neither_another_kind_nor_another_node(self, watched):
        watched.nodes[0].log("equivocation", peer=KEYS[3], time_ms=0)
        watched.nodes[3].log("epoch", engine="raft", is_swap=True, time_ms=0)
        for number in range(300):
            watched.nodes[3].log("equivocation", peer=f"{number:064x}"[::-1])
            watched.nodes[3].log("noise", str(number))
        timeline = watched.timeline(rounds=3)
        assert {("n3 equivocated", "n0"), ("Hot swap to raft", "n3"), ("299", "n3")} <= set(timeline)
        assert len(timeline) < 60

    @pytest.mark.parametrize("sign", [1, -1])
    def test_one_node_changes_no_figure_of_the_chain_and_its_answers_are_cut(self, watched, sign):
        before, huge, long = watched.overview(), sign * 10**400, "x" * 100_000
        claims = dict.fromkeys(["height", "crash_margin", "voting_power", "power", "blocks_behind", "now_ms"], huge)
        claims |= {"engine": long, "chain_id": long, "leader": long, "troubles": [{"code": "clock", "text": long}] * 50}
        watched.nodes[0].status |= claims
        for kind in ("equivocation", "epoch", "swap-request", long):
            watched.nodes[0].log(kind, long, long, engine=[long], first_height=huge, is_swap=True, time_ms=-huge)
        after = watched.overview()
        assert len(after["timeline"]) == 4
        assert all(after[name] == before[name] for name in ("chain", "engine", "height", "health"))
        assert block_rate([each.observation for each in watched.observers]) == 0
        assert len(json.dumps(after)) < 8_000

    @pytest.mark.parametrize(
        ("margin", "words"), [(2, "survives 2"), (0, "No margin"), (-1, "Halted"), (None, "unknown")]
    )
    def test_the_headline_has_the_margin(self, watched, margin, words):
        for node in watched.nodes:
            node.status["crash_margin"] = margin
        assert words in watched.overview()["health"]["headline"]

    def test_a_crash_and_a_restart_are_noted_and_the_events_begin_again(self, watched):
        (node := watched.nodes[1]).log("note", "before", level="info")
        watched.overview()
        node.status = {}
        assert [each["state"] for each in watched.overview()["nodes"]] == ["ready", "down", "ready", "ready"]
        node.status, node.events = status_of(1, started_ms=2), []
        node.log("start")
        assert watched.timeline() == [("before", "n1"), ("n1 does not answer",), ("n1 started",)]

    def test_a_node_of_another_chain_is_marked(self, watched):
        watched.nodes[0].status["genesis_hash"] = "ff"
        assert "another genesis" in watched.overview()["nodes"][0]["problems"][0]

    def test_a_single_node_also_shows_the_other_validators(self, watched):
        peer = {"power": 1, "is_heard": False, "is_voting": False}
        peer |= dict.fromkeys(["height", "round_trip_ms", "clock_offset_ms"])
        watched.nodes[0].status["nodes"] = [peer | {"key": key} for key in KEYS[:2]]
        del watched.observers[1:]
        assert [(each["name"], each["state"]) for each in watched.overview()["nodes"]] == [
            ("n0", "ready"),
            ("n1", "not heard"),
        ]


class TestTheServer:
    @pytest.fixture
    def url(self):
        with server.serve_page({}, {}) as url:
            yield url

    def test_the_files_name_only_each_other_and_build_no_markup(self, url):
        wanted, served = {"/"}, set()
        while wanted:
            served.add(path := wanted.pop())
            code, headers, text = get(url, path)
            assert (code, "default-src 'none'" in headers["Content-Security-Policy"]) == (200, True)
            assert "unsafe" not in headers["Content-Security-Policy"]
            assert not re.search(r"innerHTML|outerHTML|insertAdjacentHTML|document\.write", text)
            links = re.findall(r'(?:src=|href=|^import .*from )"(.*?)"', text, re.MULTILINE)
            assert not [link for link in links if link.startswith("/") or ":" in link]
            wanted |= {urljoin(path, link) for link in links} - served
        unused = {path.name for path in server.STATIC.rglob("*.*")} - {path.rpartition("/")[2] for path in served}
        assert unused == {"index.html", "uplot-licence.txt"}

    def test_only_reading_by_an_address_is_allowed(self, url):
        for host in ("localhost:1", "[::1]:1", "192.0.2.1"):
            assert get(url, "/overview", Host=host)[0] == 200
        for host in ("evil.example", "localhost.evil.example", "127.0.0.1.evil.example:80", "", "["):
            assert get(url, "/overview", Host=host)[0] == 421
        assert [get(url, path)[0] for path in ("/../server.py", "/..%2Fserver.py")] == [404, 404]
        assert get(url, method="POST")[0] == 501

    def test_a_slow_client_is_disconnected(self, url, monkeypatch):
        monkeypatch.setattr(server, "CONNECTION_S", 0)
        with socket.create_connection(("127.0.0.1", urlsplit(url).port), timeout=120) as client:
            assert client.recv(1) == b""

    def test_a_node_that_hangs_delays_no_other(self, watched, monkeypatch):
        monkeypatch.setattr(server, "POLL_S", 0.05)
        watched.nodes[0].answers.clear()
        with server.serve_page({f"n{at}": node.url for at, node in enumerate(watched.nodes[:2])}, NAMES) as url:
            eventually(lambda: overview_at(url)["height"] == 7)
            watched.nodes[1].status["height"] = 8
            eventually(lambda: overview_at(url)["height"] == 8)
            assert overview_at(url)["nodes"][0]["state"] in ("unknown", "down")

    def test_a_port_in_use_is_a_usage_error(self, url, capsys):
        assert run(["web", "127.0.0.1:1", f"--listen={urlsplit(url).netloc}"]) == USAGE
        assert "cannot serve the page" in capsys.readouterr().err


@pytest.mark.processes
@pytest.mark.parametrize(("words", "state"), [(["web", "--listen=127.0.0.1:0"], "down"), (["up", "--web"], "ready")])
def test_the_commands_serve_the_page_until_a_signal(tmp_path, words, state):
    (home,) = new_testnet(tmp_path / "net", *FACTORY, validators=1)
    command = [sys.executable, "-m", "bftkit", *words, str(tmp_path / "net"), "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            url = json.loads(process.stdout.readline())["url"]
            eventually(lambda: [(each["name"], each["state"]) for each in overview_at(url)["nodes"]] == [("n0", state)])
        finally:
            process.send_signal(signal.SIGTERM)
    assert (process.returncode, home.is_running()) == (0, False)
