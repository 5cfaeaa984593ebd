"""`bftkit audit`: show and verify audit logs."""

from pathlib import Path
lazy import os
lazy from collections import deque
lazy from heapq import merge

import click
lazy import msgspec

from bftkit.cli.home.options import DIRECTORY
from bftkit.cli.main import CHECK_FAILED, FINE, CommandGroup
from bftkit.cli.options import Decorator, Integer, emit, json_option, printable
from bftkit.errors import ConfigurationError
lazy from bftkit.ops import Home, homes_at
lazy from bftkit.ops.audit.entry import CONTROLS, Anchor, AuditEntry
lazy from bftkit.ops.audit.verify import AuditVerdict, Blocks, log_files, read_entries, read_files, verify_log
lazy from bftkit.ops.peers import names_of, with_names

paths_argument: Decorator = click.argument("paths", nargs=-1, type=DIRECTORY)


@click.group(cls=CommandGroup)
def audit() -> None:
    """Show and verify the log of who has changed a node or its chain."""


def _logs(paths: tuple[Path, ...]) -> list[Path]:
    """Return the directory of each audit log. A node that has run must have one, so a deleted log is among them."""
    logs: list[Path] = []
    for path in paths or [Path(os.environ.get("BFTKIT_HOME") or ".")]:
        if log_files(path):
            logs.append(path.absolute())
        else:
            logs += [home.audit_dir for home in homes_at(path) if home.audit_dir.exists() or home.data_dir.exists()]
    if not logs:
        raise ConfigurationError("there is no audit log yet; `bftkit node run` and `operate` write one")
    return list(dict.fromkeys(logs))


@audit.command()
@paths_argument
@click.option(
    "--anchor",
    "anchors",
    multiple=True,
    metavar="NUMBER:DIGEST",
    help="An anchor that this command or the node has printed earlier, and that the one log must still contain. "
    "May be repeated.",
)
@json_option
def verify(paths: tuple[Path, ...], anchors: tuple[str, ...], as_json: bool) -> int:
    """Verify the hash chains of audit logs, and print the anchor of each last entry.

    Each of PATHS is a home, a directory of homes, or a copy of a home's directory `audit`. Several logs are also
    compared with each other. Keep the anchors on another machine: only they reveal a log that was cut off or
    rewritten. The exit code is 1 if a log is invalid.
    """
    noted, logs, blocks = [*map(Anchor.parse, anchors)], _logs(paths), Blocks()
    if noted and len(logs) > 1:
        raise click.UsageError("An anchor belongs to one log: name only that node's home.")
    verdicts = [verify_log(str(log), read_files(log), noted, blocks) for log in logs]
    is_valid = not any(verdict.problem for verdict in verdicts)
    text = "\n".join(printable(_verdict_text(verdict)) for verdict in verdicts)
    emit({"ok": is_valid, "logs": msgspec.to_builtins(verdicts)}, text, as_json=as_json)
    return FINE if is_valid else CHECK_FAILED


def _verdict_text(verdict: AuditVerdict) -> str:
    if verdict.problem is not None:
        place = f" at {verdict.file}, line {verdict.line}" if verdict.file else ""
        return f"{verdict.log}: INVALID{place}: {verdict.problem}"
    torn = f"; an unfinished line of {verdict.unfinished_bytes:,} bytes follows" if verdict.unfinished_bytes else ""
    return f"{verdict.log}: valid from entry {verdict.first}, anchor {verdict.anchor}{torn}"


@audit.command()
@paths_argument
@click.option(
    "--action",
    "actions",
    multiple=True,
    metavar="ACTION",
    help="Show only this kind of entry, such as engine.swapped. May be repeated.",
)
@click.option("--last", type=Integer(min=1), metavar="N", help="Show only the newest N entries.")
@json_option
def show(paths: tuple[Path, ...], actions: tuple[str, ...], last: int | None, as_json: bool) -> int:
    """Print the entries of audit logs, oldest first.

    Each of PATHS is a home, a directory of homes, or a copy of a home's directory `audit`. Invalid lines are counted,
    and make the exit code 1. Only `audit verify` finds missing lines.
    """
    if unknown := [action for action in actions if action not in CONTROLS]:
        raise click.UsageError(f"There is no action {unknown[0]!r}. The actions are {', '.join(CONTROLS)}.")
    invalid, logs = 0, []
    for log in (directories := _logs(paths)):
        logs.append(chosen := deque["AuditEntry"](maxlen=last))
        for entry in read_entries(log):
            if entry is None:
                invalid += 1
            elif not actions or entry.action in actions:
                chosen.append(entry)
    entries = list(deque(merge(*logs, key=lambda entry: entry.time), maxlen=last))  # each log keeps its own order
    names = names_of(home for log in directories if (home := Home(log.parent)).config_file.exists())
    lines = [printable(with_names(_entry_text(entry), names)) for entry in entries]
    lines += [f"invalid lines: {invalid:,}; run `bftkit audit verify`"] if invalid else []
    emit({"entries": msgspec.to_builtins(entries), "invalid": invalid}, "\n".join(lines), as_json=as_json)
    return CHECK_FAILED if invalid else FINE


def _entry_text(entry: AuditEntry) -> str:
    actors = ", ".join(f"{actor.kind} {actor.name or actor.key[:12]}" for actor in entry.actors)
    notes = [actors, "" if entry.outcome == "done" else entry.outcome]
    notes += [f"and {more} more like it" for more in [entry.details.get("suppressed")] if more]
    suffix = f" ({'; '.join(filter(None, notes))})" if any(notes) else ""
    return f"{entry.time:%Y-%m-%d %H:%M:%S}Z  {entry.node}  {entry.action:<18}  {entry.text}{suffix}"
