"""`bftkit check-app`: check that a state machine is deterministic."""

from pathlib import Path
from typing import Any

import click
import msgspec

from bftkit.cli.help import Command
from bftkit.cli.main import CHECK_FAILED, FINE
from bftkit.cli.options import Integer, emit, encode_lines, genesis_argument_option, json_option, lines_of, printable
from bftkit.errors import ConfigurationError
lazy from bftkit.apps.replicated import Governance
lazy from bftkit.apps.replicated.loading import load_application
lazy from bftkit.apps.replicated.model.machine import TypedMachine
lazy from bftkit.apps.replicated.model.schema import changes, differences
lazy from bftkit.cli.replicated.options import Target
lazy from bftkit.ops import homes_at
lazy from bftkit.testing.determinism.check import ApplicationFinding, ApplicationVerdict, check_application
lazy from bftkit.testing.determinism.conditions import CAUSES

KEYS_SHOWN = 10
NUMBERS = 10
"""Number of values substituted for {n} in a command file."""
EFFECTS = {
    "result": "has different results",
    "event": "emits different events",
    "state": "leads to different states",
    "migration": "the @migration, or a command of the previous version, leads to different states",
    "exception": "stops its node in some runs only",
    "mistake": "fails, or a timer or a hook in its block does",
    "overflow": "exceeds the recursion limit, which nodes reach at different depths",
    "raises": "stops its node: any caller can submit it, and every node that executes it stops",
}
"""Description of each possible `effect` of a finding."""


@click.command("check-app", cls=Command)
@click.argument("application", metavar="MODULE:CLASS")
@click.option(
    "--commands",
    "source",
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    help="A file of commands to execute first. Each line has the name of a method, followed by its arguments.",
)
@click.option(
    "--count",
    default=300,
    show_default=True,
    type=click.IntRange(1, 1_000_000),
    help="Minimum number of commands. Random commands make up any shortfall.",
)
@click.option(
    "--seed",
    default=0,
    show_default=True,
    type=Integer(0),
    help="Seed for the generated commands.",
)
@click.option(
    "--cluster",
    metavar="PATH|URL",
    help="First compare the class with the schema of a running chain: a home, a local network, or a node's URL with "
    "the token in $BFTKIT_TOKEN.",
)
@genesis_argument_option
@json_option
def check_app(
    *,
    application: str,
    source: Path | None,
    count: int,
    seed: int,
    cluster: str | None,
    genesis_arguments: dict[str, Any],
    as_json: bool,
) -> int:
    """Check that the replicated class MODULE:CLASS is deterministic.

    Runs the same commands under different hash seeds, clocks, time zones and locales, with snapshots and restarts in
    between. With a home as --cluster, the genesis arguments default to those of that home.
    """
    machine = load_application(application)
    compared, lines = dict[str, Any](), list[str]()
    if cluster is not None:
        differences, changes, founding = _compare(machine, cluster)
        compared = {"schema": {"differences": differences, "changes": changes}}
        if differences:
            text = "\n  ".join(map(printable, [f"{application} cannot run on this chain:", *differences]))
            emit({"ok": False} | compared, text, as_json=as_json)
            return CHECK_FAILED
        verdict_line = "can upgrade this chain; the upgrade" if changes else "has the schema of this chain"
        lines = ["\n  ".join(map(printable, [f"{application} {verdict_line}", *changes]))]
        genesis_arguments = founding | genesis_arguments
    commands = [] if source is None else encode_lines(machine, lines_of(source), NUMBERS)
    verdict = check_application(application, commands, count=count, seed=seed, genesis_arguments=genesis_arguments)
    emit(_document(verdict, machine) | compared, "\n".join([*lines, _text(verdict, machine)]), as_json=as_json)
    return FINE if verdict.ok else CHECK_FAILED


