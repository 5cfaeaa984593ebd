"""`bftkit config`: check configuration files."""

from pathlib import Path
from typing import Any

import msgspec
import rich_click as click

from bftkit.cli.main import FINE, USAGE, VerbGroup
from bftkit.cli.options import emit, json_option


@click.group(cls=VerbGroup)
def config() -> None:
    """Check configuration files."""


@config.command("check")
@click.argument("paths", nargs=-1, required=True, type=click.Path(path_type=Path))
@json_option
def check(paths: tuple[Path, ...], as_json: bool) -> int:
    """Report all errors in the configuration files PATHS, or in those of the folders PATHS.

    The nodes in one folder, or those that are named one by one, are compared with each other: their settings, keys and
    certificates.
    """
    from bftkit.admin.config_check import check_cluster_files
    from bftkit.config.loader import render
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
