"""`bftkit node run`: run one node in the foreground, as systemd or a container does."""

import errno
import gc
import logging
import os
import select
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import IO

import click

from bftkit.cli.home.options import home_argument, log_format_option, one_home
from bftkit.cli.main import CHECK_FAILED, UNSAFE, USAGE, CommandGroup, describe, is_damage
from bftkit.cli.options import Integer, emit, json_option
from bftkit.cli.signals import run_until_signal, until_signal
from bftkit.errors import (
    ApplicationError,
    BftkitError,
    ConfigurationError,
    EngineError,
    KeyUnavailable,
    UnsupportedFormat,
)
from bftkit.log_lines import log_to_stderr
from bftkit.platform import raise_open_file_limit, start_group_guard
from bftkit.spool import FLUSH_S
from bftkit.streams import unblock_streams
lazy from bftkit.cli.applications import kind_of
lazy from bftkit.ops import Home, Kind, lost_data, operate, rotation
lazy from bftkit.ops.backups import end_restore
lazy from bftkit.ops.ending import note_ending
lazy from bftkit.ops.halting import until_halt
lazy from bftkit.ops.health.disk_space import DiskSpace

OPEN_FILES = 65_536
"""Number of file descriptors that a node asks for, because its callers and peers may take thousands."""

APPLICATION_STOP_S = 10.0
"""How long an application's process may take to stop before it is killed, in seconds."""

LOG_BYTES, LOG_CHECK_S = 64 << 20, 10.0
"""The size at which node.log is rotated, and the interval at which it is measured, in seconds."""

LINE_BYTES = 64 << 10
"""The length at which a line of the application's output is passed on although it has not ended."""

PARENT_CHECK_S = 5.0
"""Interval at which a node looks whether its parent has ended although its standard input is open, in seconds."""

STARTING_ALLOCATIONS = 1_000_000
"""Number of new objects after which a node that is starting collects garbage, of which its imports leave little."""

_EXIT_CODES: tuple[tuple[type[Exception] | tuple[type[Exception], ...], int], ...] = (
    (KeyUnavailable, CHECK_FAILED),  # an HSM or a signer may return
    ((ConfigurationError, EngineError, UnsupportedFormat), USAGE),
)
_logger = logging.getLogger("bftkit.node")


@click.group(cls=CommandGroup)
def node() -> None:
    """Run one node."""


@node.command("run")
@home_argument
@log_format_option
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"]),
    default="info",
    show_default=True,
    help="The lowest level that is logged.",
)
@click.option("--with-application", is_flag=True, help="Also run the application's `command`, if node.toml has one.")
@click.option("--parent", type=Integer(min=1), hidden=True, help="Stop when this parent process has ended.")
def run_node(path: Path, log_format: str, log_level: str, with_application: bool, parent: int | None) -> int:
    """Run a node until Ctrl-C or SIGTERM.

    The exit code is 0 after a signal or at `halt_height`, and 1 after a failure that a restart may cure. A restart does
    not help after 2, which means an invalid setting or file, or after 4, which means that the node's data is damaged or
    lost, or has diverged.
    """
    unblock_streams()
    with log_to_stderr(as_json=log_format == "json", level=log_level.upper()), until_signal(), ExitStack() as starting:
        starting.callback(gc.set_threshold, *gc.get_threshold())
        gc.set_threshold(STARTING_ALLOCATIONS)
        try:
            home = one_home(path)
            with home.claim() as report_start:
                _note_end(home, partial(_run, home, with_application, parent, starting.close, report_start))
        except Exception as error:
            text = describe(error)
            # An application's exception is the cause of ours, and its author needs the traceback.
            traced = error.__cause__ if isinstance(error, ApplicationError) else error
            is_plain = traced is None or isinstance(traced, BftkitError | OSError)
            _logger.critical("%s", text, exc_info=None if is_plain else traced, extra={"event": "failed"})
            return exit_code_of(error)
    return 0


@node.command("accept-risk")
@home_argument
@json_option
def accept_risk(path: Path, as_json: bool) -> None:
    """Let a stopped validator sign again, although its data was lost or set back.

    The key may then sign two different blocks at one height. That forks the chain if the other validators are too few
    to outvote it. Use this command only if the right data directory is gone, and nobody relies on what the key has
    signed there, or the other nodes still have those blocks. It holds for the next start, and not for a later loss.
    """
    lost_data.accept_risk(home := one_home(path))
    text = f"{home.name} will vote again once it has caught up with a quorum, and may then sign twice"
    emit({"name": home.name, "public_key": home.public_key().hex()}, text, as_json=as_json)


def exit_code_of(error: Exception) -> int:
    """Return the exit code of a node that has failed, which tells a service manager whether to restart it."""
    if is_damage(error):
        return UNSAFE
    if isinstance(error.__cause__, OSError) and error.__cause__.errno in (errno.EADDRINUSE, errno.EADDRNOTAVAIL):
        return CHECK_FAILED  # the port's last user may be about to end, or the interface about to appear
    return next((code for kinds, code in _EXIT_CODES if isinstance(error, kinds)), CHECK_FAILED)


