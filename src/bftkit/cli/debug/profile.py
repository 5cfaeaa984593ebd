"""`bftkit debug profile`: profile a running node, and print in which area of the code it spends its time."""

import json
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any

import anyio
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_option
from bftkit.cli.main import FINE
from bftkit.cli.options import emit, in_a_folder, json_option, print_progress, timeout_option
from bftkit.errors import ConfigurationError, NotReady

if TYPE_CHECKING:
    from bftkit.observability.cpu_profile import CpuProfile


@click.command("profile")
@click.argument("node", required=False)
@click.option("--seconds", default=10, show_default=True, type=click.IntRange(1, 60), help="How long to profile it.")
@click.option(
    "--out",
    default=None,
    type=click.Path(path_type=Path, dir_okay=False, writable=True),
    callback=in_a_folder,
    help="File for speedscope.app.  [default: NODE.speedscope.json]",
)
@cluster_option
@timeout_option
@json_option
def profile(
    node: str | None, seconds: int, out: Path | None, cluster: ClusterLocation, timeout: float, as_json: bool
) -> int:
    """Profile the running node NODE, by default the leader, and print where it spends its time.

    The folder of the cluster must hold an operator's key, and py-spy must be installed where the node runs.
    """
    result = anyio.run(_profile, cluster, node, seconds, timeout)
    file = write_profile(result, out)
    emit(report(result, file), report_text(result, file), as_json=as_json)
    return FINE


async def _profile(cluster: ClusterLocation, node: str | None, seconds: int, timeout: float) -> "CpuProfile":
    from bftkit.observability.node_status import NodeStatus

    async with cluster.operator(timeout) as operator:
        if node is None:
            # The leader does the most work. Without a leader, take any node that answers.
            present = [replica for replica in await operator.status() if isinstance(replica, NodeStatus)]
            if not present:
                raise NotReady("no replica answers")
            node = Counter(replica.leader or replica.id for replica in present).most_common(1)[0][0]
        print_progress(f"profiling {node} for {seconds} s")
        return await operator.profile(node, seconds)


def write_profile(profile: "CpuProfile", file: Path | None = None) -> Path:
    """Write a profile for speedscope, by default to NODE.speedscope.json, and return the path.

    Raises ConfigurationError if the file cannot be written.
    """
    from bftkit.observability.cpu_profile import speedscope

    file = file or Path(f"{profile.process}.speedscope.json")
    try:
        file.write_text(json.dumps(speedscope(profile)) + "\n", encoding="utf-8")
    except OSError as error:
        raise ConfigurationError(f"{file} cannot be written: {error.strerror}") from error
    return file


def report(profile: "CpuProfile", file: Path) -> dict[str, Any]:
    """Return the summary of a profile as plain values; shares are fractions of all samples."""
    from bftkit.observability.code_areas import shares_by_area
    from bftkit.observability.cpu_profile import RATE

    return {
        "node": profile.process,
        "seconds": profile.elapsed_ms / 1_000,
        "busy_s": profile.samples / RATE,
        "samples": profile.samples,
        "stations": [{"name": area, "share": share} for area, share in shares_by_area(profile).items()],
        "file": str(file),
    }


def report_text(profile: "CpuProfile", file: Path) -> str:
    """Return the summary of a profile as lines of text."""
    summary = report(profile, file)
    return "\n".join(
        [
            f"{summary['node']} was profiled for {summary['seconds']:.1f} s: {summary['busy_s']:.1f} s of work",
            "",
            "share   area",
            *(f"{area['share']:6.1%}  {area['name']}" for area in summary["stations"]),
            "",
            f"{file} has every function: open it at https://www.speedscope.app, or with `speedscope {file}`",
        ]
    )
