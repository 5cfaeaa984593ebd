"""The report of a test that hangs under xdist."""

import subprocess
import sys

import pytest

from tests.house.sources import ROOT

HANGING = """
import logging, anyio, pytest

async def waits_forever(item):
    logging.warning("the last %s", "words")
    # The timer starts only when this coroutine is suspended, however slow the machine is.
    async def start_timer():
        await anyio.wait_all_tasks_blocked()
        item.ihook.pytest_timeout_set_timer(item=item, settings=type("Settings", (), dict(timeout=0, method="thread")))
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(start_timer)
        await anyio.sleep_forever()

def test_hangs(request):
    anyio.run(waits_forever, request.node)

@pytest.mark.timeout(300, method="thread")
def test_passes():
    pass
"""


@pytest.mark.processes
def test_the_report_of_a_hang_has_the_stacks_the_awaits_and_the_log(tmp_path):
    (file := tmp_path / "test_hanging.py").write_text(HANGING, encoding="utf-8")
    command = [sys.executable, "-m", "pytest", "-n1", "-p", "tests.hangs", "-p", "no:cacheprovider", file]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout
    for expected in ("Timeout after 0 s", "Thread:", "in waits_forever", "the last words", "1 failed, 1 passed"):
        assert expected in output, output
