"""The three examples run under the same commands: a kill, a swap, `doctor`, a backup and the audit log."""

import json
import shutil
import subprocess
import sys
from contextlib import suppress
from itertools import count
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

from bftkit.errors import BftkitError
from bftkit.ops import Home, fetch_status
from tests.docs.pages import ROOT, blocks_of, text_of
from tests.ops.commands import bftkit
from tests.ops.networks import ABCI, eventually

pytestmark = pytest.mark.processes

OWN_NODE = ROOT / "examples/own_node.py"


class OwnNode:
    def options(self, _: Path):
        return "--factory", f"{OWN_NODE}:open_node", "--term-ms=0", *(f"--power=n{each}=100" for each in range(4))

    def write(self, home: Home):
        self._run("send", home, "n1", "1")

    def read(self, home: Home):
        return self._run("accounts", home).partition("\n")[2]

    def _run(self, action, home, *arguments):
        command = [sys.executable, OWN_NODE, action, home.path, *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout


class Abci:
    def __init__(self):
        self._values = count()

    def options(self, _: Path):
        return ABCI

    def write(self, home: Home):
        before = self.read(home)
        assert self._ask(home, f'broadcast_tx_sync?tx="colour={next(self._values)}"')["code"] == 0
        eventually(lambda: self.read(home) != before)

    def read(self, home: Home):
        return self._ask(home, 'abci_query?data="colour"')["response"].get("value")

    def _ask(self, home, request):
        with build_opener(ProxyHandler({})).open(f"http://{home.application()['rpc']}/{request}", timeout=60) as answer:
            return json.load(answer)["result"]


class Bank:
    def options(self, directory: Path):
        (directory / "bank.py").write_text(blocks_of(text_of("README.md"), "python")[-1])
        return "--class", f"{directory / 'bank.py'}:Bank", "--term-ms=0"

    def write(self, home: Home):
        bftkit("call", "--home", home.path, "--timeout=120", "deposit", "eve", 5)

    def read(self, home: Home):
        return bftkit("call", "--home", home.path, "--timeout=120", "balance", "eve")["result"]


def is_true(home, condition):
    with suppress(BftkitError):  # a node on a slow machine may not answer in time
        return condition(fetch_status(home))
    return False


def has_finding(directory, check):
    """Return whether `doctor` complains about a check. Others may warn, for example about a slow disk."""
    results = bftkit("doctor", directory, code=None)["results"]
    return any(each["check"] == check and each["severity"] in ("WARN", "FAIL") for each in results)


@pytest.mark.quick("Bank")
@pytest.mark.parametrize("kind", [OwnNode, Abci, Bank])
def test_an_application_is_operated_with_the_common_commands(networks, tmp_path, kind):
    application = kind()
    network = networks(*application.options(tmp_path))
    first, second, _, last = network.homes
    directory, backup = first.path.parent, tmp_path / "backup"
    network.wait_until_ready()
    application.write(first)

    bftkit("down", last.path, "--kill")
    eventually(lambda: is_true(first, lambda status: status.crash_margin == 0))
    eventually(lambda: has_finding(first.path, "margin"))
    application.write(first)

    bftkit("engine", "swap", "hotstuff", directory)
    eventually(lambda: all(is_true(home, lambda status: status.engine == "hotstuff") for home in network.homes[:3]))
    application.write(first)

    bftkit("backup", "save", first.path, backup)
    bftkit("backup", "verify", backup, "--genesis", last.genesis_file)
    application.write(first)  # the restored node gets this from its peers
    shutil.rmtree(last.data_dir)
    shutil.rmtree(last.path / "application", ignore_errors=True)
    bftkit("backup", "restore", last.path, backup, "--with-application")
    network.start(last)
    network.wait_until_ready()
    eventually(lambda: application.read(last) == application.read(first))
    eventually(lambda: application.write(first) or is_true(first, lambda status: status.crash_margin == 1))

    bftkit("down", second.path, "--kill")
    application.write(first)  # this needs the votes of the restored validator
    network.start(second)
    eventually(lambda: bftkit("doctor", directory, code=None)["ok"])

    bftkit("down", directory)
    assert bftkit("audit", "verify", directory)["ok"]
    actions = {entry["action"] for entry in bftkit("audit", "show", first.path)["entries"]}
    assert {"node.started", "config.applied", "engine.swapped", "backup.saved", "node.stopped"} <= actions
