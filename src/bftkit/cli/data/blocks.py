"""`bftkit blocks` and `bftkit wal`: read a node's final blocks, and examine its write-ahead log."""

from collections.abc import Iterable
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

import click

from bftkit.cli.data.options import FILE, time_text
from bftkit.cli.help import Command
from bftkit.cli.home.options import home_argument, one_home, path_argument
from bftkit.cli.main import FINE, UNSAFE
from bftkit.cli.options import Integer, emit, json_option
from bftkit.cli.signals import ends_on_signals, run_until_signal, until_signal
from bftkit.errors import ConfigurationError
from bftkit.extras import missing_extra
from bftkit.log_lines import log_to_stderr
lazy from bftkit.apps.serving.listening import listen, reserve_connections
lazy from bftkit.chain import Block, Certificate, block_json, inspect_log
lazy from bftkit.cli.data.block_server import MAX_CONNECTIONS, serve_blocks
lazy from bftkit.ops import Home, homes_at
lazy from bftkit.ops.blocks import block_heights, header_document, read_blocks, read_changes
lazy from bftkit.plain_file import create_file

_HEIGHT = Integer(min=1, max=1 << 62)
_LINE = "{:>8}  {:<24}  {:<8}  {:<8}  {:>9}  {:>5}  {}"


@click.command(cls=Command)
@path_argument
@click.option("--height", type=_HEIGHT, help="Show everything about this block.")
@click.option("--payload", type=FILE, help="Write the payload of the block at --height to this new file.")
@click.option("--from", "first", type=_HEIGHT, help="List the blocks from this height on.")
@click.option("--count", type=Integer(min=0), help="List so many blocks. Without --from, the default is the last 10.")
@click.option("--follow", is_flag=True, help="Go on to print each new block of a running node, until Ctrl-C.")
@click.option("--certified", is_flag=True, help="Print whole blocks with their certificates as JSON, for a verifier.")
@click.option("--listen", "address", metavar="HOST:PORT", help="Serve all blocks to anyone who reaches this address.")
@json_option
def blocks(path: Path, height: int | None, payload: Path | None, as_json: bool, **listing: Any) -> None:
    """List the final blocks of a running or stopped node, or show one.

    PATH is a home, or a local network, of which the first running node is read. With --json, each block is one line.

    With --certified, the headers of the earlier changes of the validators come first, so that the genesis is enough to
    verify the output. With --listen, the command answers GET /blocks until Ctrl-C, without authentication.
    """
    address, is_certified = listing.pop("address"), listing.pop("certified")
    first, count, follow = listing["first"], listing["count"], listing["follow"]
    if address is not None and (height or payload or first or count is not None or follow or is_certified):
        raise click.UsageError("--listen cannot be combined with options that choose blocks.")
    if payload is not None and height is None:
        raise click.UsageError("--payload needs --height.")
    if height is not None and (first or count is not None or follow):
        raise click.UsageError("--height cannot be combined with --from, --count or --follow.")
    if first and count is not None and follow:
        raise click.UsageError("--follow with --from has no --count.")
    home = max(homes_at(path), key=lambda each: each.is_running())
    with until_signal() if follow or address else ends_on_signals():
        if address is not None:
            _serve(home, address, as_json=as_json)
            return
        if height is not None:
            [(block, certificate)] = read_blocks(home, height, height)
            if payload is not None:
                create_file(payload, block.payload, 0o600)
            if is_certified:
                _print_certified(home, [(block, certificate)])
            else:
                document = _document(block, certificate)
                emit(document, "\n".join(_details(document)), as_json=as_json)
            return
        heights = block_heights(home)
        first = first or max(heights.start, heights.stop - (10 if count is None else count))
        last = None if follow else min(heights.stop, heights.stop if count is None else first + count) - 1
        if is_certified:
            _print_certified(home, read_blocks(home, first, last))
        else:
            _print_list(read_blocks(home, first, last), as_json=as_json)


