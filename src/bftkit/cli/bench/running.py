"""The options of `bench run` that give its calls, and that point it at a running chain."""

import tempfile
from collections.abc import Callable, Mapping
from itertools import product
from pathlib import Path
from typing import Any
lazy from hashlib import sha256

import click
from click import get_current_context

from bftkit.cli.bench.output import repeating_command
from bftkit.cli.home.options import DIRECTORY
from bftkit.cli.options import EXISTING_FILE, add_options, expand_lines, lines_of, print_progress, refuse_options
from bftkit.cli.replicated.options import ACCESS_OPTIONS, Target
from bftkit.errors import ConfigurationError
lazy from bftkit.apps.replicated.client.described import Method
lazy from bftkit.bench.environment import environment
lazy from bftkit.bench.load.workload import Script
lazy from bftkit.bench.real.running import RunningPlan, measure_running
lazy from bftkit.bench.report.summary import median_run
lazy from bftkit.bench.results import Runs
lazy from bftkit.cli.applications.clients import running_homes

NUMBERS = 1_000
"""The number of values for {n}."""
CALLERS = 64
"""The default number of calls in flight to a replicated class."""
ACCESS = ("--token-file", "--tls-ca", "--tls-certificate", "--timeout")
_APPLY = {"--home", "--url", *ACCESS, "--command", "--commands", "--callers", "--rate", "--seconds", "--repeat"}
_APPLY |= {"--json", "--html", "--plots", "--csv"}
"""The options that apply to a running chain."""

_OPTIONS = (
    click.option(
        "--command",
        "lines",
        multiple=True,
        metavar="WORDS",
        help=f"A command or query as for `bftkit call`, such as 'put key{{n}} x', where {{n}} counts to {NUMBERS - 1}. "
        "May be repeated.",
    ),
    click.option("--commands", "file", type=EXISTING_FILE, help="A file with one such call on each line."),
    click.option("--home", type=DIRECTORY, metavar="PATH", help="Load the running node or local network in PATH."),
    click.option("--url", "urls", multiple=True, help="Load a running node's API. May be repeated."),
    *ACCESS_OPTIONS,
)


def running_options[F: Callable[..., Any]](function: F) -> F:
    """Add the options for `script_of` and `measure_chain`."""
    return add_options(function, _OPTIONS)


def script_of(given: Mapping[str, Any], methods: Mapping[str, Method]) -> Script:
    """Encode the calls of --command and --commands, or raise ConfigurationError."""

    def encode(words: list[str]) -> tuple[str, bool, bytes]:
        if (method := methods.get(words[0] if words else "")) is None:
            raise ValueError(f"expected one of the methods {', '.join(methods)}")
        return method.name, method.schema.kind == "query", method.encode(words[1:], {})

    lines = [("--command", line) for line in given["lines"]] + (lines_of(given["file"]) if given["file"] else [])
    if not (calls := expand_lines(lines, NUMBERS, encode)):
        raise ConfigurationError(f"{given['file']} has no calls")
    names = ", ".join(dict.fromkeys(name for name, _, _ in calls))
    return Script(tuple(calls), f"{names}; calls {sha256(b''.join(each[2] for each in calls)).hexdigest()[:8]}")


def measure_chain(given: Mapping[str, Any], repeat: int) -> Runs:
    """Measure the chain at --home or --url with each load, in alternating runs."""
    known = [each.opts[0] for each in get_current_context().command.params if isinstance(each, click.Option)]
    refuse_options([name for name in known if name not in _APPLY], "does not apply to a running chain")
    if not given["lines"] and not given["file"]:
        raise click.UsageError("A running chain needs --command or --commands: random calls could damage its data.")
    target = Target(**{name: given[name] for name in Target.__dataclass_fields__})
    with target.clients() as clients:
        script = script_of(given, clients[0].methods(target.timeout))
        statuses = [each.status(timeout=target.timeout) for each in clients]
        chosen = [each for each, status in zip(clients, statuses, strict=True) if status["power"]] or clients
        local = {home.public_key().hex(): home.pid() for home in (running_homes(target.home) if target.home else ())}
        pids = [local.get(key) or 0 for key in statuses[0]["validators"]]
        loads = product(given["callers"] or [None if given["rate"] else CALLERS], given["rate"] or [None])
        plans = [
            RunningPlan(script=script, seconds=given["seconds"], callers=callers, rate=rate, timeout_s=target.timeout)
            for callers, rate in loads
        ]
        runs = []
        for plan in plans * repeat:
            twins = [twin for each in chosen for twin in each.asynchronous()]
            runs.append(run := measure_running(twins, plan, pids if all(pids) else ()))
            print_progress(f"{len(runs)} of {len(plans) * repeat}: {run.throughput_tx_s:,.0f} per second")
    return Runs(
        mode="running",
        runs=[median_run(runs[at :: len(plans)]) for at in range(len(plans))],
        notes=["the chain's state was not checked; the environment is that of the load generator"],
        environment=environment(target.home or Path(tempfile.gettempdir())),
        command=repeating_command(),
    )
