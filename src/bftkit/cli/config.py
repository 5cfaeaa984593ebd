"""`bftkit config`: validate configuration files and generate monitoring configuration."""

from pathlib import Path
from typing import Any

import msgspec
import rich_click as click

from bftkit.cli.main import FINE, USAGE, CommandGroup
from bftkit.cli.options import emit, json_option


@click.group(cls=CommandGroup)
def config() -> None:
    """Validate configuration files, or generate files for Prometheus and Grafana."""


@config.command("check")
@click.argument("paths", nargs=-1, required=True, type=click.Path(path_type=Path))
@json_option
def check(paths: tuple[Path, ...], as_json: bool) -> int:
    """Report all errors in PATHS, which are configuration files or directories.

    Also checks that settings, keys and certificates are consistent across the nodes in one directory, or across the
    nodes that you list.
    """
    from bftkit.admin.config_check import check_cluster_files
    from bftkit.host.config.loader import render
    from bftkit.plugins import load_engines

    problems = check_cluster_files(paths, load_engines())
    errors = sum(problem.severity == "error" for problem in problems)
    document: dict[str, Any] = {
        "ok": not errors,
        "errors": errors,
        "problems": [msgspec.structs.asdict(problem) for problem in problems],
    }
    summary = "1 error" if errors == 1 else f"{errors} errors"
    text = "\n".join(part for part in (render(problems), summary if errors else "no errors") if part)
    emit(document, text, as_json=as_json)
    return USAGE if errors else FINE


@config.command("monitoring")
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
@click.option("--force", is_flag=True, help="Overwrite existing files.")
@json_option
def monitoring(directory: Path, force: bool, as_json: bool) -> int:
    """Write alert rules for Prometheus, their tests and a Grafana dashboard into DIRECTORY.

    The files work with every cluster of this release.
    """
    from bftkit.admin.monitoring import write_monitoring_files

    paths = {name: str(path) for name, path in write_monitoring_files(directory, replace=force).items()}
    emit(paths, "\n".join(f"{name}: {path}" for name, path in paths.items()), as_json=as_json)
    return FINE
