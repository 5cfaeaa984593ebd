"""The shipped units under a real systemd, which is process 1 in namespaces of its own and knows no other service."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from bftkit.errors import BftkitError
from bftkit.ops import Home, fetch_status, write_deployment
from tests.ops.commands import bftkit
from tests.ops.networks import CLASS, FACTORY, eventually, new_testnet
from tests.outside.programs import program

pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.timeout(900),
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has systemd"),
]

ROOT = Path(__file__).parents[3]
APART = ["unshare", "--pid", "--kill-child", "--mount-proc", "--cgroup", "--uts", "--ipc"]
BOOT = """
mount -t cgroup2 none /sys/fs/cgroup
for kept in /proc/sys /etc; do mount -o bind,ro $kept $kept; done
for file in passwd group; do mount --bind "$0/$file" /etc/$file; done
[ ! -e /dev/console ] || mount --bind /dev/null /dev/console
mount -t tmpfs none /run
mount --bind "$0/var" /var
exec env -i container=test SYSTEMD_UNIT_PATH="$0/systemd" SYSTEMD_GENERATOR_PATH=/none \
    /lib/systemd/systemd --unit=basic.target --log-target=null
"""
USERS = {"root": 0, "bftkit": 901, "bftkit-signer": 902, "bftkit-abci": 903}
OVERRIDE = f"""[Service]
# This Python may lie in a home directory or a temporary one, and there is no journal.
ProtectHome=tmpfs
BindReadOnlyPaths={sys.base_prefix} {sys.prefix} {ROOT}
StandardOutput=append:/var/log/%N
"""
NODE, SIGNER, APPLICATION = "bftkit@n0", "bftkit-signer@n0", "bftkit-abci@n0"


class Systemd:
    """Runs `systemctl` on a machine whose /var is the directory `var`."""

    def __init__(self, var: Path, pid: int) -> None:
        self.var, self.root = var, Path(f"/proc/{pid}/root")
        self._enter = ["nsenter", "--target", str(pid), "--mount", "--pid"]

    def __call__(self, line: str, *, check: bool = True) -> str:
        command = [*self._enter, "systemctl", *line.split()]
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=240)
        assert not (check and done.returncode), done.stderr
        return done.stdout.strip()

    def show(self, unit: str, key: str) -> str:
        return self(f"show --value -p {key} {unit}")

    def log(self, unit: str) -> str:
        return file.read_text() if (file := self.var / "log" / unit).exists() else ""

    def wait(self, unit: str, state: str, *, restarts: int = 0) -> None:
        """Wait until a unit is in a state, after at least so many automatic restarts."""
        eventually(lambda: int(self.show(unit, "NRestarts")) >= restarts and self.show(unit, "ActiveState") == state)


@pytest.fixture
def systemd(tmp_path) -> Iterator[Systemd]:
    program("systemctl")
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    roots = [mount[1] for mount in mounts if mount[2] == "cgroup2" and os.access(mount[1], os.W_OK)]
    if not roots or subprocess.run([*APART, "true"], check=False).returncode:
        pytest.skip("this test needs root, namespaces, and writable control groups of version 2")
    write_deployment(tmp_path)
    units, var = tmp_path / "systemd", tmp_path / "var"
    for name in ("lib", "log", "tmp"):
        (var / name).mkdir(parents=True)
    for unit in units.glob("*.service"):
        text = unit.read_text().replace("/opt/bftkit/abci", "/var/abci").replace("/opt/bftkit", sys.prefix)
        unit.write_text(text.replace("WatchdogSec=120", "WatchdogSec=20") + OVERRIDE)
    for name in ("sysinit", "basic", "multi-user"):
        (units / f"{name}.target").write_text("[Unit]\n" + f"Wants={NODE}.service\n" * (name == "multi-user"))
    (tmp_path / "passwd").write_text("".join(f"{name}:x:{uid}:{uid}::/:/bin/false\n" for name, uid in USERS.items()))
    (tmp_path / "group").write_text("".join(f"{name}:x:{gid}:\n" for name, gid in USERS.items()))
    own = Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip()
    group = Path(roots[0], own, f"bftkit-test-{os.getpid()}")
    group.mkdir()
    join = ["sh", "-ec", 'echo $$ > "$0/cgroup.procs"; exec "$@"', group]
    with subprocess.Popen([*join, *APART, "sh", "-ec", BOOT, tmp_path]) as outer:
        try:
            child = ["pgrep", "--parent", str(outer.pid), "--exact", "systemd"]
            eventually(lambda: outer.poll() is not None or subprocess.run(child, check=False).returncode == 0)
            manager = Systemd(var, int(subprocess.check_output(child)))
            eventually(lambda: manager("is-active basic.target", check=False) == "active")
            yield manager
        finally:
            outer.kill()
            eventually(lambda: "populated 0" in (group / "cgroup.events").read_text())
            for directory, _, _ in os.walk(group, topdown=False):
                Path(directory).rmdir()
            for log in (var / "log").iterdir():
                sys.stdout.write(f"--- {log.name}\n{log.read_text()}")


def give(directory: Path, user: str) -> None:
    subprocess.run(["chown", "-R", f"{USERS[user]}:{USERS[user]}", directory], check=True)


def wait_for_new_blocks(home: Home) -> None:
    def height() -> int:
        with suppress(BftkitError):
            return fetch_status(home).height
        return 0

    first = eventually(height)
    eventually(lambda: height() > first + 1)


def test_only_an_invalid_file_keeps_a_node_down(systemd):
    home, _ = new_testnet(systemd.var / "lib/bftkit", *CLASS, validators=2)  # one node is not a quorum
    home.edit(workers=1)
    give(home.path, "bftkit")
    with socket.create_server(("127.0.0.1", int(home.config().listen.rpartition(":")[2]))):
        systemd("start multi-user.target")  # the boot does not wait for the node
        eventually(lambda: "in use" in systemd.log(NODE))
    systemd.wait(NODE, "active", restarts=1)
    status = (systemd.root / "proc" / systemd.show(NODE, "MainPID") / "status").read_text()
    assert {"Uid:\t901\t901\t901\t901", "NoNewPrivs:\t1", "Seccomp:\t2"} <= set(status.splitlines())

    fed = systemd.show(NODE, "WatchdogTimestampMonotonic")
    eventually(lambda: systemd.show(NODE, "WatchdogTimestampMonotonic") != fed)
    for signal in ("KILL", "STOP"):
        restarts = int(systemd.show(NODE, "NRestarts"))
        systemd(f"kill --kill-who=main --signal={signal} {NODE}")
        systemd.wait(NODE, "active", restarts=restarts + 1)
    assert "most recent call first" in systemd.log(NODE)

    systemd(f"stop {NODE}")
    assert systemd.show(NODE, "Result") == "success"
    home.config_file.write_text("nonsense")
    systemd(f"start --no-block {NODE}")
    systemd.wait(NODE, "failed")
    assert systemd.show(NODE, "ExecMainStatus") == "2"


def test_a_node_votes_through_a_signer_of_another_user(systemd):
    (home,) = new_testnet(systemd.var / "lib/bftkit", *FACTORY, validators=1)
    directory = systemd.var / "lib/bftkit-signer/n0"
    bftkit("signer", "init", directory, "--from", home.path, "--address", "unix:/run/bftkit-signer/n0/socket")
    give(home.path, "bftkit")
    give(directory, "bftkit-signer")
    systemd(f"start {SIGNER} {NODE}")
    wait_for_new_blocks(home)

    systemd(f"kill --signal=KILL {SIGNER}")
    systemd.wait(SIGNER, "active", restarts=1)
    wait_for_new_blocks(home)

    systemd(f"stop {SIGNER}")
    (directory / "votes").unlink()
    systemd(f"start {SIGNER}")
    systemd.wait(SIGNER, "failed")  # a restart would not help
    assert systemd.show(SIGNER, "ExecMainStatus") == "4"
    assert systemd.log(SIGNER).count("lost the record") == 1


def test_an_abci_node_continues_after_its_application_was_killed(systemd):
    (home,) = new_testnet(systemd.var / "lib/bftkit", "--abci", "--block-interval-ms=100", validators=1)
    give(home.path, "bftkit")
    port, script = home.application()["abci"].rpartition(":")[2], systemd.var / "abci/n0"
    script.parent.mkdir()
    script.write_text(f"#!/bin/sh\nexec {sys.executable} {ROOT}/examples/abci_app.py {port} application --no-jail\n")
    script.chmod(0o755)
    systemd(f"start {APPLICATION} {NODE}")
    wait_for_new_blocks(home)

    systemd(f"kill --signal=KILL {APPLICATION}")
    systemd.wait(APPLICATION, "active", restarts=1)
    wait_for_new_blocks(home)