def _note_end(home: Home, run: Callable[[], int]) -> None:
    """Run a node, and note for `status` and `doctor` how it ends. `run` returns as `_serve` does."""
    note_ending(home, "killed")  # unless another note follows
    try:
        height = run()
    except KeyboardInterrupt:
        note_ending(home, "stopped", "the node has stopped")
        raise
    except Exception as error:
        note_ending(home, "failed", f"the node has failed with the exit code {exit_code_of(error)}: {describe(error)}")
        raise
    if height:
        text = f"the node has stopped at its halt height {height}"
        _logger.info("%s; raise or remove halt_height to go on", text, extra={"event": "halted"})
        note_ending(home, "halted", text, height)
    else:
        note_ending(home, "stopped", "the node has stopped itself")


def _run(home: Home, with_application: bool, parent: int | None, *after_start: Callable[[], object]) -> int:
    kind = kind_of(home)
    raise_open_file_limit(OPEN_FILES)
    with beside(home, kind.command(home) if with_application else None):
        if parent is not None:
            threading.Thread(target=_stop_after, args=(parent,), name="parent watcher", daemon=True).start()
        threading.Thread(target=_limit_log, args=(home,), name="log rotation", daemon=True).start()
        return run_until_signal(partial(_serve, home, kind, *after_start), use_uvloop=find_spec("uvloop") is not None)


async def _serve(home: Home, kind: Kind, *after_start: Callable[[], object]) -> int:
    """Run a node until it ends by itself. Return its halt height if it has reached that, and otherwise 0."""
    lost_data.watermark_from_audit_log(home)
    while True:
        is_due = False  # the halt height ends the block
        if rotation.change_over(home):
            _logger.info("changed over to the key %s", home.public_key().hex(), extra={"event": "key-rotated"})
        call_key = rotation.published_call_key(home)
        async with kind.open(home) as validator, operate(validator, home), until_halt(validator):
            end_restore(home)  # the start has completed it, if it was interrupted
            for step in after_start:
                step()
            after_start = ()
            await rotation.wait_until_due(validator, home, call_key)
            is_due = True
        if not is_due:
            halt_height = validator.config.halt_height
            return halt_height if validator.status().height >= halt_height else 0


def _limit_log(home: Home) -> None:
    """Rotate node.log for as long as it is this process's standard error."""
    with suppress(OSError):
        while os.path.samestat(os.fstat(2), home.log_file.stat()):
            with suppress(OSError):  # a full disk may have room later
                rotate_log(home.log_file, LOG_BYTES)
            time.sleep(LOG_CHECK_S)


def rotate_log(file: Path, limit: int) -> None:
    """Move the content of a long log to FILE.1. The file stays, because the application also appends to it."""
    if (size := file.stat().st_size) <= limit:
        return
    (copy := Path(f"{file}.1")).unlink(missing_ok=True)
    space = DiskSpace.of(file.parent)
    if has_room := space.free - size > 2 * space.stop_below:
        shutil.copy(file, copy)
    os.truncate(file, 0)
    if not has_room:  # the copy would stop the node
        text = "dropped %d bytes of this log, because the disk has %s"
        _logger.warning(text, size, space, extra={"event": "log-lost"})


def _stop_after(parent: int) -> None:
    """Stop this process when its parent has ended. That closes standard input, unless a fork of the parent lives on."""
    while os.getppid() == parent:
        if select.select([0], [], [], PARENT_CHECK_S)[0]:
            time.sleep(0.1)  # a process closes its files before it ends
    os.kill(os.getpid(), signal.SIGTERM)


@contextmanager
def beside(home: Home, command: list[str] | None) -> Iterator[None]:
    """Run an application's process for the duration of the block, with its output in this process's standard error."""
    if command is None:
        yield
        return
    # Ctrl-C must not end the application within a block, so it has a process group of its own. Without the guard,
    # it would keep its port if this process is killed.
    with start_group_guard() as guard:
        try:
            process = subprocess.Popen(
                command,
                cwd=home.path,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                process_group=guard.pid,
            )
        except OSError as error:
            raise ConfigurationError(f"cannot start the application {command[0]}: {error.strerror}") from error
        copier = threading.Thread(target=_copy_output, args=(process.stdout,), name="application output", daemon=True)
        copier.start()
        try:
            yield
        finally:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(APPLICATION_STOP_S)
            process.kill()
            process.wait()
            guard.communicate()  # ends the application's children, which may hold its output open
            copier.join(FLUSH_S)


def _copy_output(output: IO[bytes]) -> None:
    """Pass an application's lines on to `sys.stderr`. With the descriptor, it would wait for a stalled reader."""
    with output:
        while line := output.readline(LINE_BYTES):
            sys.stderr.write(line.decode(errors="backslashreplace"))
