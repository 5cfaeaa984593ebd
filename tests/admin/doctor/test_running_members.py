"""Each check of a running cluster passes on sound answers, and finds what it is for."""

import pytest
from msgspec.structs import replace

from bftkit.admin.doctor.site import Answers, Site
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.client.status.machine_report import DiskUse, MachineReport
from bftkit.client.status.node_status import Freeze, MissingLink, Silence, SilentNode
from bftkit.host.config.comparison import KEPT_SETTINGS
from bftkit.node.health.stalls import disk_stall
from bftkit.node.monitoring.versions import own_versions
from tests.admin.doctor.patients import edit, expect, outcome
from tests.cli.node_statuses import replica, silent

NAMES = ("n0", "n1", "n2", "n3")
DISK = DiskUse(free_bytes=1 << 40, used_bytes=0, state_bytes=0)
OWN = own_versions()
REFUSAL = {"n3": MissingLink("the settings of epoch 0 differ (limits.authority_bytes)", refused=True)}


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    directory = tmp_path_factory.mktemp("doctor") / "net"
    write_testnet(directory, NewCluster())
    return directory


def site_of(net, changes: dict[str, dict | None]) -> Site:
    """Return a cluster of four whose answers have these changes; None for a member that is silent."""
    site, answers = Site(net, None, 1), Answers(asked_ms=(1e6 - 100, 1e6))
    for name in NAMES:
        fields = changes.get(name, {})
        if fields is None:
            answers.statuses.append(silent(name))
            continue
        machine = {"time_ms": 10**6, "host": name, "failure_domain": "", "certificate_days": 400, "max_log_bytes": None}
        machine |= {"disk": DISK}
        answers.machines[name] = MachineReport(**{key: fields.get(key, value) for key, value in machine.items()})
        status = replica(name, **{"applied": 5} | {key: value for key, value in fields.items() if key not in machine})
        answers.statuses.append(status)
        answers.later[name] = status
    site.answers = answers
    return site


@pytest.mark.parametrize(
    ("code", "changes", "status", "words"),
    [
        ("members", {"n2": None}, "FAIL", "n2: no answer"),
        ("quorum", {"n2": None}, "WARN", "0 more may fail"),
        ("quorum", {"n2": {"disk_full": True}}, "WARN", "3 of 4 can vote"),
        ("quorum", {"n1": None, "n2": None}, "FAIL", "3 are needed"),
        ("links", {"n0": {"peers": ("n1", "n2")}}, "WARN", "n0: no connection to n3"),
        ("links", {"n0": {"unconnected": REFUSAL}}, "FAIL", "n0 to n3"),
        ("progress", {"n1": {"waiting_for": "votes"}}, "WARN", "waiting for votes"),
        ("progress", {"n1": {"stall": disk_stall(3)}}, "FAIL", "n1: stalled: its disk hangs"),
        ("links", {"n0": {"silent_peers": ("n2",)}}, "WARN", "n0: it is connected to n2, but messages are lost"),
        ("lag", {"n1": {"applied": 3}}, "WARN", "n1: it is at height 3, the others at 5"),
        ("states", {"n1": {"state_root": "cd" * 32}}, "FAIL", "n1: cdcdcdcd"),
        ("states", {"n1": {"frozen": Freeze(forgot=True)}}, "FAIL", "rolled back"),
        ("versions", {"n1": {"versions": replace(OWN, release="99")}}, "WARN", "n1: bftkit 99"),
        ("versions", {"n1": {"versions": replace(OWN, protocol=99, oldest_protocol=98)}}, "FAIL", "98 to 99"),
        ("settings", {"n1": {"max_log_bytes": 1 << 25}}, "WARN", "n1: 32 MiB"),
        ("settings", {"n0": {"unconnected": REFUSAL}}, "FAIL", "authority_bytes"),
        ("agreed-time", {name: {"time_ahead_ms": 60_000} for name in NAMES}, "FAIL", "is 60 s ahead"),
        ("clock-skew", {"n1": {"time_ms": 10**6 + 5_100}}, "WARN", "n1: its clock is 5 s ahead"),
        ("clock-skew", {name: {"time_ms": 2 * 10**6} for name in NAMES}, "FAIL", "this machine: its clock is 1,000 s"),
        ("failure-domains", {"n1": {"host": "n0"}}, "WARN", "n0 and n1 are on one machine"),
        ("failure-domains", {name: {"failure_domain": "a"} for name in NAMES[2:]}, "WARN", "n2 and n3 are in a"),
        ("member-disks", {"n1": {"disk": replace(DISK, free_bytes=1 << 28)}}, "WARN", "n1: 256 MiB free"),
        ("member-disks", {"n1": {"disk_full": True}}, "FAIL", "n1: its disk is full"),
        ("member-signers", {"n1": {"signer": "silent", "signer_problem": "it is gone"}}, "FAIL", "n1: it is gone"),
        ("member-signers", {"n1": {"signer": "ready", "signer_refusals": 2}}, "WARN", "refused 2 votes"),
        ("member-tls", {"n1": {"certificate_days": None}}, "WARN", "without TLS"),
        ("member-tls", {"n1": {"certificate_days": -1}}, "FAIL", "n1: it has expired"),
    ],
)
def test_a_check_finds_its_fault(net, code, changes, status, words):
    expect(code, site_of(net, {}), "PASS")
    expect(code, site_of(net, changes), status, words)


