"""The shipped units under a real systemd, which is process 1 in namespaces of its own and knows no other service."""

import os
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from bftkit.admin.observers import new_observer
from bftkit.admin.signers import new_signer
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.cli.main import FINE, run
from bftkit.host.config.schema import split_address

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has systemd"),
]

BOOT = """
mount -t cgroup2 none /sys/fs/cgroup
for kept in /proc/sys /etc; do mount -o bind,ro $kept $kept; done
for empty in /run /var; do mount -t tmpfs none $empty; done
[ ! -e /dev/console ] || mount --bind /dev/null /dev/console
mkdir -p /var/lib/bftkit /var/lib/bftkit-signer /var/tmp
mount --bind "$0/net" /var/lib/bftkit
mount --bind "$0/signers" /var/lib/bftkit-signer
for file in passwd group; do mount --bind "$0/$file" /etc/$file; done
exec env -i container=test SYSTEMD_UNIT_PATH="$0/units" SYSTEMD_GENERATOR_PATH=/none \
    /lib/systemd/systemd --unit=basic.target --log-target=null
"""
ROOT = Path(__file__).parents[2]
USERS = {"root": 0, "bftkit": 901, "bftkit-signer": 902}
OVERRIDE = f"""[Service]
# This Python may lie in a home directory or a temporary one, and there is no journal.
ProtectHome=tmpfs
BindReadOnlyPaths={sys.base_prefix} {sys.prefix} {ROOT}/src {ROOT}/plugins
StandardOutput=append:/var/lib/bftkit/%i.log
WatchdogSec=15
"""


def until(condition) -> None:
    deadline = time.monotonic() + 240
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.3)


class Systemd:
    """Runs the nodes of the directory `net`."""

    def __init__(self, net: Path, pid: int) -> None:
        self.net, self._enter = net, ["nsenter", "--target", str(pid), "--mount", "--pid"]

    def __call__(self, line: str, *, check: bool = True) -> str:
        done = subprocess.run([*self._enter, "systemctl", *line.split()], capture_output=True, text=True, check=False)
        assert not (check and done.returncode), done.stderr
        return done.stdout.strip()

    def show(self, node: str, key: str) -> str:
        return self(f"show --value -p {key} bftkit@{node}")

    def logged(self, node: str, words: str) -> int:
        return file.read_text().count(words) if (file := self.net / f"{node}.log").exists() else 0


@pytest.fixture
def systemd(tmp_path):
    assert shutil.which("systemctl"), "this test needs systemd: apt-get install systemd"
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    roots = [mount[1] for mount in mounts if mount[2] == "cgroup2" and os.access(mount[1], os.W_OK)]
    assert roots, "this test needs root, and control groups of version 2"
    own = Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip()
    group, units = Path(roots[0], own, f"bftkit-test-{os.getpid()}"), tmp_path / "units"
    for directory in (group, tmp_path / "net", tmp_path / "signers", units):
        directory.mkdir()
    for unit in ROOT.glob("src/bftkit/admin/deploy/*.service"):
        (units / unit.name).write_text(unit.read_text().replace("/opt/bftkit", sys.prefix) + OVERRIDE)
    (tmp_path / "passwd").write_text("".join(f"{name}:x:{uid}:{uid}::/:/bin/false\n" for name, uid in USERS.items()))
    (tmp_path / "group").write_text("".join(f"{name}:x:{gid}:\n" for name, gid in USERS.items()))
    for name in ("sysinit", "basic", "multi-user"):
        (units / f"{name}.target").write_text("[Unit]\n" + "Wants=bftkit@n0.service\n" * (name == "multi-user"))
    apart = ["unshare", "--pid", "--kill-child", "--mount-proc", "--cgroup", "--uts", "--ipc", "sh", "-ec", BOOT]
    with subprocess.Popen(["sh", "-ec", 'echo $$ > "$0/cgroup.procs"; exec "$@"', group, *apart, tmp_path]) as outer:
        try:
            children = ["pgrep", "--parent", str(outer.pid), "--exact", "systemd"]
            until(lambda: outer.poll() is not None or subprocess.run(children, check=False).returncode == 0)
            manager = Systemd(tmp_path / "net", int(subprocess.check_output(children)))
            until(lambda: manager("is-active basic.target", check=False) == "active")
            yield manager
        finally:
            outer.kill()
            until(lambda: "populated 0" in (group / "cgroup.events").read_text())
            for directory, _, _ in os.walk(group, topdown=False):
                Path(directory).rmdir()


