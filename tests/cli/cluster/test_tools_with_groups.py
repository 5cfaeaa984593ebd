"""The verbs that read and save, on a sharded cluster. Unless a test says otherwise, n0 has group 0 and n1 group 1."""

import json
import shutil
from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path

import pytest
from msgspec.structs import replace

from bftkit.admin.doctor.findings import judge_space
from bftkit.admin.each_group import by_groups
from bftkit.batteries.dictionary import Dict
from bftkit.blocking import Client
from bftkit.cli.main import CHECK_FAILED, FINE, UNREACHABLE, USAGE, run
from bftkit.client.config import cluster_of
from bftkit.client.status.machine_report import DiskUse
from bftkit.node.audit.entry import decode_line, encode_line
from tests.admin.backup.clusters import contents
from tests.admin.backup.group_sets import in_thread, write_groups
from tests.client.routing.clusters import KEYS

pytestmark = pytest.mark.network


def text(line, code=FINE):
    with redirect_stdout(StringIO()) as output:
        assert run(line.split()) == code, output.getvalue()
    return output.getvalue()


def document(line, code=FINE):
    return json.loads(text(f"{line} --json", code))


def refusal(line):
    return document(line, USAGE)["error"]


def checks(line, code):
    return {each["code"]: (each["status"], each["evidence"]) for each in document(line, code)["checks"]}


def values_in(directory):
    with in_thread(Path(directory), 0, 1), Client.open(directory, open_timeout_s=60) as client:
        return [client.within(60).call(Dict.get, key) for key in KEYS]


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """The cluster `net` after a run, and its backups `old` and `new`."""
    here = tmp_path_factory.mktemp("groups")
    with in_thread(write_groups(here / "net"), 0, 1), Client.open(here / "net", open_timeout_s=60) as client:
        for value in ("old", "new", "last"):
            for key in KEYS:
                client.within(60).call(Dict.put, key, value)
            if value != "last":
                text(f"snapshot save {here / value} --cluster {here / 'net'} --timeout 60")
    return here


