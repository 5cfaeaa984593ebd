"""`bftkit debug`: inspect running nodes."""

from collections.abc import Mapping
from typing import ClassVar

import rich_click as click

from bftkit.cli.main import LazyGroup


class Debug(LazyGroup):
    """The verbs of `bftkit debug`."""

    verbs: ClassVar[Mapping[str, str]] = {"profile": "debug.profile:profile"}


@click.group(cls=Debug)
def debug() -> None:
    """Inspect running nodes."""