def give(directory: Path, user: str = "bftkit") -> None:
    subprocess.run(["chown", "-R", f"{USERS[user]}:{USERS['bftkit']}", directory], check=True)


def write(systemd: Systemd, **settings) -> str:
    """Write a cluster; return the address of n0."""
    new = systemd.net.with_name("new")
    genesis = write_testnet(new, NewCluster(engine="raft", base_port=0, **settings))
    shutil.copytree(new, systemd.net, dirs_exist_ok=True)
    systemd.net.chmod(0o755)
    for member in genesis.members:
        give(systemd.net / member.name)
    return genesis.members[0].peer_address


@pytest.mark.parametrize("kind", ["member", "observer"])
def test_only_invalid_files_keep_a_node_down(systemd, kind):
    name, address = "n0", write(systemd, replicas=1)
    if kind == "observer":
        systemd("start bftkit@n0")
        name, address = "o1", new_observer(systemd.net / "o1", systemd.net, [address])
        give(systemd.net / "o1")
    unit = f"bftkit@{name}"
    with socket.create_server(split_address(address)):
        systemd(f"start --no-block {unit}")
        until(lambda: systemd.logged(name, "in use"))
    until(lambda: systemd.show(name, "ActiveState") == "active")

    systemd(f"restart {unit}")
    assert systemd.logged(name, '"ready"') == 2

    pid = systemd.show(name, "MainPID")
    systemd(f"reload {unit}")
    until(lambda: systemd.logged(name, '"reloaded"') == 1)
    systemd(f"kill -s HUP {unit}")
    until(lambda: systemd.logged(name, '"reloaded"') == 2)
    fed = systemd.show(name, "WatchdogTimestampMonotonic")
    until(lambda: systemd.show(name, "WatchdogTimestampMonotonic") != fed)
    assert systemd.show(name, "MainPID") == pid

    systemd(f"kill -s STOP {unit}")
    until(lambda: systemd.logged(name, '"ready"') == 3)
    assert systemd.logged(name, "most recent call first")

    (systemd.net / name / "genesis.toml").write_text("nonsense")
    systemd(f"kill --kill-who=main -s TERM {unit}")
    until(lambda: systemd.show(name, "ActiveState") == "failed")
    assert systemd.show(name, "ExecMainStatus") == "2"


def test_a_first_member_waits_without_holding_up_the_boot_and_a_removed_one_stays_down(systemd):
    write(systemd, replicas=2)
    systemd("start multi-user.target")
    until(lambda: "too few members" in systemd.show("n0", "StatusText"))
    assert systemd.show("n0", "ActiveState") == "activating"
    systemd("start bftkit@n0 bftkit@n1")
    assert systemd.show("n0", "NRestarts") == "0"
    assert run(["cluster", "remove", "n1", "--cluster", str(systemd.net), "--timeout", "200"]) == FINE
    until(lambda: systemd.show("n1", "ActiveState") == "inactive")
    assert systemd.logged("n1", '"listening"') == 1


def test_the_start_of_a_member_that_freezes_fails_and_is_not_repeated(systemd):
    write(systemd, replicas=2)
    systemd("start bftkit@n0 bftkit@n1")
    systemd("stop bftkit@n0")
    subprocess.run(["find", systemd.net / "n0/data", "-mindepth", "1", "-delete"], check=True)
    with pytest.raises(AssertionError, match="failed"):
        systemd("start bftkit@n0")
    assert [systemd.show("n0", key) for key in ("ActiveState", "ExecMainStatus")] == ["failed", "4"]


def test_a_signer_of_another_user_is_restarted_unless_its_guard_is_lost(systemd):
    write(systemd, replicas=1)
    directory, unit = systemd.net.with_name("signers") / "n0", "bftkit-signer@n0"
    give(systemd.net / "n0", "root")
    new_signer(directory, systemd.net / "n0", "unix:/run/bftkit-signer/n0/socket")
    give(systemd.net / "n0")
    give(directory, "bftkit-signer")
    systemd(f"start {unit} bftkit@n0")
    systemd(f"kill -s STOP {unit}")
    until(lambda: systemd.logged("n0", "signer is listening") == 2)
    systemd(f"kill -s HUP {unit}")
    systemd("restart bftkit@n0")
    assert systemd(f"show --value -p NRestarts {unit}") == "1"

    shutil.rmtree(directory / "data")
    systemd(f"kill -s KILL {unit}")
    until(lambda: systemd(f"show --value -p ExecMainStatus {unit}") not in ("0", "9"))
    assert systemd(f"show --value -p ExecMainStatus {unit}") == "2"
    until(lambda: systemd(f"is-active {unit}", check=False) == "failed")
