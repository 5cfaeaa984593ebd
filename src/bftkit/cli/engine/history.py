"""`bftkit engine history`: the epochs of a cluster, verified by its members' signatures."""

from pathlib import Path
from typing import Any

import anyio
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_option
from bftkit.cli.options import emit, json_option, timeout_option, wrapped


@click.command("history")
@click.option("--export", "file", default=None, type=click.Path(path_type=Path), help="Write the chain for others.")
@cluster_option
@timeout_option
@json_option
def show_history(file: Path | None, cluster: ClusterLocation, timeout: float, as_json: bool) -> None:
    """List the epochs of a cluster, with the height after which each began, and its signers.

    Every signature is verified. `bftkit verify-chain` does that with an exported file, without the cluster.
    """
    epochs = anyio.run(_history, cluster, timeout, file)
    newest = {name: epochs[-1][name] for name in ("epoch", "engine", "application_version", "sealed_at", "pause_ms")}
    emit({**newest, "epochs": epochs}, "\n".join(wrapped(map(_line, epochs), indent=19)), as_json=as_json)


def _line(epoch: dict[str, Any]) -> str:
    pause = "" if epoch["pause_ms"] is None else f"  pause {epoch['pause_ms']} ms"
    signers = f"  signed by {', '.join(epoch['signers'])}" if epoch["signers"] else ""
    outcome = "  decided nothing" if epoch["given_up"] else ""
    version = epoch["application_version"]
    application = f"  application version {version}" if version > 1 else ""
    begins = f"{epoch['epoch']:>4}  {epoch['engine']:<12} after height {epoch['sealed_at']}"
    return f"{begins}{application}{pause}{signers}{outcome}"


async def _history(cluster: ClusterLocation, timeout: float, file: Path | None) -> list[dict[str, Any]]:
    import msgspec

    from bftkit.config.chain_file import write_chain

    async with cluster.operator(timeout) as operator:
        await operator.refresh()
        if file is not None:
            write_chain(file, operator.first, operator.links, operator.addresses())
        return [msgspec.to_builtins(record) for record in operator.history()]
