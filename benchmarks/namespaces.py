"""Network namespaces on one bridge. None has a name or a way out, and all end with the script that has made them."""

import os
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

HUB = "192.0.2.254"
"""The address of the script, in the namespace that has the bridge."""

ISOLATED_PID = "BENCHMARK_ISOLATED_PID"
"""The environment variable that names the process which has a network namespace of its own."""


def isolate(module: str) -> None:
    """Start a script again in a new network namespace, unless that has happened. `unshare` keeps the process ID."""
    if os.environ.get(ISOLATED_PID) != str(os.getpid()):
        command = ["unshare", "--net", *(["--map-root-user"] if os.geteuid() else [])]
        command += [sys.executable, "-m", module, *sys.argv[1:]]
        os.execvpe("unshare", command, os.environ | {ISOLATED_PID: str(os.getpid())})


def configure(prefix: Sequence[str], *commands: str) -> None:
    for command in commands:
        subprocess.run([*prefix, *command.split()], check=True)


def new_namespace(program: Sequence[str], stack: ExitStack) -> subprocess.Popen[bytes]:
    """Return a process in a new namespace, which becomes a program once it gets a line."""
    command = ["unshare", "--net", "sh", "-c", 'echo; read line && exec "$@"', "sh", *program]
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    process = stack.enter_context(subprocess.Popen(command, bufsize=0, start_new_session=True, **pipes))
    stack.callback(process.terminate)
    assert process.stdout
    process.stdout.readline()
    return process


def inside(process: subprocess.Popen[bytes]) -> list[str]:
    """Return the words that run a command in the namespace of a process."""
    return ["nsenter", f"--target={process.pid}", "--net"]
