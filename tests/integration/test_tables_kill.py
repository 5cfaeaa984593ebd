"""SIGKILL at every failpoint of a member with a typed state: every acknowledged command is there, exactly once."""

import os
import re
import signal
import subprocess
import sys

import anyio
import pytest

from bftkit.node.failpoints.failpoints import VARIABLE
from bftkit.node.failpoints.registry import registered
from tests.admin.backup.clusters import running
from tests.integration.tables import ACCOUNTS, BankNet, deposit
from tests.node.state.clusters import INTERVAL, PATIENCE_S, Bank, snapshot_position, until

pytestmark = [pytest.mark.anyio, pytest.mark.processes]

NAMES = [point.name for point in registered() if not point.name.startswith("signer.")]
"""A signer is a process of its own, which `tests/node/signing` kills."""


def named(pattern: str) -> list[str]:
    return [name for name in NAMES if re.search(pattern, name)]


AT_FIRST_START = named(r"first_start|^directory\.|^mark.*(rename|directory)")
IN_A_GROUP = named(r"^driver.before_(send|flush)|_install")

QUICK = {
    ("alone", "database.before_write", 3),
    ("alone", "snapshot.after_rename", 1),
    ("repair", "database.before_remove", 1),
}
CASES = [
    *(("first start", name, 1) for name in AT_FIRST_START + named("^database")),
    *(("alone", name, 1) for name in NAMES if name not in AT_FIRST_START + IN_A_GROUP),
    *(("alone", name, 3) for name in named("^database.*(write|fsync)|^application.*(apply|commit|snapshot|reply)")),
    *(("install", name, 1) for name in IN_A_GROUP + named("^database.*(write|fsync)|^snapshot(?!.*remove)")),
    *(("install", name, 3) for name in named("^database.*remove")),
    *(("repair", name, 1) for name in named("_install|^database|^snapshot.*rename")),
    *(("repair", name, 2) for name in named("^database.*(write|remove)")),
    # The first writes stage the fetched nodes, and the following writes graft them.
    *((story, "database.after_write", hit) for story in ("install", "repair") for hit in range(3, 6)),
]
"""What the member does, the failpoint, and at which of its hits the process is killed."""


@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio"


def test_every_failpoint_has_a_case():
    assert {name for _, name, _ in CASES} == set(NAMES)


async def prepare(net: BankNet, story: str) -> int:
    """Give n0 a past, and stop it; return the number of deposits."""
    async with net.client() as client:
        await client.within(PATIENCE_S).call(Bank.open, ACCOUNTS, "x" * 200)
        made = await deposit(client, 6 * INTERVAL)
        await until(lambda: snapshot_position(net.nodes["n0"]))
        await net.stop("n0")
        if story == "repair":
            (net.directory / "n0/data/state/a.sqlite").unlink()
        return await deposit(client, 16 * INTERVAL) if story == "install" else made


@pytest.mark.parametrize(
    ("story", "name", "hit"), [pytest.param(*case, marks=() if case in QUICK else pytest.mark.slow) for case in CASES]
)
async def test_a_kill_loses_no_command_and_repeats_none(tmp_path, story, name, hit):
    net = BankNet(tmp_path / "net", replicas=3 if story in ("install", "repair") else 1)
    if story == "first start":
        net.names = []
    async with running(net):
        made = await prepare(net, story) if net.names else 0
        command = [sys.executable, "-m", "tests.integration.tables", str(net.directory / "n0")]
        environment = {**os.environ, VARIABLE: f"{name}=kill@{hit}"}
        with subprocess.Popen(command, env=environment) as process:

            async def restart() -> None:
                await until(lambda: process.poll() is not None)
                assert process.returncode == -signal.SIGKILL
                await net.start("n0")

            try:
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(restart)
                    if story != "alone":
                        await until(lambda: "n0" in net.nodes)
                    async with net.client() as client:
                        calls = client.within(PATIENCE_S)
                        if not made:
                            await calls.call(Bank.open, ACCOUNTS, "x" * 200)
                        # The call that the kill interrupts is sent again to the next run.
                        while "n0" not in net.nodes:
                            made += 1
                            assert await calls.call(Bank.deposit, made % ACCOUNTS, "x" * 2_000) == made
                        made += INTERVAL
                        assert await deposit(client, INTERVAL) == made
            finally:
                process.kill()
        await net.until_equal()
        assert await net.nodes["n0"].within(PATIENCE_S).call(Bank.totals) == (ACCOUNTS, made, made)
        assert story in ("repair", "install") or not net.nodes["n0"].runtime.damage
