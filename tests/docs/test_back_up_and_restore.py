"""The page about backups is run, word for word, on real processes."""

from __future__ import annotations

import json
import subprocess
import time
from datetime import datetime
from pathlib import Path

import pytest

from tests.test_howto import BLOCK, COMMANDS, ROOT, run_console


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.network
def test_the_page_about_backups(tmp_path: Path) -> None:
    def bftkit(line: str) -> str:
        command = [*COMMANDS["bftkit"], *line.split()]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 0 or line.startswith("down"), f"{line}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    page = (ROOT / "docs" / "howto" / "back-up-and-restore.md").read_text(encoding="utf-8")
    try:
        assert sum(run_console(text, tmp_path) for language, text in BLOCK.findall(page) if language == "console") == 15
        record = json.loads((tmp_path / "net" / "last-backup.json").read_text(encoding="utf-8"))
        assert datetime.fromisoformat(record["at"]).tzinfo is not None
        assert Path(record["file"]).name == "newest.backup"

        bftkit("up rescue --detach")
        assert json.loads(bftkit("submit put size large --cluster rescue --json"))["height"] > record["height"]
        # A member that joins later has no backup, and gets the state from the others.
        bftkit("cluster add n4 --cluster rescue")
        bftkit("up rescue/n4 --detach")
        deadline = time.monotonic() + 120
        while json.loads(bftkit("engine history --cluster rescue --json"))["epoch"] < 2:
            assert time.monotonic() < deadline
        assert "blue" in bftkit("query get colour --cluster rescue")
        bftkit("engine history --export rescue/chain.json --cluster rescue")
        assert json.loads(bftkit("verify-chain rescue/chain.json --json"))["anchored"]
        bftkit("down rescue")
        assert json.loads(bftkit("snapshot save late.backup --from-folder rescue/n4 --replay --json"))["epoch"] >= 1
    finally:
        for folder in ("net", "clone", "rescue"):
            bftkit(f"down {folder}")