def _compare(machine: TypedMachine, place: str) -> tuple[list[str], list[str], dict[str, Any]]:
    """Return why a node would refuse the class, what the next upgrade would change, and the genesis arguments."""
    target = Target(urls=(place,)) if "://" in place else Target(home=Path(place))
    with target.client() as client:
        client.call(Governance.status)  # its barrier brings the node to the active version
        schema, name = client.schema(target.timeout), client.status(timeout=target.timeout)["application"]
    given = homes_at(target.path)[0].application().get("genesis_arguments", {}) if target.path else {}
    taken = {parameter for _, each in machine.interface.genesis for parameter in each.parameters}
    founding = {key: value for key, value in given.items() if key in taken}
    if name != machine.interface.program.name:
        return [f"the chain's application is named {name}, not {machine.interface.program.name}"], [], founding
    try:
        machine.schema.program_for(schema)
    except ConfigurationError as error:
        return [str(error)], [], founding
    if (following := machine.schema.programs.get(schema.version + 1)) is None:
        return [], [], founding
    found = [*differences(schema, following.schema)]
    return found, [f"sets the version to {following.version}", *changes(schema, following.schema)], founding


def _document(verdict: ApplicationVerdict, machine: TypedMachine) -> dict[str, Any]:
    found = verdict.finding
    return {
        "ok": verdict.ok,
        **msgspec.structs.asdict(verdict),
        "finding": None
        if found is None
        else {
            "effect": found.effect,
            "number": found.number,
            "command": _call_text(found.command, machine),
            "batch": found.batch,
            "detail": found.detail,
            "keys": [_readable(key) for key in found.keys],
            "cause": found.cause or None,
            "hint": _hint(found) or None,
        },
    }


def _text(verdict: ApplicationVerdict, machine: TypedMachine) -> str:
    found, name, count = verdict.finding, verdict.application, verdict.commands
    lines: list[str] = []
    for kind, number in sorted(verdict.raised.items()):
        lines.append(f"{number} of {count} commands raised {kind}")
        if kind in verdict.examples:
            lines.append(f"  example: {verdict.examples[kind]}")
    lines += [f"warning: {warning}" for warning in verdict.warnings]
    if verdict.ok:
        return "\n".join([f"{name} is deterministic for {count} commands in all tested environments", *lines])
    if found is None and verdict.migration_error:
        hint = "hint: a chain would cancel the upgrade, and go on with the previous version"
        return "\n".join([f"{name}: the @migration raised {verdict.migration_error}", *lines, hint])
    if found is None:
        hint = "fix the exceptions above, " * bool(verdict.examples) + "pass --commands FILE, or add a @sample_command"
        return "\n".join(
            [f"{name}: no command changed the state, so the check proves nothing", *lines, f"hint: {hint}"]
        )
    if found.effect == "migration":
        return "\n".join([*lines, f"{name}: {EFFECTS[found.effect]}", f"  hint:    {_hint(found)}"])
    which = (
        f"command {found.number}"
        if found.batch == 1
        else f"one of the {found.batch} commands starting at {found.number}"
    )
    lines += [f"{name}: {which} {EFFECTS[found.effect]}", f"  command: {_call_text(found.command, machine)}"]
    if found.keys:
        lines.append(f"  keys:    {', '.join(_readable(key) for key in found.keys[:KEYS_SHOWN])}")
    lines.append(f"  seen:    {found.detail}")
    lines.append(f"  hint:    {f'{found.cause}: ' if found.cause else ''}{_hint(found)}")
    return "\n".join(lines)


def _hint(found: ApplicationFinding) -> str:
    if found.effect == "migration":
        return "do not use the clock, random numbers or the order of a set"
    if found.effect == "mistake":
        return "correct that line; if a chain has run the class, do so in a new version, or its blocks would not replay"
    if found.effect == "overflow":
        return "count the depth and raise `Rejected` well below the limit, or use a loop"
    if found.effect == "raises":
        return "raise `Rejected` instead, in the command or its check"
    return CAUSES.get(
        found.cause, "no single cause: the difference appears only when hash seed, clock, locale and restarts all vary"
    )


def _call_text(command: bytes, machine: TypedMachine) -> str:
    procedure, arguments = machine.interface.commands.decode(command)
    if procedure is None:
        return repr(command)
    values = ", ".join(f"{name}={value!r}" for name, value in msgspec.structs.asdict(arguments).items())
    return f"{procedure.name}({values})"


def _readable(data: bytes) -> str:
    return data.decode("utf-8", "backslashreplace")
