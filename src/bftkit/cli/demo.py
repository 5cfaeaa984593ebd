"""`bftkit demo`: demonstrate a leader's crash, a lying validator and a hot swap under load."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

import msgspec
import rich_click as click
from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from bftkit.cli.main import CHECK_FAILED, FINE, UNSAFE
from bftkit.cli.options import emit, json_option
from bftkit.cli.signals import ends_on_signals

if TYPE_CHECKING:
    from bftkit.bench.demo import DemoResult
    from bftkit.bench.real.messages import Status

CODES = {"ok": FINE, "incomplete": CHECK_FAILED, "violated": UNSAFE}
"""The exit code for each verdict."""
HASH_DIGITS = 12


@click.command()
@click.option("--engine", default="pbft", show_default=True, help="The engine to start with; see `engine list`.")
@click.option("--swap", metavar="ENGINE", help="The engine to swap to. By default hotstuff, or pbft after hotstuff.")
@json_option
def demo(*, engine: str, swap: str | None, as_json: bool) -> int:
    """Run four validators through a leader's crash, a lie and an engine swap; verify that nothing is lost."""
    from bftkit.bench.demo import run_demo

    screen = Screen(Console(stderr=as_json))
    with ends_on_signals(), screen.live:
        result = run_demo(engine, swap or ("pbft" if engine == "hotstuff" else "hotstuff"), screen.log, screen.show)
    emit(msgspec.to_builtins(result), "\n".join(["", *closing_lines(result)]), as_json=as_json)
    return CODES[result.verdict]


def closing_lines(result: "DemoResult") -> list[str]:
    """Return the problems, the verdict, and what has been checked."""
    unknown = f", {result.unknown:,} unanswered" if result.unknown else ""
    return [
        *(f"! {problem}" for problem in result.problems),
        f"verdict {result.verdict}: {result.committed:,} transactions final, {result.lost:,} lost, "
        f"{result.duplicated:,} repeated{unknown}",
        f"{result.agreeing}/{result.correct} correct validators agree · {result.height:,} headers verified · "
        + ("fsync to disk" if result.fsync else "no fsync to a disk"),
        *["next: bftkit bench run · bftkit sim run · README"] * (result.verdict == "ok"),
    ]


class Screen:
    """Prints the narration and, in a terminal, a status table below it. The display fits in 80 columns and 24 lines."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self.live: Live = Live(console=console, auto_refresh=False, transient=True)
        """The context in which the table is displayed."""

    def log(self, at: float, text: str) -> None:
        """Print narration, after the elapsed seconds unless they are 0."""
        prefix = f" t={at:4.1f}s  " if at else ""
        self._console.print(Text(prefix + text.replace("\n", "\n" + " " * len(prefix))), soft_wrap=True)

    def show(self, statuses: "Mapping[int, Status]", keys: list[bytes], answered: int) -> None:
        """Redraw the table."""
        if not self._console.is_terminal:
            return
        table = Table("validator", "engine", "power", "height", "app hash", box=None, padding=(0, 2, 0, 1))
        for member, key in enumerate(keys):
            if (status := statuses.get(member)) is None:
                table.add_row(f"n{member}", Text("down", style="red"))
            else:
                cells = status.engine, str(status.power), f"{status.height:,}", status.app_hash.hex()[:HASH_DIGITS]
                table.add_row(f"n{member}" + " (leader)" * (status.leader == key), *cells, style="dim")
        self.live.update(Group(Text(f"\n {answered:,} transactions final"), table), refresh=True)
