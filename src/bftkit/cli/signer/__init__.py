"""`bftkit signer`: keep a member's key in a separate signer process."""

import logging
import sys
from pathlib import Path

import rich_click as click

from bftkit.cli.main import CommandGroup
from bftkit.cli.options import emit, json_option

_EXISTING = click.Path(path_type=Path, exists=True, file_okay=False)
_NEW = click.Path(path_type=Path, file_okay=False)


@click.group(cls=CommandGroup)
def signer() -> None:
    """Keep a member's key in a separate signer process."""


@signer.command()
@click.argument("directory", metavar="DIR", type=_NEW)
@click.option("--node", type=_EXISTING, required=True, help="The node directory. The node must be stopped.")
@click.option(
    "--address",
    default="unix:socket",
    show_default=True,
    help="The signer's address: unix:PATH, relative to DIR, or HOST:PORT with mutual TLS.",
)
@json_option
def init(directory: Path, node: Path, address: str, as_json: bool) -> None:
    """Create a signer in DIR, and move a node's keys and voting history to it."""
    from bftkit.admin.signers import new_signer

    address = new_signer(directory, node, address)
    text = (
        f"the keys of {node} are now in {directory}; the node expects its signer at {address}\nnext: bftkit signer "
        f"run {directory}"
    )
    emit({"directory": str(directory), "address": address}, text, as_json=as_json)


@signer.command()
@click.argument("directory", metavar="DIR", type=_EXISTING)
@click.option("--log-format", type=click.Choice(["auto", "console", "json"]), default="auto", show_default=True)
@click.option(
    "--forget-checkpoints",
    is_flag=True,
    help="Allow checkpoint votes that conflict with earlier ones. Use once, after the members' states diverged.",
)
def run(directory: Path, log_format: str, forget_checkpoints: bool) -> None:
    """Run the signer in DIR until SIGTERM or Ctrl-C."""
    from bftkit.host.log_lines import READABLE, JsonLines, log_to_stderr
    from bftkit.node.signing.service import run_signer

    readable = log_format == "console" or (log_format == "auto" and sys.stderr.isatty())
    with log_to_stderr(READABLE if readable else JsonLines()):
        logging.getLogger("bftkit.signer").setLevel(logging.INFO)
        run_signer(directory, forget_checkpoints=forget_checkpoints)


@signer.command()
@click.argument("directory", metavar="DIR", type=_EXISTING)
@click.option(
    "--out", type=_NEW, required=True, help="Output directory for the node's files. Copy them to its keys/signer."
)
@json_option
def certs(directory: Path, out: Path, as_json: bool) -> None:
    """Issue new certificates for the signer in DIR and its node.

    After a restart, the signer rejects the old certificates.
    """
    from bftkit.admin.signers import write_certificates
    from bftkit.host.config.signer_file import load_signer_file

    load_signer_file(directory)
    write_certificates(directory, out)
    emit({"out": str(out)}, f"{out} contains the node's files\nnext: restart the signer", as_json=as_json)
