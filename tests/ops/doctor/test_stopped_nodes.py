"""The checks of files and machines: each finds its fault, none raises a false alarm, and none changes a file."""

import json
import os
import re
import shutil
import socket
import sys
import threading
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from bftkit import platform
from bftkit.apps.replicated.http import TokenFile
from bftkit.chain import FileStorage, write_genesis, write_private_key
from bftkit.chain.storage.store import ChainStore
from bftkit.cli.applications import has_kind, kind_of
from bftkit.cli.diagnosis.examining import checks_of
from bftkit.cli.main import run
from bftkit.ops import homes_at
from bftkit.ops.audit.entry import Position
from bftkit.ops.audit.file import AuditFile
from bftkit.ops.doctor import examination, machine
from bftkit.ops.doctor.examination import NETWORK_CHECKS, NODE_CHECKS, examine, findings_of
from bftkit.ops.doctor.node import ExaminedNode
from bftkit.ops.health.disk_space import DiskSpace
from bftkit.signatures import SigningKey
from tests.ops.audit.logs import SHORT, entry
from tests.ops.networks import CLASS, new_testnet

GIB = 1 << 30
WRITE_TIMES_MS = machine._write_times_ms
ELSEWHERE = "192.0.2.1:26656"


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    new_testnet(directory := tmp_path_factory.mktemp("template") / "net", *CLASS)
    return directory


@pytest.fixture
def homes(template, tmp_path, monkeypatch):
    """A testnet that has not started, on a machine without faults."""
    monkeypatch.setattr(DiskSpace, "of", lambda _: DiskSpace(100 * GIB, 50 * GIB))
    monkeypatch.setattr(machine, "_write_times_ms", lambda *_: [1.0])
    monkeypatch.setattr(platform, "open_file_limits", lambda: (1_024, 65_536))
    monkeypatch.setattr(platform, "is_clock_synchronized", lambda: True)
    monkeypatch.setattr(platform, "file_system", lambda _: "ext4")
    return homes_at(shutil.copytree(template, tmp_path / "net"))


def find_kind(home):
    return kind_of(home) if has_kind(home) else None


def verdict(check: str, home) -> str:
    findings = findings_of(partial({**NODE_CHECKS, **checks_of(home)}[check], ExaminedNode(home, find_kind)))
    assert all(each.advice for each in findings if each.severity in ("WARN", "FAIL"))
    return "; ".join(f"{each.severity} {each.text}" for each in findings)


def edit_genesis(home, **changes):
    genesis = replace(home.config().genesis, **changes)
    home.genesis_file.unlink()
    write_genesis(genesis, home.genesis_file)


def make_data(home, *, key=None, **changes):
    genesis = replace(home.config().genesis, **changes)
    ChainStore(FileStorage(home.data_dir), genesis, key or home.public_key()).close()


def make_audit_log(home):
    with closing(AuditFile(FileStorage(home.audit_dir), file_bytes=SHORT)) as log:
        for number in range(4):
            log.append(entry(number))
    return home.audit_dir / "000000000001.jsonl"


def record_run(home, *, key=None, genesis=None):
    position = Position((genesis or home.config().genesis.hash).hex(), 0, "")
    with closing(AuditFile(FileStorage(home.audit_dir))) as log:
        log.append(
            entry(0, action="node.started", details={"key": (key or home.public_key()).hex()}, position=position)
        )
        log.append(entry(1, action="node.stopped"))


def other_key(home):
    home.key_file.unlink()
    write_private_key(home.key_file, SigningKey.generate())


def stranger(home):
    other_key(home)
    home.public_file.unlink()
    home.edit(seeds=None)


def edit_http(home, **settings):
    application = home.application()
    home.edit(application=application | {"http": application["http"] | settings})


def certificate(home, first_day: int, last_day: int):
    key, name, now = Ed25519PrivateKey.generate(), x509.Name.from_rfc4514_string("CN=node"), datetime.now(UTC)
    period = (now + timedelta(days=first_day), now + timedelta(days=last_day))
    signed = x509.CertificateBuilder(name, name, key.public_key(), 1, *period).sign(key, None)
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (file := home.path / "tls.pem").write_bytes(signed.public_bytes(pem) + secret)
    file.chmod(0o600)
    edit_http(home, tls_certificate="tls.pem")


