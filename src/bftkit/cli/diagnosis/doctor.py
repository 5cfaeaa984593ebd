"""`bftkit doctor`: check a node or a local network, and say what to do about each problem."""

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import redirect_stdout, suppress
from importlib import import_module
from pathlib import Path

import click
lazy import msgspec

from bftkit.cli.help import Command
from bftkit.cli.home.options import path_argument
from bftkit.cli.main import CHECK_FAILED, FINE
from bftkit.cli.options import emit, json_option, printable, wrapped
from bftkit.errors import ConfigurationError
lazy from bftkit.cli.applications import has_kind, kind_of
lazy from bftkit.cli.home.config import problems_of
lazy from bftkit.ops import Home, homes_at
lazy from bftkit.ops.doctor.examination import CheckResult, examine
lazy from bftkit.ops.doctor.findings import CannotCheck, Finding
lazy from bftkit.ops.doctor.node import Check, ExaminedNode
lazy from bftkit.ops.peers import names_of, with_names

_INDENT = 23
_KIND_CHECKS = {"class": "class_checks", "abci": "abci_checks"}


@click.command(cls=Command)
@path_argument
@json_option
def doctor(path: Path, as_json: bool) -> int:
    """Check a node's files, machine and status, and say what to do about each problem.

    PATH is a home, or a directory of homes. Run the command as the node's user, whether the node runs or not. It
    imports the application, and changes none of the node's files. The exit code is 1 if a check fails.
    """
    homes = homes_at(path)
    with redirect_stdout(sys.stderr):  # the application's module may print
        results = examine(homes, _checks_of, {"config-check": _config_check}, _writes_genesis)
    failures, warnings = (sum(each.severity == severity for each in results) for severity in ("FAIL", "WARN"))
    summary = f"{len({each.check for each in results})} checks; failures: {failures}, warnings: {warnings}"
    names = names_of(homes)
    lines = [printable(with_names(line, names)) for line in _lines(results, len(homes))]
    text = "\n".join(wrapped([*lines, summary], _INDENT))
    emit({"ok": not failures, "results": msgspec.to_builtins(results)}, text, as_json=as_json)
    return CHECK_FAILED if failures else FINE


def _checks_of(home: Home) -> Mapping[str, Check]:
    """Return the checks of a home's kind of application."""
    checks: dict[str, Check] = {"application": _application}
    with suppress(ConfigurationError):
        for key in _KIND_CHECKS.keys() & home.application().keys():
            checks |= import_module(f"{__package__}.{_KIND_CHECKS[key]}").CHECKS
    return checks


def _writes_genesis(home: Home) -> bool:
    return has_kind(home) and kind_of(home).writes_genesis(home)


def _config_check(nodes: Sequence[ExaminedNode]) -> Iterator[Finding]:
    """`bftkit config check` finds no error."""
    for level, name, text in problems_of([node.home for node in nodes]):
        if level == "error":
            yield Finding("FAIL", f"{name}: {text}", "Correct that node's files, and run `bftkit config check`.")
    yield Finding("PASS", "`bftkit config check` finds no error")


def _application(node: ExaminedNode) -> Iterator[Finding]:
    """The application can be imported, and its settings are valid."""
    _ = node.config  # skips the check if the file is invalid
    try:
        if not has_kind(node.home):
            raise CannotCheck("node.toml names no application, so your own program starts the node")
        errors = kind_of(node.home).check(node.home)
    except ConfigurationError as error:
        errors = [str(error)]
    advice = "Install what is missing, or correct [application] in node.toml or the file that it names."
    yield from (Finding("FAIL", each, advice) for each in errors)
    yield Finding("PASS", "the application's settings are valid")


def _lines(results: Sequence[CheckResult], nodes: int) -> Iterator[str]:
    """Yield one line for each check without a problem, and then the problems, with the failures last."""
    by_check: dict[str, list[CheckResult]] = {}
    for each in results:
        by_check.setdefault(each.check, []).append(each)
    for found in by_check.values():
        if all(each.advice == "" for each in found):
            shown = next((each for each in found if each.severity == "PASS"), found[0])
            yield _line(shown, is_named=len({each.text for each in found}) > 1)
    for severity in ("WARN", "FAIL"):
        for each in results:
            if each.severity == severity:
                yield _line(each, is_named=nodes > 1)
                yield " " * _INDENT + each.advice


def _line(result: CheckResult, *, is_named: bool) -> str:
    node = f"{result.node}: " if is_named and result.node else ""
    return f"{result.severity}  {result.check:<16} {node}{result.text}"
