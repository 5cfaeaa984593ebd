"""The gateway behind real nginx with the shipped configuration, and behind HAProxy's health checks.

Each test sends from its own loopback addresses, because nginx keeps its limits by address.
"""

import http.client
import json
import os
import re
import signal
import socket
import ssl
import subprocess
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from importlib.resources import files
from itertools import count
from types import SimpleNamespace

import psutil
import pytest
import trustme
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect
from websockets.typing import Origin

from benchmarks.gateway import ROOT, processes, processor_s
from bftkit.host.platform import raise_open_file_limit
from bftkit.web.problems import ProblemCode
from tests.outside.test_gateway import program

pytestmark = [pytest.mark.processes, pytest.mark.network]

NAME = "shop.example"
QUERY = "/api/v1/queries/balance?name=nobody"
_addresses = (f"127.0.1.{number}" for number in count(1))


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as free:
        return free.getsockname()[1]


def eventually(condition):
    deadline = time.monotonic() + 60
    while not (found := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return found


def accepts(address):
    with socket.socket() as peer:
        return peer.connect_ex(address) == 0


@contextmanager
def started(*command):
    with subprocess.Popen(command) as process:
        try:
            yield process
        finally:
            process.terminate()


class Proxy:
    def __init__(self, running, port, tls, process):
        self.running, self.port, self.tls, self.process = running, port, tls, process
        self.bearer = {"Authorization": f"Bearer {running.tokens[0]}"}

    def tcp(self, source):
        return socket.create_connection(("127.0.0.1", self.port), 60, (source, 0))

    def socket(self, source=None):
        return self.tls.wrap_socket(self.tcp(source or next(_addresses)), server_hostname=NAME)

    def http(self, source=None):
        connection = http.client.HTTPConnection(NAME, self.port)
        connection.sock = self.socket(source)
        return closing(connection)

    def status(self, path, headers=None, body=None, source=None):
        with self.http(source) as connection:
            return exchange(connection, path, headers, body)[0]

    def deposit(self, name):
        with self.http() as connection:
            headers = self.bearer | {"Content-Type": "application/json"}
            return exchange(connection, "/api/v1/commands/deposit", headers, json.dumps({"name": name, "amount": 1}))

    def websocket(self, path):
        url = f"wss://{NAME}:{self.port}/api/v1{path}&access_token={self.running.tokens[0]}"
        return connect(url, sock=self.tcp(next(_addresses)), ssl=self.tls, origin=Origin(f"https://{NAME}:{self.port}"))


def exchange(connection, path, headers=None, body=None):
    connection.request("GET" if body is None else "POST", path, body, headers or {})
    response = connection.getresponse()
    return response.status, response.read()


def raw_status(peer, request):
    peer.sendall(request)
    with closing(http.client.HTTPResponse(peer)) as response:
        response.begin()
        response.read()
        return response.status


@contextmanager
def nginx(running, directory, **changes):
    """Run the shipped configuration with other ports and paths, and with the given values for some directives."""
    authority, tls, port = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), free_port()
    authority.configure_trust(tls)
    issued = authority.issue_cert(NAME)
    issued.cert_chain_pems[0].write_to_path(directory / "tls.crt")
    issued.private_key_pem.write_to_path(directory / "tls.key")
    text = files("bftkit.admin.deploy").joinpath("helm/bftkit/nginx.conf").read_text()
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    own = {
        "listen 8443": f"listen 127.0.0.1:{port}",
        "8444": free_port(),
        "8080": running.port,
        "/etc/nginx/tls": directory,
    }
    own["\nhttp {"] = "\nhttp {" + "".join(f"{kind}_temp_path {directory / kind};" for kind in kinds)
    text = re.sub("|".join(map(re.escape, own)), lambda found: str(own[found[0]]), text)
    for directive, value in changes.items():
        text, replaced = re.subn(rf"(?m)^( *{directive}) .*;", rf"\1 {value};", text)
        assert replaced == 1
    (directory / "nginx.conf").write_text(text)
    with started(
        program("nginx"), "-c", directory / "nginx.conf", "-g", f"daemon off; pid {directory}/pid;"
    ) as process:
        eventually(lambda: accepts(("127.0.0.1", port)) or process.poll() is not None)
        yield Proxy(running, port, tls, process)