FAULTS = [
    ("config", "FAIL .*unknown key", lambda home: home.edit(lisen="x")),
    ("config", "FAIL .*genesis.toml is missing", lambda home: home.genesis_file.unlink()),
    ("permissions", "FAIL others may read", lambda home: home.key_file.chmod(0o644)),
    ("permissions", "FAIL .*call.key", lambda home: home.call_key_file.chmod(0o666)),
    ("permissions", "FAIL every user", lambda home: home.config_file.chmod(0o666)),
    ("key", "FAIL cannot read", lambda home: home.key_file.unlink()),
    ("key", "FAIL .*does not contain", lambda home: home.key_file.write_text("ed25519:00")),
    ("key", "FAIL node.key has the key", other_key),
    ("membership", "WARN .*not a validator's", stranger),
    ("engines", "FAIL .*not installed", lambda home: home.edit(engine="paxos")),
    ("engines", "FAIL .*not installed", lambda home: edit_genesis(home, engine="paxos")),
    ("engines", "WARN .*not installed", lambda home: edit_genesis(home, majority_engines=["paxos"])),
    ("data-directory", "FAIL .*not a directory", lambda home: home.data_dir.touch()),
    ("data-owner", "FAIL .*holds the chain other", lambda home: make_data(home, chain_id="other")),
    ("data-owner", "FAIL .*another genesis", lambda home: make_data(home, depth=2)),
    ("data-owner", "FAIL .*signatures of the key", lambda home: make_data(home, key=bytes(32))),
    ("data-owner", "FAIL .*missing", lambda home: (make_data(home), next(home.data_dir.glob("*/blocks.db")).unlink())),
    (
        "data-owner",
        "FAIL .*damaged",
        lambda home: (make_data(home), next(home.data_dir.rglob("*.log")).write_text("x")),
    ),
    ("audit-log", "FAIL .*line 1", lambda home: make_audit_log(home).write_bytes(b"{}\n")),
    ("audit-log", "WARN .*are missing", lambda home: make_audit_log(home).unlink()),
    ("ports", "FAIL .*cannot listen", lambda home: home.edit(listen=ELSEWHERE)),
    ("ports", "FAIL .*both use the port", lambda home: home.edit(monitor=home.config().listen)),
    ("seeds", "FAIL invalid address", lambda home: home.edit(seeds=["nowhere"])),
    ("exposure", "WARN the monitor port", lambda home: home.edit(monitor="0.0.0.0:1")),
    ("exposure", "WARN .*admits every key", lambda home: home.edit(public=True)),
    ("fault-tolerance", "WARN .*halts", lambda home: edit_genesis(home, validators={home.public_key(): 1})),
    ("majority-engine", "WARN .*fork", lambda home: edit_genesis(home, engine="raft", majority_engines=["raft"])),
    ("application", "FAIL .*no_such", lambda home: home.edit(application={"class": "no_such:Bank"})),
    ("application", "FAIL .*only one", lambda home: home.edit(application={"class": "a:B", "factory": "a:b"})),
    ("http-port", "FAIL .*cannot listen", lambda home: edit_http(home, listen=ELSEWHERE)),
    ("http-port", "WARN .*without a token", lambda home: edit_http(home, listen=ELSEWHERE, public=True)),
    ("tokens", "FAIL cannot read", lambda home: (home.path / "tokens.json").write_text("[")),
    ("tokens", "FAIL every user", lambda home: (home.path / "tokens.json").chmod(0o666)),
    ("tokens", "WARN .*tokens bob", lambda home: TokenFile(home.path / "tokens.json").add("other", "bob", "read")),
    ("tokens", "WARN .*plain text", lambda home: home.edit(listen=ELSEWHERE)),
    ("https", "WARN .*without encryption", lambda home: edit_http(home, listen=ELSEWHERE)),
    ("https", "FAIL cannot load", lambda home: edit_http(home, tls_certificate="node.toml")),
    ("https", "FAIL .*expired", lambda home: certificate(home, -90, -1)),
    ("https", "FAIL .*not valid before", lambda home: certificate(home, 1, 90)),
    ("https", "WARN .*expires", lambda home: certificate(home, -80, 10)),
    ("https", "PASS .*expires", lambda home: certificate(home, -1, 5)),
    ("data-owner", "WARN the audit log shows a run", record_run),
    ("data-owner", "PASS it belongs", make_data),
    ("data-owner", "PASS it belongs to this genesis", lambda home: (record_run(home), make_data(home))),
    ("data-owner", "PASS this key has not run", lambda home: record_run(home, key=bytes(32))),
    ("data-owner", "PASS .*has not run here", lambda home: record_run(home, genesis=bytes(32))),
    ("audit-log", "PASS 4 entries", make_audit_log),
]


