"""What the commands for a node's data share."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import click

from bftkit.cli.options import Decorator
lazy from bftkit.chain import Genesis, read_genesis
lazy from bftkit.ops import homes_at

FILE = click.Path(path_type=Path, dir_okay=False)


def _hash(_: click.Context, __: click.Parameter, text: str | None) -> bytes | None:
    try:
        if text is not None and len(bytes.fromhex(text)) != 32:
            raise ValueError
    except ValueError:
        raise click.BadParameter("a block's hash has 64 hexadecimal digits") from None
    return None if text is None else bytes.fromhex(text)


trusted_hash_option: Decorator = click.option(
    "--trusted-hash",
    metavar="HASH",
    callback=_hash,
    help="Require a block with this hash, which you have from a source that you trust, such as `backup save`.",
)


def genesis_at(path: Path) -> Genesis:
    """Read a genesis file, or the genesis of a home or of a local network."""
    return homes_at(path)[0].config().genesis if path.is_dir() else read_genesis(path)


def time_text(time_ms: int) -> str:
    """Format a block's time in UTC."""
    try:
        time = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=time_ms)
    except OverflowError:
        return f"{time_ms} ms"
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")
