"""`bftkit backup`: save, verify and restore the one file from which a node or a whole chain can continue."""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import click

from bftkit.cli.data.options import FILE, genesis_at, time_text, trusted_hash_option
from bftkit.cli.home.options import DIRECTORY, one_home
from bftkit.cli.main import CommandGroup
from bftkit.cli.options import Number, emit, json_option, wrapped
from bftkit.cli.signals import ends_on_signals, run_until_signal
from bftkit.log_lines import log_to_stderr
lazy from bftkit.apps.replicated.node.offline import snapshot_app_hash
lazy from bftkit.chain import BackupSummary, verify_backup
lazy from bftkit.cli.applications import has_kind, kind_of
lazy from bftkit.cli.home.node import beside
lazy from bftkit.ops import Home, homes_at, restore_backup, save_backup

_home = click.argument("path", metavar="HOME", type=DIRECTORY)
_file = click.argument("file", type=FILE)


@click.group(cls=CommandGroup)
def backup() -> None:
    """Save, verify and restore backups."""


@backup.command()
@_home
@_file
@click.option(
    "--timeout",
    type=Number(min=0, max=86_400),
    default=60.0,
    show_default=True,
    help="How many seconds to wait for the application's snapshot.",
)
@json_option
def save(path: Path, file: Path, timeout: float, as_json: bool) -> None:
    """Save a backup of a running node, up to its last block, in a new FILE.

    The file has the application's newest snapshot and the certified blocks after it, or else all blocks. It has no
    keys or settings, and is not encrypted.
    """
    with ends_on_signals():
        summary = save_backup(one_home(path), file, timeout=timeout)
    notes = []
    if not summary.is_from_genesis:
        notes.append(
            "This node has started from a snapshot, so the backup cannot be proved from the genesis. Keep the block "
            "hash in another place: `verify` and `restore` need it as --trusted-hash."
        )
    _report(f"Saved {file}.", summary, notes, as_json=as_json)


@backup.command()
@_file
@click.option(
    "--genesis",
    type=click.Path(path_type=Path),
    default=".",
    envvar="BFTKIT_HOME",
    help="The chain's genesis.toml, or a home. The default is the current home.",
)
@trusted_hash_option
@json_option
def verify(file: Path, genesis: Path, trusted_hash: bytes | None, as_json: bool) -> None:
    """Verify a backup without a node, and say what is proved and what is not.

    If --genesis names the home of a class, or the genesis.toml in that home, the snapshot is proved too.
    """
    app_hash_of = _snapshot_hasher(genesis)
    summary = verify_backup(file, genesis_at(genesis), trusted_hash=trusted_hash, app_hash_of=app_hash_of)
    source = "the genesis" if summary.is_from_genesis else "the trusted hash"
    proved = ["the file is complete", f"its blocks are certified by validators that follow from {source}"]
    unproved = ["that the chain has no later blocks"]
    if summary.snapshot_height is not None and app_hash_of is not None:
        proved.append("its snapshot is the certified state")
    elif summary.snapshot_height is not None:
        unproved.append("the snapshot's content, whose hash only the application can compute; `restore` checks it")
    if trusted_hash is None and summary.validator_changes:
        unproved.append("that former validators have not signed another history; --trusted-hash rules that out")
    if trusted_hash is None and summary.trusts_validators:
        unproved.append("finality if a validator lies, because a mere majority has certified blocks")
    notes = [*(f"Proved: {each}." for each in proved), *(f"Not proved: {each}." for each in unproved)]
    _report(f"{file} is a backup of this chain.", summary, notes, as_json=as_json, proved=proved, not_proved=unproved)


def _snapshot_hasher(genesis: Path) -> Callable[[Iterator[bytes]], bytes] | None:
    """Return the function that hashes a class's snapshot, if the path is a class's home or the genesis in it."""
    home = homes_at(genesis)[0] if genesis.is_dir() else Home(genesis.parent)
    if not home.config_file.exists() or "class" not in home.application():
        return None
    if not genesis.is_dir() and genesis.resolve() != home.genesis_file.resolve():
        return None  # another chain's genesis may merely lie in this directory
    return snapshot_app_hash


@backup.command()
@_home
@_file
@trusted_hash_option
@click.option("--with-application", is_flag=True, help="Also run the application's `command`, if node.toml has one.")
@json_option
def restore(path: Path, file: Path, trusted_hash: bytes | None, with_application: bool, as_json: bool) -> None:
    """Restore a stopped node whose data directory and application are empty.

    The command runs the node until the application has restored the snapshot and executed the blocks with the
    certified results. The restored node does not vote at any height at which its key may have voted before. Make sure
    that the old node never runs again.
    """
    kind = kind_of(home) if has_kind(home := one_home(path)) else None
    command = kind.command(home) if kind and with_application else None
    with ends_on_signals(), log_to_stderr(as_json=False, level="WARNING"), beside(home, command):
        summary = run_until_signal(partial(restore_backup, home, file, kind, trusted_hash=trusted_hash))
    notes = [
        "The application has the certified state."
        if kind
        else "Start your program now. It restores the snapshot, and stops if that is not the certified one.",
        "If the chain makes blocks without this node, start it: a validator votes again after the current leader's "
        "term. A validator that the chain needs, such as one of three, cannot: put its old data back, or else run "
        "`bftkit genesis restart`. If all nodes were lost, first restore each from this file.",
    ]
    _report(f"Restored {home.name}.", summary, notes, as_json=as_json, is_state_proved=kind is not None)


def _report(title: str, summary: BackupSummary, notes: list[str], *, as_json: bool, **more: object) -> None:
    header = summary.header
    snapshot = f"height {summary.snapshot_height}, {summary.snapshot_bytes:,} bytes"
    lines = [
        title,
        f"  chain       {header.chain_id}",
        f"  snapshot    {'none' if summary.snapshot_height is None else snapshot}",
        f"  blocks      {summary.first_block} to {header.height}, of {time_text(header.time_ms)}",
        f"  block hash  {header.hash.hex()}",
    ]
    document = {"chain_id": header.chain_id, "height": header.height, "time_ms": header.time_ms}
    facts = {name: value for name, value in vars(summary).items() if name != "header"}
    emit(document | {"hash": header.hash.hex()} | facts | more, "\n".join(lines + wrapped(notes)), as_json=as_json)
