"""`bftkit engine new`: generate the package for a new engine."""

from pathlib import Path

import click

from bftkit.cli.help import Command
from bftkit.cli.options import emit, json_option
lazy from bftkit.testing.template import write_engine_package


@click.command("new", cls=Command)
@click.argument("name")
@click.option("--byzantine", is_flag=True, help="Write a Byzantine fault-tolerant engine: Simplex.")
@json_option
def new_engine(name: str, byzantine: bool, as_json: bool) -> None:
    """Write a package with a working engine and its tests into the new directory NAME.

    By default, member 0 decides the order and the others agree. Use the engine as a starting point for your own
    protocol.
    """
    files = [str(file) for file in write_engine_package(name, Path(name), byzantine=byzantine)]
    text = "\n".join([*files, f"next: pip install -e ./{name} && bftkit engine test {name}"])
    emit({"engine": name, "directory": name, "files": files}, text, as_json=as_json)
