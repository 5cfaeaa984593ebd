"""The systemd units, the Containerfile and the proxy, as far as they can run without root and a container engine."""

import configparser
import json
import os
import re
import shlex
import shutil
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx
import pytest
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

from bftkit.cli.applications import kind_of
from bftkit.cli.home.node import exit_code_of
from bftkit.errors import ConfigurationError, StateDiverged, StorageFull
from bftkit.ops import Home, fetch_status, write_deployment
from tests.ops.commands import bftkit
from tests.ops.networks import ABCI, CLASS, FACTORY, eventually, new_testnet, running
from tests.outside.programs import program
from tests.ports import choose_ports

pytestmark = [pytest.mark.processes, pytest.mark.skipif(sys.platform != "linux", reason="the files are for Linux")]

ROOT = Path(__file__).parents[3]


@pytest.fixture
def out(tmp_path) -> Path:
    write_deployment(tmp_path / "out")
    return tmp_path / "out"


@contextmanager
def started(command: list, **options) -> Iterator[subprocess.Popen]:
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


# --- systemd ----------------------------------------------------------------------------------------------------------


def local_unit(out: Path, name: str) -> str:
    text = (out / f"systemd/{name}@.service").read_text().replace("/opt/bftkit/abci/%i", "/bin/true")
    return text.replace("/opt/bftkit", sys.prefix).replace("/var/lib", str(out.parent))


def service(out: Path, name: str) -> configparser.SectionProxy:
    unit = configparser.ConfigParser(strict=False, interpolation=None)
    unit.read_string(local_unit(out, name).replace("%i", "n0"))
    return unit["Service"]


