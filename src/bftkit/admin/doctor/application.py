"""The check that a node will find its application."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from bftkit.admin.doctor.findings import CannotCheck, Observation
from bftkit.admin.doctor.site import LocalNode
from bftkit.replication.replica.settings import declare_name

IMPORT_S = 60.0
"""After this long, a process that still imports the application is killed."""

_PROGRAM = """
import os, sys
from bftkit.errors import ConfigurationError
from bftkit.node.load_application import import_application, name_at
try:
    import_application(sys.argv[1])
except ConfigurationError as error:
    sys.exit(str(error))
print("\\n" + name_at(sys.argv[1]), flush=True)
os._exit(0)  # the module may have started threads
"""


def application(node: LocalNode) -> Iterator[Observation]:
    """The application can be imported in the node's folder, where systemd starts it, and has the cluster's name."""
    name, folder, here = node.config.genesis.cluster.application, node.folder.resolve(), Path.cwd()
    if not name:
        yield Observation("PASS", "the genesis names none: `node run` runs the key-value store")
        return
    if name.startswith("__main__:"):
        raise CannotCheck("it is part of the program that opens the node")
    node.require_here()
    found, problem = _try_import(name, folder)
    found_here, problem_here = (found, problem) if here == folder else _try_import(name, here)
    named, required = found or found_here, node.config.genesis.cluster.required_application()
    way_out = f"Install it for {sys.executable}, or put its module into the node's folder."
    if problem and problem_here:
        yield Observation("FAIL", problem, way_out)
    elif named != required:
        yield Observation(
            "FAIL", f"{name} has the name {named}, and the cluster runs {required}", f"{declare_name(required)}."
        )
    elif problem and not node.is_for_tests:
        yield Observation("WARN", f"{name} is found in {here}, but not in {folder}, where systemd starts it", way_out)
    elif problem or problem_here:
        yield Observation("PASS", f"{name} can be imported if the node is started in {here if problem else folder}")
    else:
        yield Observation("PASS", f"{name} can be imported")


def _try_import(name: str, directory: Path) -> tuple[str, str]:
    """Import the class in a new process, which writes no bytecode; return the application's name, or the problem."""
    command = [sys.executable, "-B", "-P", "-c", _PROGRAM, name]
    done = subprocess.run(
        command, cwd=directory, stdin=subprocess.DEVNULL, capture_output=True, timeout=IMPORT_S, check=False
    )
    if done.returncode == 0:
        return done.stdout.decode(errors="replace").removesuffix("\n").rpartition("\n")[2], ""
    lines = done.stderr.decode(errors="replace").strip().splitlines()
    return "", lines[-1] if lines else f"importing {name} ends the process with code {done.returncode}"
