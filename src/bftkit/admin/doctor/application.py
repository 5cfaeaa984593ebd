"""The check that a node will find its application."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from bftkit.admin.doctor.findings import CannotCheck, Observation
from bftkit.admin.doctor.site import LocalNode

IMPORT_S = 60.0
"""After this long, a process that still imports the application is killed."""

_PROGRAM = """
import os, sys
from bftkit.errors import ConfigurationError
from bftkit.node.load_application import import_application
try:
    import_application(sys.argv[1])
except ConfigurationError as error:
    sys.exit(str(error))
os._exit(0)  # the module may have started threads
"""


def application(node: LocalNode) -> Iterator[Observation]:
    """The application can be imported in the node's folder, the working directory of the systemd unit."""
    name, folder, here = node.config.genesis.cluster.application, node.folder.resolve(), Path.cwd()
    if not name:
        yield Observation("PASS", "the genesis names none: `node run` runs the key-value store")
        return
    if name.startswith("__main__:"):
        raise CannotCheck("it is part of the program that opens the node")
    node.require_here()
    problem = _import_problem(name, folder)
    problem_here = problem if here == folder else _import_problem(name, here)
    way_out = f"Install it for {sys.executable}, or put its module into the node's folder."
    if problem and problem_here:
        yield Observation("FAIL", problem, way_out)
    elif problem and not node.is_for_tests:
        yield Observation("WARN", f"{name} is found in {here}, but not in {folder}, where systemd starts it", way_out)
    elif problem or problem_here:
        yield Observation("PASS", f"{name} can be imported if the node is started in {here if problem else folder}")
    else:
        yield Observation("PASS", f"{name} can be imported")


def _import_problem(name: str, directory: Path) -> str:
    """Return why a new process in this directory cannot import the class, or nothing. It writes no bytecode."""
    command = [sys.executable, "-B", "-P", "-c", _PROGRAM, name]
    done = subprocess.run(
        command, cwd=directory, stdin=subprocess.DEVNULL, capture_output=True, timeout=IMPORT_S, check=False
    )
    if done.returncode == 0:
        return ""
    lines = done.stderr.decode(errors="replace").strip().splitlines()
    return lines[-1] if lines else f"importing {name} ends the process with code {done.returncode}"