def test_systemd_accepts_the_units(out):
    names = ("bftkit", "bftkit-signer", "bftkit-abci")
    for name in names:
        (out / f"{name}@.service").write_text(local_unit(out, name))
    command = [program("systemd-analyze"), "verify", "--man=no", *(f"{out}/{name}@n0.service" for name in names)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0 and "bftkit" not in done.stderr, done.stderr


def test_only_failures_that_a_restart_cannot_cure_keep_a_node_down(out):
    final = service(out, "bftkit")["RestartPreventExitStatus"].split()
    codes = [str(exit_code_of(kind.__new__(kind))) for kind in (ConfigurationError, StateDiverged, StorageFull)]
    assert final == codes[:2] and codes[2] not in final


def test_the_commands_of_the_units_run_a_node_with_its_signer(out, tmp_path):
    (home,) = new_testnet(tmp_path / "bftkit", *FACTORY, validators=1)
    address = f"127.0.0.1:{choose_ports(1).start}"
    bftkit("signer", "init", tmp_path / "bftkit-signer/n0", "--from", home.path, "--address", address)
    with ExitStack() as stack:
        manager = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        manager.bind(f"\0bftkit-{address}")
        manager.settimeout(120)
        unit = service(out, "bftkit")
        variables = {"NOTIFY_SOCKET": f"@bftkit-{address}", "WATCHDOG_USEC": f"{unit['WatchdogSec']}000000"}
        stack.enter_context(started(shlex.split(service(out, "bftkit-signer")["ExecStart"]), cwd="/", env={}))
        node = stack.enter_context(started(shlex.split(unit["ExecStart"]), cwd="/", env=variables))
        assert [manager.recv(100), manager.recv(100)] == [b"READY=1", b"WATCHDOG=1"]
        eventually(lambda: fetch_status(home).height)
        node.terminate()
        assert node.wait(120) == 0


# --- The image --------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_steps_of_the_containerfile_make_an_installation_that_runs_a_node(out, tmp_path):
    """A virtual environment stands for the base image. This needs a package index."""
    context, root = out / "image", tmp_path / "root"
    subprocess.run([sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", context], cwd=ROOT, check=True)
    shutil.copy(ROOT / "tests/ops/ticker.py", context / "app")
    subprocess.run([sys.executable, "-m", "venv", root], check=True)
    variables, command = os.environ | {"PATH": f"{root}/bin:{os.environ['PATH']}"}, []
    text = re.sub(r"(?<=[ =])/(tmp|app|node)\b", rf"{root}/\1", (context / "Containerfile").read_text())
    for verb, rest in re.findall(r"^([A-Z]+) (.*)", text, re.MULTILINE):
        if verb == "COPY":
            source, target = rest.split()
            Path(target).mkdir(parents=True)
            for each in context.glob(source):
                shutil.copytree(each, target, dirs_exist_ok=True) if each.is_dir() else shutil.copy(each, target)
        elif verb == "RUN":
            subprocess.run(["sh", "-c", rest], env=variables, check=True)
        elif verb == "ENV":
            variables |= dict(each.split("=") for each in rest.split())
        elif verb in ("ENTRYPOINT", "CMD"):
            command += json.loads(rest)
        else:
            assert verb == "FROM" or (verb, rest) == ("USER", "10001:10001")
    (home,) = new_testnet(tmp_path / "net", *FACTORY, validators=1)
    home.edit(application={"factory": "ticker:open_node"})
    home = Home(home.path.rename(root / "node"))
    with started(command, env=variables, cwd="/") as node:
        eventually(lambda: node.poll() is not None or (home.path / "height").exists())
        assert node.poll() is None
    subprocess.run([command[0], "config", "deploy", tmp_path / "again"], env=variables, cwd="/", check=True)
    assert (
        subprocess.run(["diff", "-r", out / "kubernetes", tmp_path / "again/kubernetes"], check=False).returncode == 0
    )


# --- The proxy --------------------------------------------------------------------------------------------------------


@contextmanager
def proxy(out: Path, home: Home) -> Iterator[tuple[int, ssl.SSLContext]]:
    """Run the shipped configuration with other ports and paths."""
    (outer, inner), addresses = choose_ports(2), kind_of(home).addresses(home)
    certificate = "req -x509 -newkey ed25519 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    files = ["-keyout", out / "tls.key", "-out", out / "tls.crt"]
    subprocess.run([program("openssl"), *certificate.split(), *files], check=True, capture_output=True)
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    text = (out / "nginx.conf").read_text()
    for old, new in {
        "user www-data;": "user root;" if os.geteuid() == 0 else "",
        "/run/": f"{out}/",
        "/etc/nginx/tls": str(out),
        "listen 443": f"listen 127.0.0.1:{outer}",
        ":8444": f":{inner}",
        "127.0.0.1:26657": (addresses.get("http") or addresses["rpc"]).removeprefix("http://"),
        "rate=50r/s": "rate=1r/m",  # so that the test does not depend on the machine's speed
        "client_header_timeout 10s": "client_header_timeout 1h",
        "http {": "http {" + "".join(f"{kind}_temp_path {out}/{kind};" for kind in kinds),
    }.items():
        assert old in text
        text = text.replace(old, new)
    (out / "local.conf").write_text(text)
    with started([program("nginx"), "-e", "stderr", "-c", out / "local.conf", "-g", "daemon off;"]) as nginx:
        eventually(lambda: nginx.poll() is not None or (out / "nginx.pid").exists())
        assert nginx.poll() is None
        context = ssl.create_default_context(cafile=out / "tls.crt")
        # The session tickets of TLS 1.3 make the threaded WebSocket client read while it still writes its request.
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        yield outer, context


def caller(port: int, context: ssl.SSLContext, source: str) -> httpx.Client:
    transport = httpx.HTTPTransport(verify=context, local_address=source)
    return httpx.Client(base_url=f"https://127.0.0.1:{port}", transport=transport, trust_env=False, timeout=120)


def test_the_proxy_serves_a_class_and_limits_each_address(out, tmp_path):
    with ExitStack() as stack:
        network = stack.enter_context(running(tmp_path / "net", *CLASS, "--set", "http.public=true", validators=1))
        port, context = stack.enter_context(proxy(out, home := network.homes[0]))
        honest, flooder = (stack.enter_context(caller(port, context, f"127.0.0.{last}")) for last in (2, 3))
        token = {"Authorization": f"Bearer {(home.path / 'tokens.secret').read_text().strip()}"}
        assert honest.post("/calls/add", json={"number": 5}, headers=token).is_success
        assert honest.post("/calls/add", json={"number": 5}).status_code in (401, 403)
        assert [honest.get(path).status_code for path in ("/metrics", "/%6detrics", "//metrics")] == [404] * 3

        assert 429 in (flooder.get("/livez").status_code for _ in range(250))
        assert honest.get("/schema").is_success

        for _ in range(8):
            stack.enter_context(connect(f"wss://127.0.0.1:{port}/events", ssl=context, proxy=None, open_timeout=120))
        with pytest.raises(InvalidStatus, match="429"):
            connect(f"wss://127.0.0.1:{port}/events", ssl=context, proxy=None, open_timeout=120)

        silent = [socket.create_connection(("127.0.0.1", port), 120, ("127.0.0.4", 0)) for _ in range(129)]
        for each in silent:
            stack.enter_context(each).setblocking(False)
        eventually(lambda: any(map(is_closed, silent)))
        assert honest.get("/schema").is_success


def is_closed(connection: socket.socket) -> bool:
    with suppress(BlockingIOError):
        try:
            return not connection.recv(1)
        except ConnectionResetError:
            return True
    return False


def test_the_proxy_serves_the_rpc_of_an_abci_node(out, tmp_path):
    with (
        running(tmp_path / "net", *ABCI, validators=1) as network,
        proxy(out, network.homes[0]) as (port, context),
        caller(port, context, "127.0.0.1") as client,
        connect(f"wss://127.0.0.1:{port}/websocket", ssl=context, proxy=None, open_timeout=120) as websocket,
    ):
        assert "sync_info" in client.get("/status").json()["result"]
        assert "error" in client.post("/", content=b"x" * 1_400_000).json()
        websocket.send(json.dumps({"id": 1, "method": "subscribe", "params": {"query": "tm.event='NewBlock'"}}))
        assert json.loads(websocket.recv(120))["result"] == {}
        assert "NewBlock" in websocket.recv(120)
