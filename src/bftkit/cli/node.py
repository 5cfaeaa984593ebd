"""`bftkit node`: run one node in the foreground."""

import sys
from pathlib import Path

import rich_click as click

from bftkit.cli.main import CommandGroup
from bftkit.errors import ConfigurationError


@click.group(cls=CommandGroup)
def node() -> None:
    """Run nodes."""


@node.command("run")
@click.argument("directory", type=click.Path(path_type=Path, exists=True))
@click.option("--log-format", type=click.Choice(["auto", "console", "json"]), default="auto", show_default=True)
def run(directory: Path, log_format: str) -> int:
    """Run the node in DIRECTORY until SIGTERM or Ctrl-C.

    Send SIGHUP to reload the node's configuration.
    """
    from bftkit.host.log_lines import READABLE, JsonLines, log_to_stderr

    readable = log_format == "console" or (log_format == "auto" and sys.stderr.isatty())
    with log_to_stderr(READABLE if readable else JsonLines()):
        return _run(directory)


def _run(directory: Path) -> int:
    from bftkit.node.health.exit_codes import is_temporary
    from bftkit.node.process import log_refusal, run_node

    try:
        return run_node(directory)
    except Exception as error:
        if isinstance(error, ConfigurationError) and not is_temporary(error):
            raise  # the message may span many lines, which would be unreadable in a log record
        return log_refusal(error)