def market():
    """The gateway lacks `--require-token`, as if its operator had forgotten the option."""
    return processes("raft", 1, "tests.web.market:Market", ROOT, "--host", NAME, "--origin", "https://friend.example")


@pytest.fixture(scope="module")
def running():
    with market() as started_processes:
        yield started_processes


@pytest.fixture(scope="module")
def proxy(running, tmp_path_factory):
    with nginx(running, tmp_path_factory.mktemp("nginx")) as opened:
        yield opened


def test_calls_and_both_kinds_of_stream_pass_through_tls_at_once(proxy):
    with proxy.websocket("/events?kind=Paid") as reader, proxy.http() as connection:
        connection.request("GET", "/api/v1/watch/balance?name=ann", headers=proxy.bearer)
        lines = connection.getresponse()
        answers = (json.loads(line[6:])["result"] for line in lines if line.startswith(b'data: {"type":"answer"'))
        assert (next(answers), json.loads(reader.recv(60))["type"]) == (0, "position")
        status, body = proxy.deposit("ann")
        assert (status, json.loads(body)["result"], next(answers)) == (200, 1, 1)
        assert json.loads(reader.recv(60))["data"]["name"] == "ann"
        assert reader.ping().wait(60)


def test_hosts_and_origins_are_checked_and_no_request_passes_for_a_local_one(proxy):
    assert proxy.status(QUERY, proxy.bearer | {"Host": "evil.example"}) == 421
    assert proxy.status(QUERY, proxy.bearer | {"Origin": "https://evil.example"}) == 403
    assert proxy.status(QUERY, proxy.bearer | {"Origin": "https://friend.example"}) == 200
    for more in ({}, {"X-Forwarded-For": ""}, {"X-Forwarded-For": "::1"}, {"Connection": "X-Forwarded-For"}):
        assert proxy.status(QUERY, {"Host": "localhost"} | more, source="127.0.0.1") == 401
    for line, status in [(f"GET {QUERY}", 401), ("GET /readyz", 200)]:
        with proxy.socket("127.0.0.1") as peer:
            assert raw_status(peer, f"{line} HTTP/1.0\r\n\r\n".encode()) == status


