"""`bftkit engine new`: generate the package for a new engine."""

from pathlib import Path

import rich_click as click

from bftkit.cli.options import emit, json_option


@click.command("new")
@click.argument("name")
@json_option
def new_engine(name: str, as_json: bool) -> None:
    """Write a package with a working engine and its tests into the new directory NAME.

    In this engine, member 0 decides the order and the others agree. Use it as a starting point for your own protocol.
    """
    from bftkit.testing.template import write_engine_package

    files = [str(file) for file in write_engine_package(name, Path(name))]
    text = "\n".join([*files, f"next: pip install -e ./{name} && bftkit engine test {name}"])
    emit({"engine": name, "directory": name, "files": files}, text, as_json=as_json)