def _print_list(listed: Iterable[tuple[Block, Certificate]], *, as_json: bool) -> None:
    if not as_json:
        click.echo(_LINE.format("height", "time", "engine", "proposer", "bytes", "votes", "hash"))
    for block, certificate in listed:
        document = _document(block, certificate)
        place = block.height, time_text(block.time_ms), block.header.engine.name, block.proposer.hex()[:8]
        line = _LINE.format(*place, f"{len(block.payload):,}", len(certificate.votes), block.hash.hex()[:16])
        changes = [name for name in ("next_validators", "next_engine", "next_parameters", "evidence") if document[name]]
        emit(document, "  ".join([line, *changes]), as_json=as_json)


def _print_certified(home: Home, listed: Iterable[tuple[Block, Certificate]]) -> None:
    for number, (block, certificate) in enumerate(listed):
        for change in () if number else read_changes(home, 0, block.height):
            click.echo(block_json(*change).decode())
        click.echo(block_json(block, certificate).decode())


def _serve(home: Home, address: str, *, as_json: bool) -> None:
    if missing := missing_extra("--listen", "httptools", "starlette", "uvicorn", "websockets"):
        raise ConfigurationError(missing)
    reserve_connections(MAX_CONNECTIONS)
    with log_to_stderr(as_json=as_json), listen(address, "the server for blocks") as listener:
        url = f"http://{address.rpartition(':')[0]}:{listener.getsockname()[1]}/blocks"
        emit({"url": url}, f"Anyone who reaches {url} can read all blocks of {home.name}.", as_json=as_json)
        run_until_signal(partial(serve_blocks, home, listener, address))


def _document(block: Block, certificate: Certificate) -> dict[str, Any]:
    return header_document(block.header, certificate.result) | {
        "payload_bytes": len(block.payload),
        "signers": [key.hex() for key in certificate.signers],
        "evidence": [{"validator": each.validator.hex(), "height": each.height} for each in block.evidence],
    }


def _details(document: dict[str, Any]) -> list[str]:
    lines = []
    for name, value in document.items():
        if isinstance(value, dict | list):
            items = [f"{key} {each}" for key, each in value.items()] if isinstance(value, dict) else value
            lines += [f"{'' if number else name:<16} {each}" for number, each in enumerate(items)]
        elif value is not None:
            lines.append(f"{name:<16} {value}" + (f" ({time_text(value)})" if name == "time_ms" else ""))
    return lines


@click.command(cls=Command)
@home_argument
@click.option("--records", type=Integer(min=0), default=0, metavar="N", help="Also describe the last N records.")
@json_option
def wal(path: Path, records: int, as_json: bool) -> int:
    """Examine a node's write-ahead log, without changing it.

    The node may be running, and the log may be damaged. The exit code is 4 if the damage keeps the node from starting.
    """
    home = one_home(path)
    report = inspect_log(home.config(), home.public_key(), last=records)
    counts = ", ".join(f"{count:,} {kind}" for kind, count in sorted(report.counts.items())) or "none"
    lines = [f"log: {home.data_dir / report.directory} ({report.size:,} bytes)", f"records: {counts}"]
    lines.append(f"last vote: {'none' if report.last_vote is None else f'height {report.last_vote}'}")
    lines += [f"{index:>10}  {kind:<10}  {text}" for index, kind, text in report.records]
    for each in report.damage:
        what = "DAMAGED" if each.is_fatal else "unfinished write, which is harmless"
        lines.append(f"{what}: {Path(each.file).name} at offset {each.offset}: {each.problem}")
    if is_fatal := any(each.is_fatal for each in report.damage):
        lines.append(
            "The node will not start, because the log may lack a vote. Do not delete or edit the log: move the data "
            "directory aside, and use `bftkit backup restore`."
        )
    else:
        lines.append("All durable records are intact.")
    document = vars(report) | {"damage": [*map(asdict, report.damage)], "ok": not is_fatal}
    emit(document, "\n".join(lines), as_json=as_json)
    return UNSAFE if is_fatal else FINE
