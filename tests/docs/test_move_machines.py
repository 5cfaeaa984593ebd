"""The page about moving machines is run, word for word but for its ports."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from bftkit.admin.testnet import choose_ports

PAGE = Path(__file__).resolve().parents[2] / "docs" / "howto" / "move-machines.md"


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the page uses GNU sed, and addresses beside 127.0.0.1")
def test_the_page_runs(tmp_path: Path) -> None:
    port, client_port = choose_ports(0, 2)
    page = PAGE.read_text(encoding="utf-8").replace(":27200", f":{port}").replace(":27201", f":{client_port}")
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "NO_COLOR": "1"}

    def run(line: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["/bin/sh", "-c", line],
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )

    printed = {}
    try:
        for line in re.findall(r"^\$ (.*)$", page, re.MULTILINE):
            done = run(line)
            assert done.returncode == 0, f"{line}\n{done.stdout}\n{done.stderr}"
            printed[line] = done.stdout
    finally:
        run("bftkit down net")
    assert f'"127.0.0.12:{client_port}"' in printed["bftkit cluster status --json"]
    assert "blue" in printed["bftkit query get colour"]
