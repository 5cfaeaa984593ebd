"""The page on `doctor`: the table has the checks of the code, and the commands work beside running nodes."""

import json
import re
from contextlib import AsyncExitStack
from pathlib import Path

import anyio.to_thread
import pytest

from bftkit import Node
from bftkit.admin.doctor import disk, files, findings, machine, members
from bftkit.admin.doctor.examination import CHECKS
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.batteries.counter import Counter
from bftkit.cli.main import CHECK_FAILED, FINE, run
from tests.admin.doctor.patients import edit

DOCS = Path(__file__).parents[2] / "docs"
ROWS = dict(re.findall(r"^\| `([a-z-]+)` \|(.*)", (DOCS / "operate/doctor.md").read_text(encoding="utf-8"), re.M))
COMMANDS = ("doctor net/n0", "doctor --cluster net", "doctor --cluster net --json")


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture
def net(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("BFTKIT_CLUSTER", raising=False)
    monkeypatch.setattr(disk, "UNUSABLE_SYNC_MS", 10**6)  # this machine may be slow
    write_testnet(tmp_path / "net", NewCluster(base_port=0))
    return tmp_path / "net"


def test_the_table_has_every_check_with_the_thresholds_of_the_code():
    assert list(ROWS) == [check.code for check in CHECKS]
    thresholds = {
        "open-files": (machine.TARGET_OPEN_FILES, machine.MIN_OPEN_FILES),
        "certificate": (findings.EXPIRY_WARNING_DAYS, findings.URGENT_DAYS),
        "disk-sync": (disk.SLOW_SYNC_MS, disk.UNUSABLE_SYNC_MS),
        "lag": (members.LAG_HEIGHTS, 1),
        "clock-skew": (members.SKEW_S, members.WRONG_CLOCK_S),
        "backup": (files.OLD_BACKUP.total_seconds() // 3600, files.STALE_BACKUP.days),
    }
    for code, numbers in thresholds.items():
        assert tuple(map(int, re.findall(r"\d+", ROWS[code].replace(",0", "0")))) == numbers


@pytest.mark.network
def test_before_the_first_start_nothing_fails_and_no_file_changes(net, capsys):
    def contents():
        return {path: path.is_file() and path.read_bytes() for path in net.rglob("*")}

    before = contents()
    assert run(COMMANDS[0].split()) == FINE
    assert contents() == before
    capsys.readouterr()
    (net / "n0/keys/consensus.key").chmod(0o644)
    assert run(["doctor"]) == CHECK_FAILED
    shown = capsys.readouterr().out
    assert "FAIL  file-modes" in shown
    assert max(map(len, shown.splitlines())) <= 80


@pytest.mark.anyio
@pytest.mark.network
async def test_beside_running_nodes_the_commands_pass_and_leave_no_trace(net, capsys):
    for directory in net.glob("n[01]"):
        edit(directory / "bftkit.toml", 'failure_domain = ""', 'failure_domain = "rack-1"')
    async with AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(Node.open(directory, Counter())) for directory in sorted(net.glob("n?"))
        ]
        for node in nodes:
            await node.within(60).call(Counter.add, 1)
        before = [(await node.status()).audit.sequence for node in nodes]
        for command in COMMANDS:
            capsys.readouterr()
            assert await anyio.to_thread.run_sync(run, [*command.split(), "--timeout", "60"]) == FINE
        assert [(await node.status()).audit.sequence for node in nodes] == before
    document = json.loads(capsys.readouterr().out)
    found = {check["code"]: check for check in document["checks"]}
    assert document["ok"]
    assert {code for code in found if found[code]["status"] == "SKIP"} <= {"clock-sync", "peers", "snapshots"}
    assert "1 more may fail" in found["quorum"]["evidence"]
    assert "n0, n1, n2 and n3 are on one machine" in found["failure-domains"]["evidence"]
    assert "n0 and n1 are in rack-1" in found["failure-domains"]["evidence"]
    assert "it runs" in found["listen"]["evidence"]


@pytest.mark.processes
@pytest.mark.page("docs/operate/doctor.md")
@pytest.mark.slow
def test_the_page_for_operators_runs_however_slow_the_disk_is(page):
    (page.directory / "patient.py").write_text(
        "import sys\n"
        "from bftkit.admin.doctor import disk\n"
        "from bftkit.cli.main import run\n"
        "disk.UNUSABLE_SYNC_MS = 10**6\n"
        "sys.exit(run(['doctor', '--timeout', '60', *sys.argv[1:]]))\n"
    )
    page.replacements["bftkit doctor"] = "python patient.py"
    page.run()