def test_what_is_too_large_or_slow_to_parse_does_not_reach_the_gateway(proxy):
    blank = b"\t" * 8_000 + b"\x0c"  # h11 needs quadratic time to reject this value
    assert proxy.status(QUERY + "x" * 17_000, proxy.bearer) == 413
    assert proxy.status(QUERY, proxy.bearer | {"Cookie": "x" * 17_000}) == 413
    with proxy.socket() as peer:
        assert raw_status(peer, b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 131073\r\n\r\n") == 413
    with proxy.http() as connection:
        assert exchange(connection, QUERY, proxy.bearer | {"Other": blank})[0] == 200
        assert b"printable ASCII" in exchange(connection, QUERY, proxy.bearer | {"Accept": blank})[1]
        assert b"the path is too long" in exchange(connection, "/" + "%41" * 2_000)[1]


def send(peer, line, *headers):
    peer.sendall("\r\n".join([f"{line} HTTP/1.1", f"Host: {NAME}", *headers, "", ""]).encode())


def problem_from(peer):
    """Check that a response is a problem that a page of another origin can read, and return its status and code."""
    with closing(http.client.HTTPResponse(peer)) as response:
        response.begin()
        headers, body = response.headers, response.read().decode()
    assert headers.get_all("Access-Control-Allow-Origin") == ["*"]
    if response.status == 200:
        assert headers.get_all("Content-Type") == ["text/event-stream"]
        (data,) = re.findall(r"\Aretry: 1000\nevent: problem\ndata: (.*)\n\n\Z", body)
        problem = json.loads(data)
        assert (problem["type"], headers["Cache-Control"]) == ("problem", "no-store")
    else:
        assert headers.get_all("Content-Type") == ["application/problem+json"]
        problem = json.loads(body)
        assert problem["status"] == response.status
    assert problem["status"] == ProblemCode[problem["code"].upper()].status
    assert {"title", "detail"} <= problem.keys()
    if problem["status"] in (429, 503):
        assert (headers["Retry-After"], problem["retry_after"]) == ("1", 1)
        assert headers["Access-Control-Expose-Headers"] == "Retry-After"
    return response.status, problem["code"]


def problem_for(proxy, *request, source=None):
    with proxy.socket(source) as peer:
        send(peer, *request)
        return problem_from(peer)


EVENT_SOURCE = "Accept: text/event-stream"


def test_invalid_requests_get_problem_documents(proxy):
    for request in [
        ("GET /?" + "x" * 17_000,),
        ("GET /" + "x" * 5_000 + ".html",),
        ("GET /", "Cookie: " + "x" * 17_000),
        ("POST /api/v1/transactions", "Content-Length: 131073"),
    ]:
        assert problem_for(proxy, *request) == (413, "too_large")
    for request in [("GET /%",), ("TRACE /",), ("POST /", "Transfer-Encoding: gzip"), ("GET /", "Accept: a\tb")]:
        assert problem_for(proxy, *request) == (400, "malformed")
    with proxy.tcp(next(_addresses)) as without_tls:
        send(without_tls, "GET /")
        assert problem_from(without_tls) == (400, "malformed")


def test_only_the_gateway_decides_which_origins_read_its_responses(proxy):
    for origin, allowed in [("https://evil.example", None), ("https://friend.example", ["https://friend.example"])]:
        with proxy.http() as connection:
            connection.request("GET", QUERY, headers=proxy.bearer | {"Origin": origin})
            assert connection.getresponse().headers.get_all("Access-Control-Allow-Origin") == allowed


def test_without_a_gateway_readers_are_told_to_retry(tmp_path):
    with nginx(SimpleNamespace(port=free_port(), tokens=[""]), tmp_path) as proxy:
        assert problem_for(proxy, "GET /api/v1/events", EVENT_SOURCE) == (200, "unavailable")
        for line in (f"GET {QUERY}", "POST /api/v1/queries/balance", "GET /readyz", "GET /index.html"):
            assert problem_for(proxy, line) == (503, "unavailable")


@pytest.mark.parametrize("has_crashed", [True, False])
def test_a_command_that_the_gateway_has_not_answered_has_an_unknown_outcome(tmp_path, has_crashed):
    with (
        socket.create_server(("127.0.0.1", 0)) as gateway,
        nginx(
            SimpleNamespace(port=gateway.getsockname()[1], tokens=[""]), tmp_path, proxy_read_timeout="300ms"
        ) as proxy,
    ):
        gateway.settimeout(60)
        for request in [
            ("POST /api/v1/commands/deposit", EVENT_SOURCE),
            ("POST /api/v1/commands/deposit?/api/v1/queries/",),
            ("POST /api/v1/transactions",),
        ]:
            with proxy.socket() as peer:
                send(peer, *request)
                with gateway.accept()[0] as upstream:
                    assert upstream.recv(4_096).startswith(b"POST ")
                    if has_crashed:
                        upstream.close()
                    assert problem_from(peer) == (504, "outcome_unknown")


def test_an_event_source_beyond_the_limit_of_its_address_is_told_to_retry(tmp_path):
    with (
        socket.create_server(("127.0.0.1", 0)) as gateway,
        nginx(SimpleNamespace(port=gateway.getsockname()[1], tokens=[""]), tmp_path) as proxy,
        ExitStack() as stack,
    ):
        gateway.settimeout(60)
        for _ in range(32):
            send(stack.enter_context(proxy.socket("127.0.0.2")), "GET /api/v1/events", EVENT_SOURCE)
            stack.enter_context(gateway.accept()[0])
        assert problem_for(proxy, "GET /api/v1/events", EVENT_SOURCE, source="127.0.0.2") == (200, "too_many")
        assert problem_for(proxy, "POST /api/v1/transactions", EVENT_SOURCE, source="127.0.0.2") == (429, "too_many")


def is_closed(peer):
    try:
        return not peer.recv(1)
    except (BlockingIOError, ssl.SSLWantReadError):
        return False
    except OSError:
        return True


def test_slow_senders_and_readers_are_cut_off(running, tmp_path):
    timeouts = {"client_header_timeout": "2s", "client_body_timeout": "2s", "send_timeout": "2s", "proxy_timeout": "3s"}
    with nginx(running, tmp_path, **timeouts) as proxy, ExitStack() as stack:
        silent, head, body = map(stack.enter_context, (proxy.tcp("127.0.0.2"), proxy.socket(), proxy.socket()))
        head.sendall(b"GET /")
        body.sendall(b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n{")
        for peer in (silent, head, body):
            peer.setblocking(False)

        def trickle():
            with suppress(OSError):
                head.send(b"a")
            return all(map(is_closed, (silent, head, body)))

        eventually(trickle)
        # These responses are far more than all buffers hold.
        reader = stack.enter_context(proxy.socket())
        reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
        request = (
            f"GET /page/vendor/uplot.js HTTP/1.1\r\nHost: {NAME}\r\nAuthorization: Bearer {running.tokens[1]}\r\n\r\n"
        )
        reader.sendall(request.encode() * 200)
        assert reader.recv(12) == b"HTTP/1.1 200"
        workers, address = psutil.Process(proxy.process.pid).children(), reader.getsockname()
        eventually(lambda: all(each.raddr != address for worker in workers for each in worker.net_connections()))


def test_unfinished_handshakes_from_one_address_leave_connections_for_others(running, tmp_path):
    """There are more of them than nginx has connections."""
    raise_open_file_limit(8_192)
    small = {
        "worker_processes": 1,
        "worker_connections": 4_096,
        "client_header_timeout": "600s",
        "proxy_timeout": "600s",
    }
    with nginx(running, tmp_path, **small) as proxy, ExitStack() as stack:
        flood = [stack.enter_context(proxy.tcp("127.0.0.2")) for _ in range(4_500)]
        for peer in flood:
            with suppress(OSError):
                peer.send(b"\x16\x03\x01\x3f\x00")
            peer.setblocking(False)
        eventually(lambda: sum(not is_closed(peer) for peer in flood) == 1_024)
        assert proxy.status(QUERY, proxy.bearer) == 200


HOSTILE_HOST = (bytes(range(0xE0, 0xF7)) + b"\xbc\xbd\xbe" * 80)[:240] + b"@127.0.0.1"
FLOODS = {
    "international names": (b"/livez?" + b"%&" * 7_600, HOSTILE_HOST, b"", {400}),
    "parameters": (b"/livez?" + b"%&" * 7_600, b"localhost", b"", {200, 413}),  # 200 is a stream with `too_many`
    "escapes": (b"/api/v1/events?" + b"%" * 15_000, b"localhost", b"", {200, 401}),
    "false tokens": (b"/?" + b"%" * 15_000, b"localhost", b"Authorization: Bearer guess\r\n", {401}),
}


@pytest.mark.parametrize("name", FLOODS)
def test_a_flood_costs_the_gateway_little_and_other_users_nothing(proxy, name):
    """The measure is the gateway's CPU time, because latencies depend on the machine's other work."""
    target, host, more, expected = FLOODS[name]
    request = b"GET %s HTTP/1.1\r\nHost: %s\r\nOrigin: http://%s\r\n%s" % (target, host, host, more)
    source, gateway = next(_addresses), [proxy.running.gateway]

    def flood(_):
        with proxy.socket(source) as peer:
            return Counter(raw_status(peer, request + b"Accept: text/event-stream\r\n\r\n") for _ in range(50))

    def ask(_):
        with proxy.http(source) as connection:
            return Counter(exchange(connection, QUERY, proxy.bearer)[0] for _ in range(100))

    before_s = processor_s(gateway)
    assert ask(0) == {200: 100}
    query_s = (processor_s(gateway) - before_s) / 100
    with ThreadPoolExecutor(9) as threads:
        asked, floods = threads.submit(ask, 0), threads.map(flood, range(8))
        assert proxy.status("/") == 200  # a stranger at another address
        assert (asked.result(), sum(floods, Counter()).keys() <= expected) == ({200: 100}, True)
    assert (processor_s(gateway) - before_s - 200 * query_s) / 400 < 3 * query_s


def test_strangers_are_limited_by_address_but_tokens_are_not_counted_with_them(proxy):
    source = next(_addresses)
    with proxy.http(source) as connection:
        statuses = (exchange(connection, "/livez?access_token=only-streams-have-one") for _ in range(900))
        assert json.loads(next(body for status, body in statuses if status == 429))["code"] == "too_many"
        assert {exchange(connection, QUERY, proxy.bearer)[0] for _ in range(20)} == {200}
    assert proxy.status("/livez") == 200


def test_an_invalid_token_does_not_lift_the_limit_on_costly_requests(tmp_path):
    """No gateway runs, so a request that passes nginx gets 503. The limit hardly refills, so the counts are exact."""
    slow = {r"limit_req_zone \$costly": "zone=costly_requests:16m rate=1r/m"}
    with nginx(SimpleNamespace(port=free_port(), tokens=[""]), tmp_path, **slow) as proxy:
        forwarded = re.findall(r"proxy_set_header (\S+) \$http_", (tmp_path / "nginx.conf").read_text())
        token, long = {"Authorization": "Bearer guess"}, "a" * 1_024
        with proxy.http() as connection:

            def status(target, headers, method="GET"):
                connection.request(method, target, headers=token | headers)
                with connection.getresponse() as response:
                    response.read()
                    return response.status

            assert Counter(status(f"/{long}", {}) for _ in range(510)) == {503: 501, 429: 9}
            assert status("/", {"Upgrade": "WebSocket"}) == 429
            assert status("/" + "%61" * 400, {}) == 429
            assert status("/", {}, method=long.upper()) == 429
            for name in ("Host", "Authorization", *forwarded):
                assert (name, status("/", {name: long})) == (name, 429)
            assert status(f"/{long[:400]}", {"Accept": "?" * 200, "tracestate": long[:500]}) == 429
            assert status(f"{QUERY}{long}", {"Cookie": long, "tracestate": long[:512]}) == 503
        assert proxy.status(f"/{long}", token) == 503  # another address


def test_a_request_is_either_a_stranger_or_reaches_the_gateway_with_authorization(tmp_path):
    """The gateway never serves a request with that header as anonymous."""
    websocket, stream = "Upgrade: websocket", "GET /api/v1/events"
    with (
        socket.create_server(("127.0.0.1", 0)) as gateway,
        nginx(SimpleNamespace(port=gateway.getsockname()[1], tokens=[""]), tmp_path) as proxy,
        ExitStack() as stack,
    ):
        gateway.settimeout(60)
        for _ in range(32):
            send(stack.enter_context(proxy.socket("127.0.0.2")), "GET /")
            stack.enter_context(gateway.accept()[0])
        for target in (f"http://{NAME}?x#&access_token=", f"http://{NAME}?access_token=a", "/?#&access_token=a", "/ä"):
            assert problem_for(proxy, f"GET {target}", EVENT_SOURCE, "Authorization: x") == (400, "malformed")
        for request in [
            (stream, "Authorization:"),
            (stream, "Authorization:  "),
            (f"{stream}?access_token=a",),
            (f"{stream}?access_token=", EVENT_SOURCE),
            (f"{stream}?access_token=%61", EVENT_SOURCE),
            (f"{stream}?access%5ftoken=a", EVENT_SOURCE),
            (f"{stream}?ACCESS_TOKEN=a", EVENT_SOURCE),
            (f"{stream}?a=?access_token=a", websocket),
            (f"{stream}&access_token=a", websocket),
        ]:
            assert problem_for(proxy, *request, source="127.0.0.2")[1] == "too_many"
        for *request, forwarded in [
            (stream, "Authorization: Basic a", "Basic a"),
            (f"{stream}?access_token=a", EVENT_SOURCE, "Authorization: x", "x"),
            (f"{stream}?after=1&access_token=bft_a-b&access_token=c", EVENT_SOURCE, "Bearer bft_a-b"),
            ("POST /api/v1/transactions?access_token=a", websocket, "Bearer a"),
        ]:
            send(stack.enter_context(proxy.socket("127.0.0.2")), *request)
            assert (
                f"\r\nAuthorization: {forwarded}\r\n" in stack.enter_context(gateway.accept()[0]).recv(4_096).decode()
            )


def test_an_invalid_tls_record_does_not_put_a_token_into_the_log(running, tmp_path, capfd):
    with nginx(running, tmp_path) as proxy:
        for record in (b"\x63\x03\x03\x00\x20", b"\x17\x03\x03\x00\x20", b"\x17\x03\x03\xff\xff"):
            with proxy.socket() as peer:
                peer.sendall(f"GET /api/v1/events?access_token={running.tokens[0]} HTTP/1.1\r\nHost: x\r\n".encode())
                os.write(peer.fileno(), record + bytes(32))
                eventually(lambda: is_closed(peer))
    assert "access_token" not in capfd.readouterr().err


def test_nginx_and_the_gateway_stop_together_without_losing_an_answer(tmp_path):
    """They get their signals at the same time, as in the pod. The member is paused, so the calls are in flight."""

    def in_flight():
        with closing(http.client.HTTPConnection("127.0.0.1", running.port)) as connection:
            return b'user_in_use{resource="calls",user="user0"} 4.0' in exchange(connection, "/metrics")[1]

    with market() as running, nginx(running, tmp_path) as proxy, ThreadPoolExecutor(4) as threads:
        assert proxy.deposit("a")[0] == 200
        with proxy.websocket("/events?kind=Other") as reader:
            reader.recv(60)
            os.kill(running.members[0], signal.SIGSTOP)
            try:
                calls = threads.map(proxy.deposit, "aaaa")
                eventually(in_flight)
                proxy.process.send_signal(signal.SIGQUIT)
                os.kill(running.gateway, signal.SIGTERM)
                assert json.loads(reader.recv(60))["code"] == "unavailable"
                os.kill(running.gateway, signal.SIGTERM)
            finally:
                os.kill(running.members[0], signal.SIGCONT)
            with pytest.raises(ConnectionClosed, match="4503"):
                reader.recv(60)
        assert sorted((status, json.loads(body).get("result")) for status, body in calls) == [
            (200, n) for n in (2, 3, 4, 5)
        ]
        assert proxy.process.wait(60) == 0
        eventually(lambda: psutil.Process(running.gateway).status() == psutil.STATUS_ZOMBIE)


def test_the_plain_health_checks_of_haproxy_pass(running, tmp_path):
    checks, port = ["", "/readyz", "GET /readyz", "GET /livez", "GET /", "GET /absent"], free_port()
    lines = ["defaults", "mode http", *(f"timeout {each} 30s" for each in ("connect", "client", "server", "check"))]
    lines += ["listen stats", f"bind 127.0.0.1:{port}", "stats uri /"]
    for number, check in enumerate(checks):
        lines += [
            f"backend b{number}",
            f"option httpchk {check}",
            f"server gateway 127.0.0.1:{running.port} check inter 200ms",
        ]
    (tmp_path / "haproxy.cfg").write_text("\n".join([*lines, ""]))

    def results():
        with closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
            found = re.findall(r"(?m)^b\d,gateway,.*?[, ](L7\w+),(\d+),", exchange(connection, "/;csv")[1].decode())
        return found if len(found) == len(checks) else None

    with started(program("haproxy"), "-db", "-f", tmp_path / "haproxy.cfg"):
        eventually(lambda: accepts(("127.0.0.1", port)))
        assert eventually(results) == [("L7OK", "200")] * 5 + [("L7STS", "404")]
