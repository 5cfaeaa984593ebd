"""`bftkit engine swap`: ask a running chain for another engine."""

from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from bftkit.cli.help import Command
from bftkit.cli.home.options import path_argument, setting_values
from bftkit.cli.main import CHECK_FAILED, FINE, UNREACHABLE
from bftkit.cli.options import ENGINE, Number, emit, json_option, refuse_options
lazy from bftkit.ops import homes_at
lazy from bftkit.ops.peers import names_of, with_names
lazy from bftkit.ops.swapping import Swap


@click.command("swap", cls=Command)
@click.argument("name", type=ENGINE)
@path_argument
@click.option(
    "--option",
    "options",
    multiple=True,
    metavar="NAME=VALUE",
    callback=setting_values,
    help="An option of the engine. The others get their defaults. May be repeated.",
)
@click.option("--wait", is_flag=True, help="Wait until the nodes in PATH run the engine.")
@click.option(
    "--timeout", type=Number(min=0, min_open=True), default=120, show_default=True, help="How long to wait, in seconds."
)
@json_option
def swap_engine(name: str, path: Path, options: dict[str, Any], wait: bool, timeout: float, as_json: bool) -> int:
    """Ask for the engine NAME in the node.toml of the node in PATH, or of all nodes in its subdirectories.

    The running chain swaps once validators with more than two thirds of the power have asked for the same engine and
    options. Minimmit needs more than four fifths. To withdraw a request, name the engine that is running. With --wait,
    the exit code is 1 if the chain has not swapped in time, and 3 if no node answers.
    """
    if not wait:
        refuse_options(["--timeout"], "needs --wait")
    swap = Swap(homes := homes_at(path), name, options)
    silent = [home.name for home in swap.request()]
    progress = swap.progress(timeout if wait else None)
    lines = [f"{each} does not answer; if it is stopped, repeat this command after its start" for each in silent]
    if progress is None:
        lines.append(f"node.toml now names {swap.choice}")
    elif progress.is_done:
        lines.append(f"the chain runs {swap.choice}")
    else:
        power = f"{progress.asking_power} of {progress.total_power}"
        lines.append(f"power {power} asks for {swap.choice}, and the swap needs {progress.needed_power}")
        if progress.not_asking:
            keys = ", ".join(key[:12] for key in progress.not_asking)
            lines.append(f"not asking: {with_names(keys, names_of(homes))}")
    document = {"engine": name, "options": options, "edited": [home.name for home in homes], "not_answering": silent}
    emit(document | (asdict(progress) if progress else {"is_done": False}), "\n".join(lines), as_json=as_json)
    if not wait:
        return FINE
    return UNREACHABLE if progress is None else FINE if progress.is_done else CHECK_FAILED
