"""`bftkit doctor`: check a machine, a node's directory and a cluster."""

import textwrap
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import rich_click as click

from bftkit.cli.cluster.location import CLUSTER_VARIABLE, ClusterLocation, optional_cluster
from bftkit.cli.main import CHECK_FAILED, FINE
from bftkit.cli.options import DEFAULT_CLUSTER, PLAIN_WIDTH, Number, emit, json_option
from bftkit.protocol.wire.sanitize import printable

if TYPE_CHECKING:
    from bftkit.admin.doctor.examination import CheckOutcome

_COLOURS = {"PASS": "green", "WARN": "yellow", "FAIL": "red", "SKIP": None}
_MARGIN = 23
"""Width reserved for the status and the longest check code."""


@click.command("doctor")
@click.argument("directory", required=False, type=click.Path(path_type=Path))
@optional_cluster(
    "Cluster or client directory, or HOST:PORT of any member, for checking running members. Default: "
    f"${CLUSTER_VARIABLE}.",
    CLUSTER_VARIABLE,
)
@click.option(
    "--timeout",
    default=5.0,
    show_default=True,
    type=Number(0, 3600, min_open=True),
    help="Seconds to wait for a reply.",
)
@json_option
def doctor(directory: Path | None, cluster: ClusterLocation | None, timeout: float, as_json: bool) -> int:
    """Diagnose this machine and the node or cluster in DIRECTORY.

    The exit code is 1 if a check fails. Nothing is modified. Without DIRECTORY or --cluster, it checks the node in the
    current directory if there is one, otherwise ./net, otherwise the current directory.
    """
    from bftkit.admin.doctor.examination import CHECK_TIMEOUT_S, CHECKS, examine
    from bftkit.admin.doctor.site import Site
    from bftkit.host.config.loader import NODE_FILE

    if directory is None and Path(NODE_FILE).is_file():
        directory = Path()
    elif directory is None and cluster is None:
        directory = Path(DEFAULT_CLUSTER) if Path(DEFAULT_CLUSTER).is_dir() else Path()
    if cluster is None:
        site = Site(directory, None, timeout)
    else:
        # The client files for an address may be inside DIRECTORY or next to it.
        site = Site(directory, cluster.directory if directory is None else cluster.found, timeout, cluster.address)
    outcomes = []
    for check in CHECKS:
        outcomes.append(examine(site, check, CHECK_TIMEOUT_S + 4 * timeout))
        if not as_json:
            click.echo(_lines(outcomes[-1]))
    counted = Counter(outcome.status for outcome in outcomes)
    counts = {status: counted[status] for status in ("PASS", "WARN", "FAIL", "SKIP")}
    document = {"ok": not counts["FAIL"], "counts": counts, "checks": msgspec.to_builtins(outcomes)}
    emit(document, "\n" + ", ".join(f"{count} {status}" for status, count in counts.items()), as_json=as_json)
    return CHECK_FAILED if counts["FAIL"] else FINE


def _lines(outcome: "CheckOutcome") -> str:
    """Format a check's status, code, evidence and remedy within `PLAIN_WIDTH` columns."""
    texts = [*outcome.evidence.splitlines(), *(f"-> {line}" for line in (outcome.way_out or "").splitlines())]
    # Members supply some of this text, and must not control the terminal.
    texts = [printable(text) for text in texts]
    width = PLAIN_WIDTH - _MARGIN
    lines = [
        line for text in texts for line in textwrap.wrap(text, width, subsequent_indent="  ", break_on_hyphens=False)
    ]
    head = f"{click.style(outcome.status, fg=_COLOURS[outcome.status])}  {outcome.code:<{_MARGIN - 6}}"
    return head + ("\n" + " " * _MARGIN).join(lines)
