"""Options shared by the benchmark commands."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from bftkit.cli.options import Decorator

MAX_VALIDATORS = 100
MAX_OUTSTANDING = 1_000_000
"""The upper limit for `--outstanding` and `--callers`, because every call in flight takes memory."""


def listed(kind: Callable[..., Any]) -> Callable[[click.Context, click.Parameter, str | None], list[Any]]:
    """Return a click callback that parses optional comma-separated values of one type."""
    return lambda context, parameter, value: [
        kind(part.strip(), parameter, context) for part in ([] if value is None else value.split(","))
    ]


directory_option: Decorator = click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path, exists=True),
    help="Directory for the validators' data. Defaults to the system's temporary directory.",
)
