"""`bftkit node`: run one node in the foreground."""

import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import rich_click as click

from bftkit.cli.main import VerbGroup
from bftkit.errors import ConfigurationError

if TYPE_CHECKING:
    from bftkit.node.monitoring.cpu_profile import CpuProfile


@click.group(cls=VerbGroup)
def node() -> None:
    """Run nodes."""


@node.command("run")
@click.argument("folder", type=click.Path(path_type=Path, exists=True))
@click.option("--log-format", type=click.Choice(["auto", "console", "json"]), default="auto", show_default=True)
@click.option("--profile", is_flag=True, help="Profile the node, and write NODE.speedscope.json when it ends.")
def run(folder: Path, log_format: str, profile: bool) -> int:
    """Run the node whose configuration is in FOLDER until SIGTERM or Ctrl-C; SIGHUP reloads it."""
    from bftkit.host.log_lines import READABLE, JsonLines, log_to_stderr

    readable = log_format == "console" or (log_format == "auto" and sys.stderr.isatty())
    with log_to_stderr(READABLE if readable else JsonLines()):
        return _run_profiled(folder) if profile else _run(folder)


def _run_profiled(folder: Path) -> int:
    from bftkit.host.config.loader import load_node_config
    from bftkit.host.config.observer_file import is_observer
    from bftkit.node.monitoring.sampler import ENDING_S, Sampler
    from bftkit.plugins import load_engines

    if not is_observer(folder) and load_node_config(folder, load_engines()).genesis.groups:
        raise ConfigurationError("--profile does not see the workers of a sharded cluster: use py-spy --subprocesses")
    name = (folder if folder.is_dir() else folder.parent).resolve().name
    with Sampler(name, 1) as trial:
        # If the system forbids profiling, or the file cannot be written, report that now and not when the node ends.
        write_profile(trial.result())
    with Sampler(name) as sampler:
        code = _run(folder)
        sampler.stop()
        profile = sampler.result(ENDING_S)
    click.echo(report_text(profile, write_profile(profile)))
    return code


def write_profile(profile: "CpuProfile") -> Path:
    """Write a profile to NODE.speedscope.json, and return the path; raises ConfigurationError if that fails."""
    from bftkit.node.monitoring.cpu_profile import speedscope

    file = Path(f"{profile.process}.speedscope.json")
    try:
        file.write_text(json.dumps(speedscope(profile)) + "\n", encoding="utf-8")
    except OSError as error:
        raise ConfigurationError(f"{file} cannot be written: {error.strerror}") from error
    return file


def report_text(profile: "CpuProfile", file: Path) -> str:
    """Return the summary of a profile as lines of text."""
    from bftkit.node.monitoring.code_areas import shares_by_area
    from bftkit.node.monitoring.cpu_profile import RATE

    seconds, busy_s = profile.elapsed_ms / 1_000, profile.samples / RATE
    return "\n".join(
        [
            f"{profile.process} was profiled for {seconds:.1f} s: {busy_s:.1f} s of work",
            "",
            "share   area",
            *(f"{share:6.1%}  {area}" for area, share in shares_by_area(profile).items()),
            "",
            f"{file} has every function: open it at https://www.speedscope.app, or with `speedscope {file}`",
        ]
    )


def _run(folder: Path) -> int:
    from bftkit.node.health.exit_codes import is_temporary
    from bftkit.node.process import log_refusal, run_node

    try:
        return run_node(folder)
    except Exception as error:
        if isinstance(error, ConfigurationError) and not is_temporary(error):
            raise  # its text may have many lines, which a log line would make unreadable
        return log_refusal(error)
