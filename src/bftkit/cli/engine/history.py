"""`bftkit engine history`: list a cluster's epochs and verify their signatures."""

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_option
from bftkit.cli.options import json_option, timeout_option, wrapped
from bftkit.cli.reconfiguration import Printed, run_as_operator

if TYPE_CHECKING:
    from bftkit.admin.operator import Operator


@click.command("history")
@click.option("--export", "file", type=click.Path(path_type=Path), help="Write the epoch chain to this file.")
@cluster_option
@timeout_option
@json_option
def show_history(file: Path | None, cluster: ClusterLocation, timeout: float, as_json: bool) -> None:
    """List a cluster's epochs with their starting heights and signers.

    Every signature is verified. Use `bftkit verify --chain` to check an exported chain offline.
    """
    run_as_operator(cluster, partial(_history, file), as_json=as_json, open_timeout=timeout)


def _line(epoch: dict[str, Any]) -> str:
    pause = "" if epoch["pause_ms"] is None else f"  pause {epoch['pause_ms']} ms"
    signers = f"  signed by {', '.join(epoch['signers'])}" if epoch["signers"] else ""
    version = epoch["application_version"]
    application = f"  application version {version}" if version > 1 else ""
    begins = f"{epoch['epoch']:>4}  {epoch['engine']:<12} after height {epoch['sealed_at']}"
    return f"{begins}{application}{pause}{signers}"


async def _history(file: Path | None, operator: "Operator") -> Printed:
    import msgspec

    from bftkit.host.config.chain_file import write_chain

    await operator.refresh()
    if file is not None:
        write_chain(file, operator.first, operator.links, operator.addresses())
    epochs = [msgspec.to_builtins(record) for record in operator.history()]
    newest = {name: epochs[-1][name] for name in ("epoch", "engine", "application_version", "sealed_at", "pause_ms")}
    return {**newest, "epochs": epochs}, "\n".join(wrapped(map(_line, epochs), indent=19))
