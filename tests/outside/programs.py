"""The programs of other projects that these tests need."""

import os
import shutil
import subprocess

import pytest


def program(name: str) -> str:
    """Return the path of a program, or fail the test."""
    return shutil.which(name) or pytest.fail(f"this test needs the program {name}")


def isolated(command: list[str]) -> list[str]:
    """Return a command that runs another one in a new network namespace. Skip the test if there can be none."""
    unshare = ["unshare", "--net", *(["--map-root-user"] if os.geteuid() else [])]
    if missing := [tool for tool in ("unshare", "ip") if shutil.which(tool) is None]:
        pytest.skip(f"these programs of util-linux and iproute2 are missing: {', '.join(missing)}")
    trial = subprocess.run([*unshare, "true"], capture_output=True, text=True, check=False)
    if trial.returncode:
        pytest.skip(f"this system allows no network namespaces: {trial.stderr.strip()}")
    return [*unshare, *command]