def test_members_that_make_progress_neither_wait_nor_lag(net):
    site = site_of(net, {"n1": {"waiting_for": "votes", "applied": 3}})
    site.answers.later["n1"] = replica("n1", waiting_for="votes", height=6, applied=4)
    expect("progress", site, "PASS")
    expect("lag", site, "PASS")


def test_a_silent_cluster_fails_unless_it_is_a_testnet_before_its_start(tmp_path):
    write_testnet(tmp_path / "net", NewCluster())
    unanswered = dict.fromkeys(NAMES)
    expect("members", site_of(tmp_path / "net", unanswered), "SKIP", "not been started")
    expect("members", site_of(tmp_path / "net/client", unanswered), "FAIL", "no answer")
    expect("quorum", site_of(tmp_path / "net", unanswered), "SKIP", "no member responded")
    edit(tmp_path / "net/n3/genesis.toml", "checkpoint_interval = 128", "checkpoint_interval = 64")
    expect("settings", site_of(tmp_path / "net", unanswered), "FAIL", "checkpoint_interval: n3 has 64")
    assert outcome("settings", site_of(tmp_path / "net", unanswered)).way_out == KEPT_SETTINGS


def test_a_stalled_member_without_roots_has_no_different_state(net):
    expect("states", site_of(net, {"n1": {"stall": disk_stall(3), "state_root": ""}}), "PASS")


def test_members_that_only_the_client_cannot_dial_can_vote(net):
    site = site_of(net, {})
    site.answers.statuses[2:] = [
        SilentNode(name, "no connection within 3000 ms", Silence.NOT_DIALLED) for name in NAMES[2:]
    ]
    expect("quorum", site, "PASS", "4 of 4 can vote")
    expect("members", site, "PASS", "members hear n2 and n3")
    site.answers.statuses[:2] = [replica(name, silent_peers=("n3",)) for name in NAMES[:2]]
    expect("members", site, "FAIL", "n3: no answer")


@pytest.mark.parametrize(("key", "is_kept"), [("limits.authority_bytes", True), ("node.skip", False)])
def test_a_restart_is_advised_only_for_settings_that_it_changes(net, key, is_kept):
    link = MissingLink(f"the settings of epoch 0 differ ({key}: n3 has 1, n0 has 2)", refused=True)
    site = site_of(net, {"n0": {"unconnected": {"n3": link}}})
    for code in ("links", "settings"):
        assert (outcome(code, site).way_out == KEPT_SETTINGS) is is_kept