@pytest.fixture
def net(original, tmp_path, monkeypatch):
    shutil.copytree(original, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    return Path("net")


def test_equal_texts_stand_once_behind_their_groups():
    texts = [(0, "a"), (1, "a"), (2, "a"), (3, "b"), (5, "a"), (5, "a")]
    assert by_groups(texts) == ["groups 0-2, 5: a", "group 3: b"]


def test_status_shows_groups_and_machines_also_through_a_machine_that_lacks_a_group(net):
    with in_thread(net, 0, 1):
        for where in (net, cluster_of(net).members[0].peer_address):
            status = document(f"cluster status --cluster {where}")
            assert status["summary"] == "2 groups: 2 healthy."
            assert [(each["id"], each["group"]) for each in status["replicas"]] == [("n0", 0), ("n1", 1)]
            assert status["machines"] == [{"id": f"n{n}", "groups": [n], "answers": [n], "leads": [n]} for n in (0, 1)]
        assert "healthy  raft" in text("cluster status")
        assert [each["id"] for each in document("cluster status --group 1")["replicas"]] == ["n1"]
    assert "unknown group 2" in refusal("cluster status --group 2")
    assert "needs --group" in refusal("cluster status --stages")


def test_a_group_that_is_down_fails_each_verb_and_hides_no_other(net):
    with in_thread(net, 1):
        assert "group 0: n0 does not answer" in text("cluster status", UNREACHABLE)
        down, up = document("cluster explain", UNREACHABLE)["groups"]
        assert (down["health"], up["health"], bool(up["replicas"][0]["explanation"])) == ("no_quorum", "healthy", True)
        verdict, evidence = checks("doctor", CHECK_FAILED)["members"]
        assert (verdict, "group 0: " in evidence, "group 1" in evidence) == ("FAIL", True, False)
        assert "in group 0" in document("clients list", UNREACHABLE)["error"]
        assert document("snapshot save part", UNREACHABLE)["missing"] == [0]
    assert json.loads((net / "last-backup.json").read_text())["file"].endswith("new")
    write_groups(Path("clone"))
    assert "lacks group 0" in refusal("snapshot restore part clone")
    assert document("snapshot save part --from-dir net/n0 --replay")["missing"] == []
    assert "--allow-uncertified" in refusal("snapshot restore part clone")
    text("snapshot restore part clone --allow-uncertified")
    assert values_in("clone") == ["last", "last"]


def test_a_backup_of_all_groups_is_restored_onto_other_machines(net):
    write_groups(Path("clone"), replicas=1)
    assert document("snapshot restore old clone") == document("snapshot restore old clone")
    assert "another backup" in refusal("snapshot restore new clone")
    text("config check clone")
    assert values_in("clone") == ["old", "old"]
    assert "has run before" in refusal("snapshot restore old clone")


def test_a_set_that_does_not_fit_is_refused_and_changes_nothing(net):
    before = contents(write_groups(Path("clone")))
    write_groups(Path("three"), groups=3)
    write_groups(Path("one"), groups=1, replicas=1)
    for other in ("three", "one"):
        assert "--groups 2" in refusal(f"snapshot restore new {other}")
    assert "only one group" in refusal("snapshot restore new/group-0.backup one")
    assert "already contains" in refusal("snapshot save new")
    assert "another cluster" in refusal("snapshot save new --cluster clone --group 0")
    assert "not a backup" in refusal("snapshot save net")
    shutil.copyfile("new/group-0.backup", "new/group-1.backup")
    assert "another group" in refusal("snapshot restore new clone --allow-mixed")
    shutil.copyfile("old/group-1.backup", "new/group-1.backup")
    assert "--allow-mixed" in refusal("snapshot restore new clone")
    assert contents(Path("clone")) == before
    text("snapshot restore new clone --allow-mixed")
    assert values_in("clone") == ["new", "old"]


def test_a_damaged_log_is_found_in_its_group(net):
    assert [each["group"] for each in document("wal inspect net/n1")["groups"]] == [1]
    assert "no log for group 0" in refusal("wal inspect net/n1 --group 0")
    (segment,) = net.glob("n1/data/group-1/log/*.log")
    segment.write_bytes(segment.read_bytes().replace(b"last", b"lost"))
    assert not document("wal inspect net/n1/data", CHECK_FAILED)["ok"]
    found = checks("doctor --timeout 0.1", CHECK_FAILED)
    assert found["log"][1].startswith(f"group 1: n1: {segment.name}")
    assert (found["keys"], found["backup"][0]) == (("PASS", "n0, n1: key and genesis match"), "PASS")
    assert checks("doctor --timeout 0.1 --group 0", CHECK_FAILED)["log"][0] == "PASS"


def test_the_groups_of_a_machine_share_its_disk():
    disk = DiskUse(free_bytes=3 << 30, used_bytes=0, state_bytes=0)
    assert [judge_space([disk] * groups, 1 << 30).status for groups in (1, 4)] == ["PASS", "WARN"]


def test_config_check_finds_a_foreign_key(net):
    text("config check net")
    shutil.copyfile("net/n0/keys/consensus.key", "net/n1/keys/consensus.key")
    assert "key mismatch for n1" in text("config check net", USAGE)


def test_audit_logs_are_compared_within_their_group(net):
    with in_thread(net, 0, 1):
        assert len(document("audit verify net --cluster net")["logs"]) == 2
    assert {each["group"] for each in document("audit show net --group 1")["entries"]} == {1}
    (file,) = net.glob("n1/data/group-1/audit/*.jsonl")
    shutil.copyfile(file, "copy.jsonl")
    text("audit verify net copy.jsonl")
    entry = decode_line(file.read_bytes().splitlines()[0]).entry
    file.write_bytes(encode_line(replace(entry, group=7, anchor=replace(entry.anchor, genesis="0" * 64)))[0])
    assert "according to copy.jsonl" in text("audit verify copy.jsonl net", CHECK_FAILED)


@pytest.mark.full
def test_a_client_that_one_group_has_revoked_is_not_listed_as_revoked_or_renewed(net):
    text("clients add eve")
    with in_thread(net, 0, 1):
        text("clients revoke eve --group 1")
        assert "still accepted by group 0" in text("clients list")
        text("cluster raise-limits max_key_bytes=8192 --group 1")
        assert [each["limits"]["max_key_bytes"] for each in document("cluster limits")["groups"]] == [4096, 8192]
    renewed = {each["name"] for each in document("certs renew")["renewed"]}
    assert renewed & {"n0", "n1", "eve"} == {"n0", "n1"}
    text("clients add bob")
    chain = document("verify --chain net/clients/bob")["groups"][-1]
    assert (chain["group"], chain["epoch"], chain["anchored"]) == (1, 1, True)
    shutil.copytree("net/client/group-1", "net/client/group-0", dirs_exist_ok=True)
    assert "not group 0" in text("verify --chain net/client", CHECK_FAILED)
    assert "not group 0" in text("config check net", USAGE)


def test_what_cannot_apply_to_groups_is_refused(net):
    for verb in ("clients add eve", "certs renew"):
        assert "all groups" in refusal(f"{verb} --group 1")


def test_the_instructions_name_the_ports_of_all_groups(tmp_path):
    text(f"cluster new {tmp_path}/prod --engine raft --groups 8 --member a=db1:7000")
    assert "| 7000, 7002, …, 7014 | 7001, 7003, …, 7015 |" in (tmp_path / "prod/README.md").read_text()


@pytest.mark.slow
def test_up_waits_for_every_group_and_names_one_that_cannot_start(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_groups(Path("net"), replicas=1)
    try:
        assert document("up --detach")["answering"] == 1
        text("cluster status")
        assert document("down")["stopped"] == ["n0"]
        shutil.rmtree("net/n0/data/group-1/log")
        assert document("up --detach", UNREACHABLE)["not_joined"]["n0"].startswith("group 1: ")
    finally:
        text("down")
