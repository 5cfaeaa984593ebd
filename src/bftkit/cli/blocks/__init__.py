"""`bftkit blocks`: print the blocks of a cluster."""

from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import anyio
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_or_observer
from bftkit.cli.options import Integer, emit, json_option, timeout_option
from bftkit.cli.signals import ends_on_signals, until_signal
from bftkit.errors import HistoryTrimmed, NotReady

if TYPE_CHECKING:
    from bftkit.app.execution.requests import CommandFailure
    from bftkit.client.client import Client
    from bftkit.client.following.subscriptions import Block

HASH_DIGITS = 12
"""Number of hash digits to display."""


@click.command()
@click.option("--after", type=Integer(0), show_default="from the oldest block", help="Start after this height.")
@click.option("--follow", is_flag=True, help="Keep printing new blocks until Ctrl-C.")
@click.option("--member", metavar="NAME", help="Download from this member only, and wait while it fetches old blocks.")
@cluster_or_observer
@timeout_option
@json_option
def blocks(
    *, after: int | None, follow: bool, member: str | None, cluster: ClusterLocation, timeout: float, as_json: bool
) -> None:
    """Print the cluster's blocks after verifying them.

    The client needs a reader certificate.
    """
    from bftkit.client.internals import ClientInternals

    if as_json and follow:
        raise click.UsageError("--json cannot be combined with --follow, which never finishes")
    documents: list[dict[str, Any]] = []

    async def read() -> None:
        async with cluster.client(sessions=0, wait_for_replica=True, open_timeout_s=timeout) as client:
            newest = None if follow and member is None else await client.newest_height(timeout=timeout)
            if member is not None:  # the client now knows the current members
                ClientInternals(client).feed().use_only(member)
            last = None if follow else newest
            await _read(client, after, last, timeout, keep if as_json else lambda block: click.echo(_line(block)))

    def keep(block: "Block") -> None:
        documents.append(_document(block))

    with until_signal() if follow else ends_on_signals():
        anyio.run(read)
    if as_json:
        emit({"blocks": documents}, "", as_json=True)


async def _read(
    client: "Client", after: int | None, last: int | None, timeout: float, show: Callable[["Block"], None]
) -> None:
    from bftkit.client.internals import ClientInternals

    height = after or 0
    ClientInternals(client).feed().refuse_later_generation(height)
    stream = client.blocks(after=height)
    while last is None or height < last:
        try:
            with anyio.fail_after(None if last is None else timeout):
                block = await anext(stream)
        except TimeoutError:
            raise NotReady(
                f"timed out waiting for enough members to send the block at height {height + 1}: increase --timeout, "
                f"or run `bftkit cluster explain`"
            ) from None
        except HistoryTrimmed as error:
            if after is not None:
                raise
            height = error.oldest - 1
            stream = client.blocks(after=height)
        else:
            show(block)
            after = height = block.height


def _line(block: "Block") -> str:
    time, digits = block.time.isoformat(timespec="milliseconds"), block.hash.hex()[:HASH_DIGITS]
    counts = Counter(status.value for status in block.statuses)
    others = "".join(f"  {name} {counts[name]}" for name in ("failed", "skipped") if counts[name])
    contents = f"commands {len(block.commands)}{others}  events {len(block.events)}"
    return f"{block.height}  {time}  {digits}  {block.origin}  {contents}"


def _error(failure: "CommandFailure") -> dict[str, str]:
    return {"error": failure.code} | ({"reason": failure.reason} if failure.reason else {})


def _document(block: "Block") -> dict[str, Any]:
    commands = [
        {"caller": caller.hex(), "status": status.value, "command_hex": command.hex()}
        | ({"result_hex": result.hex()} if isinstance(result, bytes) else _error(result))
        for caller, command, result, status in zip(
            block.callers, block.commands, block.results, block.statuses, strict=True
        )
    ]
    return {
        "height": block.height,
        "time": block.time.isoformat(),
        "hash": block.hash.hex(),
        "parent": block.parent.hex(),
        "origin": block.origin,
        "commands": commands,
        "events": [
            {"command": each.command, "kind": each.kind, "data_hex": each.data.hex(), "hook": each.hook}
            for each in block.events
        ],
    }
