"""The command `bftkit config monitoring`."""

import re
import shlex
from pathlib import Path

import click

from bftkit.cli.help import Command
from bftkit.cli.home.options import DIRECTORY
from bftkit.cli.options import emit, json_option
lazy from bftkit.ops import homes_at, write_monitoring

_TARGET = re.compile(r"(?:[\w.-]+|\[[0-9A-Fa-f:.]+\]):([1-9]\d{0,4})", re.ASCII)


def _addresses(_: click.Context, __: click.Parameter, texts: tuple[str, ...]) -> tuple[str, ...]:
    for text in texts:
        if not (found := _TARGET.fullmatch(text)) or int(found[1]) >> 16:
            raise click.BadParameter(f"expected HOST:PORT, got {text!r}")
    return texts


@click.command(cls=Command)
@click.argument("out", type=DIRECTORY)
@click.argument("paths", metavar="[PATH]...", type=DIRECTORY, nargs=-1)
@click.option(
    "--target",
    "targets",
    multiple=True,
    metavar="HOST:PORT",
    callback=_addresses,
    help="The monitor port of a node on another machine. May be repeated.",
)
@click.option("--force", is_flag=True, help="Overwrite files that have another content.")
@json_option
def monitoring(out: Path, paths: tuple[Path, ...], targets: tuple[str, ...], force: bool, as_json: bool) -> None:
    """Write a Prometheus configuration, alerts and a Grafana dashboard into OUT.

    Prometheus scrapes each PATH, which is a home or a directory of homes on this machine, and each --target. The alerts
    and the dashboard are the same for every chain and every kind of application.
    """
    files = write_monitoring(out, [home for path in paths for home in homes_at(path)], targets, replace=force)
    lines = [
        f"Wrote {', '.join(each.name for each in files.values())} into {out}.",
        f"Run: prometheus {shlex.quote('--config.file=' + str(files['prometheus']))}",
        f"In Grafana, import {files['dashboard']}.",
    ]
    if not paths and not targets:
        lines[1] = f"No node is scraped. Give a PATH or a --target, or add {files['alerts']} to your own Prometheus."
    emit(files, "\n".join(lines), as_json=as_json)