@pytest.mark.parametrize(("check", "expected", "change"), FAULTS, ids=[f"{each[0]}: {each[1]}" for each in FAULTS])
def test_a_check_finds_its_fault(homes, check, expected, change):
    assert verdict(check, homes[0]).startswith(("PASS", "SKIP"))
    change(homes[0])
    assert re.search(expected, verdict(check, homes[0]))


@pytest.mark.parametrize(
    ("check", "expected", "owner", "name", "value"),
    [
        ("clock", "WARN", platform, "is_clock_synchronized", False),
        ("open-files", "WARN", platform, "open_file_limits", (1_024, 3_072)),
        ("open-files", "FAIL", platform, "open_file_limits", (1_024, 2_048)),
        ("memory", "WARN", platform, "memory_limit", 128 << 20),
        ("file-system", "FAIL", platform, "file_system", "tmpfs"),
        ("file-system", "WARN", platform, "file_system", "overlay"),
        ("file-system", "WARN", platform, "file_system", "nfs4"),
        ("disk-space", "WARN", DiskSpace, "of", DiskSpace(100 * GIB, GIB)),
        ("disk-space", "FAIL", DiskSpace, "of", DiskSpace(100 * GIB, GIB // 8)),
        ("disk-speed", "WARN", machine, "_write_times_ms", [100.0]),
        ("disk-speed", "WARN", machine, "_write_times_ms", [10_000.0]),
        ("data-directory", "FAIL", os, "access", False),
    ],
)
def test_a_check_finds_the_fault_of_a_machine(homes, monkeypatch, check, expected, owner, name, value):
    homes[0].edit(advertise=ELSEWHERE)
    assert verdict(check, homes[0]).startswith("PASS")
    monkeypatch.setattr(owner, name, lambda *_: value)
    assert verdict(check, homes[0]).startswith(expected)


def test_a_slow_disk_fits_a_longer_leader_timeout(homes, monkeypatch):
    monkeypatch.setattr(machine, "_write_times_ms", lambda *_: [100.0])
    homes[0].edit(leader_timeout_ms=2_000)
    assert verdict("disk-speed", homes[0]).startswith("PASS")


def test_a_port_in_use_and_a_seed_and_a_signer_that_do_not_answer(homes):
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        taken, refusing = (f"127.0.0.1:{each.getsockname()[1]}" for each in (server, closed))
        homes[0].edit(monitor=taken, advertise=ELSEWHERE, seeds=[taken])
        assert verdict("ports", homes[0]) == f"FAIL another program listens at {taken}"
        assert verdict("seeds", homes[0]).startswith("PASS 1 of 1")
        for address, expected in ((taken, "PASS"), (refusing, "WARN")):
            homes[0].key_file.write_text(f"signer:{address}\npublic:{homes[0].public_key().hex()}\nsecret:{'1' * 64}\n")
            assert verdict("signer-address", homes[0]).startswith(expected)
        homes[0].edit(seeds=[taken, refusing])
        assert verdict("seeds", homes[0]).startswith(f"WARN 1 of 2 seeds accept a connection; {refusing}")


def test_an_abci_application_is_found_without_a_connection(tmp_path):
    (home,) = new_testnet(tmp_path / "net", "--abci", validators=1)
    assert verdict("rpc-port", home).startswith("PASS")
    assert verdict("abci-socket", home).endswith("no program listens there")
    with socket.create_server(("127.0.0.1", 0)) as server:
        taken = f"127.0.0.1:{server.getsockname()[1]}"
        home.edit(application=home.application() | {"abci": f"tcp://{taken}", "rpc": taken})
        assert verdict("abci-socket", home).startswith("PASS")
        assert verdict("rpc-port", home).startswith("FAIL another program")
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()
    home.edit(application=home.application() | {"abci": "unix://app.sock"})
    assert verdict("abci-socket", home).endswith("no such socket")


@pytest.mark.parametrize(
    ("check", "expected", "change"),
    [
        ("same-genesis", "FAIL", lambda one, _: edit_genesis(one, depth=2)),
        ("same-timeouts", "WARN", lambda one, _: one.edit(leader_timeout_ms=999)),
        ("distinct-keys", "FAIL", lambda one, other: shutil.copy(other.key_file, one.key_file)),
        ("distinct-ports", "FAIL", lambda one, other: one.edit(monitor=other.config().listen)),
    ],
)
def test_a_check_finds_the_fault_of_a_network(homes, check, expected, change):
    def severities():
        return [each.severity for each in findings_of(partial(NETWORK_CHECKS[check], [*map(ExaminedNode, homes)]))]

    assert severities() == ["PASS"]
    change(*homes[:2])
    assert severities() == [expected]


def snapshot(directory):
    return {path: (path.stat().st_mtime_ns, path.read_bytes()) for path in directory.rglob("*") if path.is_file()}


def test_a_healthy_testnet_raises_no_alarm_and_is_not_changed(homes, monkeypatch, capsys):
    monkeypatch.setattr(machine, "_write_times_ms", lambda *arguments: [1.0 for _ in WRITE_TIMES_MS(*arguments)])
    make_data(homes[0])
    make_audit_log(homes[0])
    network = homes[0].path.parent
    before = snapshot(network), sorted(network.rglob("*"))
    assert run(["doctor", str(network)]) == 0
    assert capsys.readouterr().out.endswith("checks; failures: 0, warnings: 0\n")
    assert (snapshot(network), sorted(network.rglob("*"))) == before


@pytest.mark.quick("None")
@pytest.mark.parametrize("content", [None, b"", b"\xff\x00\x1b[2J", b"listen = 5\napplication = 5\nmonitor = []"])
def test_no_damaged_file_makes_a_check_crash(homes, capsys, content):
    home = homes[0]
    make_data(home)
    make_audit_log(home)
    for path, (_, original) in snapshot(home.path).items():
        if content is None and path == home.config_file:
            continue
        path.unlink() if content is None else path.write_bytes(content)
        assert run(["doctor", str(home.path), "--json"]) in (0, 1)
        texts = [each["text"] for each in json.loads(capsys.readouterr().out)["results"]]
        assert not [text for text in texts if text.startswith("the check ")], path
        path.write_bytes(original)
        path.chmod(0o600)


def test_a_failure_is_printed_last_with_its_advice(homes, capsys):
    homes[1].key_file.chmod(0o644)
    assert run(["doctor", str(homes[0].path.parent)]) == 1
    text = " ".join(capsys.readouterr().out.split())
    assert re.search(r"PASS same-genesis .* FAIL permissions n1: others may read .* Run `chmod 600 ", text)


def test_the_doctor_fails_wherever_the_check_of_the_configuration_does(homes, capsys):
    homes[1].edit(application=homes[1].application() | {"skip": ["1/add"]})
    assert run(["doctor", str(homes[0].path.parent)]) == 1
    assert "FAIL  same-application n1: application.skip differs" in capsys.readouterr().out


def test_a_check_that_crashes_or_hangs_only_warns(homes, monkeypatch):
    released = threading.Event()
    monkeypatch.setattr(examination, "NODE_CHECKS", {})
    (crash,) = examine(homes[:1], lambda _: {"crash": lambda _: sys.exit()})
    monkeypatch.setattr(examination, "CHECK_S", 0.01)
    (hang,) = examine(homes[:1], lambda _: {"hang": lambda _: [released.wait()] * 0, "next": lambda _: []})
    released.set()
    assert [(each.check, each.severity) for each in (crash, hang)] == [("crash", "WARN"), ("hang", "WARN")]


def test_a_container_has_the_lowest_memory_limit_of_its_groups(tmp_path):
    (tmp_path / "a" / "b").mkdir(parents=True)
    for group, limit in (("a", "1000\n"), ("a/b", "max\n")):
        (tmp_path / group / "memory.max").write_text(limit)
    (own := tmp_path / "own").write_text("0::/a/b\n")
    assert platform.memory_limit(tmp_path, own) == 1_000
