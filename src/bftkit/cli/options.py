"""Options and output that the verbs share."""

import json
import math
import os
import re
import shlex
import shutil
import sys
import textwrap
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from types import NoneType
from typing import Any, Protocol, TypeVar

import rich_click as click
from click import get_current_context
from click.core import ParameterSource

from bftkit.app.typed.calls import value_in
from bftkit.app.typed.encoding import decode_plain
from bftkit.app.typed.json_values import json_form
from bftkit.app.typed.machine import TypedMachine
from bftkit.app.typed.samples import call_from_words
from bftkit.app.typed.values import Layout
from bftkit.errors import BftkitError, ConfigurationError, Rejected
from bftkit.extras import missing_extra

F = TypeVar("F", bound=Callable[..., Any])
Pairs = tuple[tuple[str, str], ...]
"""The names and values of an option NAME=VALUE."""

DEFAULT_CLUSTER = "net"
PLAIN_WIDTH = 80
"""The width of tables that are not printed to a terminal."""
NARROWEST = 40
"""A narrower terminal breaks the lines itself."""
PROGRESS_EVERY_S = 2.0
"""How often progress is printed if standard error is not a terminal."""
LARGEST = 1_000_000_000
"""The highest number of seconds, or of seeds in a range."""
LARGEST_INTEGER = 2**63 - 1
"""The highest seed, height or weight: files and messages hold 64 bits."""
MOST_NUMBERED = 1_000_000
"""The most commands that lines with {n} may stand for."""

_GAP = 2
"""Spaces between two columns."""
_NUMBER = re.compile(r"[-+]?\d[\d.,]*\D{0,2}|-|")
"""A cell of a numeric column: a number, perhaps with a mark such as %, or none."""


# --- Options --------------------------------------------------------------------------------------------------------


class Decorator(Protocol):
    """An option or argument that several verbs share."""

    def __call__(self, function: F, /) -> F:
        """Add it to the function of a verb."""
        ...


def _genesis_arguments(context: click.Context, parameter: click.Parameter, texts: tuple[str, ...]) -> dict[str, Any]:
    """Parse texts of the form NAME=VALUE. A value is one of TOML, or else a text."""
    import tomllib

    arguments: dict[str, Any] = {}
    for name, value in named_values(context, parameter, texts):
        try:
            arguments[name] = tomllib.loads(f"value = {value}")["value"]
        except tomllib.TOMLDecodeError:
            arguments[name] = value
    return arguments


genesis_argument_option: Callable[[Any], Any] = click.option(
    "--genesis-argument",
    "genesis_arguments",
    multiple=True,
    metavar="NAME=VALUE",
    callback=_genesis_arguments,
    help="An argument of the application's @genesis; once for each. VALUE is written as in TOML, or is a plain text.",
)


authority_option: Decorator = click.option(
    "--authority",
    type=click.Path(path_type=Path),
    show_default="authority in the cluster's folder",
    help="Folder of the authority, with its key and the certificates that it has issued.",
)


def add_options(function: F, options: Sequence[Decorator]) -> F:
    """Add options to the function of a verb; its help lists them in this order."""
    for option in reversed(options):
        function = option(function)
    return function


class Number(click.FloatRange):
    """A range of numbers that also refuses nan and absurd ones, without saying so in the help."""

    name: str = "number"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the number; raises BadParameter."""
        number = super().convert(value, param, ctx)
        if math.isnan(number) or number > LARGEST:
            self.fail(f"{value} is no number up to {LARGEST:,}.", param, ctx)
        return number


class Integer(click.IntRange):
    """A range of integers that also refuses absurd ones, without saying so in the help."""

    name: str = "integer"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the integer; raises BadParameter."""
        number = super().convert(value, param, ctx)
        if number > LARGEST_INTEGER:
            self.fail(f"{value} is greater than {LARGEST_INTEGER}.", param, ctx)
        return number


EXISTING_FILE: click.Path = click.Path(path_type=Path, exists=True, dir_okay=False)
SECONDS: Number = Number(0, min_open=True)


class WordsCommand(click.RichCommand):
    """A verb whose arguments are words of the application, so they may begin with a hyphen, as -5 does."""

    ignore_unknown_options: bool = True


def json_option(function: F) -> F:
    """Add `--json`."""
    return click.option("--json", "as_json", is_flag=True, help="Print one JSON document and nothing else.")(function)


def group_option(function: F) -> F:
    """Add `--group` to a verb that reads folders; `--cluster` brings its own."""
    text = "Only this group of a sharded cluster."
    return click.option("--group", type=Integer(0), metavar="N", help=text)(function)


def html_option(function: F) -> F:
    """Add `--html`, the file of a report. Its folder must exist before anything is measured."""
    return click.option(
        "--html",
        type=click.Path(path_type=Path, dir_okay=False, writable=True),
        callback=for_plots,
        help="Also write a report with plots to this HTML file.",
    )(function)


def timeout_option(function: F) -> F:
    """Add `--timeout`."""
    return click.option(
        "--timeout", default=10.0, show_default=True, type=SECONDS, help="Seconds to wait for a reply."
    )(function)


def whole_numbers(_: click.Context, __: click.Parameter, value: str | None) -> list[int]:
    """Parse integers separated by commas; a callback for click."""
    try:
        return [] if value is None else [int(part) for part in value.split(",")]
    except ValueError:
        raise click.BadParameter("give integers separated by commas, such as 4,7") from None


def named_values(_: click.Context, __: click.Parameter, values: Sequence[str]) -> Pairs:
    """Parse NAME=VALUE; a callback for click."""
    pairs = [value.partition("=") for value in values]
    if not all(name and equals for name, equals, _ in pairs):
        raise click.BadParameter("give NAME=VALUE")
    if len({name for name, _, _ in pairs}) < len(pairs):
        raise click.BadParameter("give each name only once")
    return tuple((name, value) for name, _, value in pairs)


def in_a_folder(_: click.Context, __: click.Parameter, path: Path | None) -> Path | None:
    """Reject a file whose folder is missing or read-only; a callback for click."""
    if path is not None and not path.absolute().parent.is_dir():
        raise click.BadParameter(f"there is no folder {path.parent}: create it first")
    if path is not None and not path.exists() and not os.access(path.absolute().parent, os.W_OK | os.X_OK):
        raise click.BadParameter(f"you have no permission to write in the folder {path.parent}")
    return path


def for_plots(context: click.Context, parameter: click.Parameter, path: Path | None) -> Path | None:
    """Like `in_a_folder`, and raise ConfigurationError without the extra `plots`, before anything is measured."""
    if path is not None and (missing := missing_extra(parameter.opts[0], "matplotlib")) is not None:
        raise ConfigurationError(missing)
    return in_a_folder(context, parameter, path)


def new_file(context: click.Context, parameter: click.Parameter, path: Path | None) -> Path | None:
    """Reject a file that exists already, or whose folder is missing or read-only; a callback for click."""
    if path is not None and (path.is_file() or path.is_dir()):
        raise click.BadParameter(f"{path} already exists: choose another name, or move it away")
    return in_a_folder(context, parameter, path)


# --- Output ---------------------------------------------------------------------------------------------------------


def emit(document: Any, text: str, *, as_json: bool) -> None:
    """Print a result to standard output: the document as JSON, or the text."""
    click.echo(json.dumps(document, default=_as_text) if as_json else text)


def print_progress(text: str) -> None:
    """Print a line about the progress to standard error."""
    click.echo(text, err=True)


def wrapped(lines: Iterable[str], indent: int = 2) -> list[str]:
    """Return lines that fit the width of `table`; each goes on indented. A longer word, such as a path, stays whole."""
    wrapper = textwrap.TextWrapper(
        _width(), subsequent_indent=" " * indent, break_long_words=False, break_on_hyphens=False
    )
    return [part for line in lines for part in wrapper.wrap(line) or [""]]


def _width() -> int:
    return max(NARROWEST, shutil.get_terminal_size().columns) if sys.stdout.isatty() else PLAIN_WIDTH


def table(columns: Sequence[str], rows: Iterable[Sequence[str]], *, keys: int = 1) -> str:
    """Return a text table no wider than the terminal, or than `PLAIN_WIDTH` if the output goes elsewhere.

    Columns of numbers are aligned to the right. Long cells are wrapped between words. Columns that do not fit even so
    go on in another table below, which repeats the first `keys` columns. Nothing is cut off.
    """
    width = _width()
    every = list(zip(columns, *rows, strict=True))
    parts = [every[:keys]]
    for column in every[keys:]:
        if len(parts[-1]) > keys and _table_width(map(_longest_word, [*parts[-1], column])) > width:
            parts.append(every[:keys])
        parts[-1].append(column)
    return "\n\n".join(_drawn(part, width) for part in parts)


def _longest_word(cells: Sequence[str]) -> int:
    from rich.cells import cell_len

    return max((cell_len(word) for cell in cells for word in cell.split()), default=1)


def _table_width(widths: Iterable[int]) -> int:
    return sum(each + _GAP for each in widths) - _GAP


def _column_widths(columns: Sequence[Sequence[str]], width: int) -> list[int]:
    """Narrow the columns until they fit: first wrap their names, then their cells, and at last words."""
    from rich.cells import cell_len

    widths = [max(1, *map(cell_len, column)) for column in columns]
    words = [*map(_longest_word, columns)]
    cells = [max([word, *map(cell_len, column[1:])]) for word, column in zip(words, columns, strict=True)]
    for place in sorted(range(len(widths)), key=lambda place: cells[place] - widths[place]):
        if _table_width(widths) > width:
            widths[place] = cells[place]
    for least in (words, [1] * len(columns)):
        while _table_width(widths) > width and widths != least:
            widths[max(range(len(widths)), key=lambda place: widths[place] - least[place])] -= 1
    return widths


def _drawn(columns: Sequence[Sequence[str]], width: int) -> str:
    from rich.console import Console
    from rich.table import Table

    drawn = Table(box=None, pad_edge=False, padding=(0, _GAP, 0, 0))
    for (name, *cells), room in zip(columns, _column_widths(columns, width), strict=True):
        justify: Any = "right" if all(map(_NUMBER.fullmatch, cells)) else "left"
        drawn.add_column(name, justify=justify, width=room, overflow="fold")
    for row in list(zip(*columns, strict=True))[1:]:
        drawn.add_row(*row)
    # Cells may contain text from elsewhere, which must not be taken for rich's markup. The console has room to spare,
    # so that rich narrows no column by itself.
    console = Console(width=2 * width, markup=False, emoji=False, highlight=False)
    with console.capture() as text:
        console.print(drawn)
    return "\n".join(line.rstrip() for line in text.get().splitlines())


ShowProgress = Callable[[int, int, str], None]
"""Takes the number of finished units, the number of all units, and a few words."""


@contextmanager
def progress_of(units: str) -> Iterator[ShowProgress]:
    """Yield a function that shows progress on standard error: a bar in a terminal, otherwise a line now and then."""
    if not sys.stderr.isatty():
        last = time.monotonic()

        def show(done: int, planned: int, words: str) -> None:
            nonlocal last
            now = time.monotonic()
            if now - last >= PROGRESS_EVERY_S or done == planned:
                last = now
                print_progress(f"{done:,} of {planned:,} {units}  {words}")

        yield show
        return

    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (BarColumn(), MofNCompleteColumn(), TextColumn("{task.description}"), TimeRemainingColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task(units)
        yield lambda done, planned, words: progress.update(
            task, completed=done, total=planned, description=f"{units}  {words}"
        )


# --- Words of the application ---------------------------------------------------------------------------------------


def to_command(application: Any, words: Sequence[str]) -> bytes:
    """Return the command that a user has typed."""
    return _to_bytes(application, "command_from_text", words)


def to_query(application: Any, words: Sequence[str]) -> bytes:
    """Return the query that a user has typed."""
    return _to_bytes(application, "query_from_text", words)


def _to_bytes(application: Any, method: str, words: Sequence[str]) -> bytes:
    """Encode words as the application does: a typed class by its methods, another one with one of its own.

    Without such a method, join the words with spaces.
    """
    if isinstance(application, TypedMachine):
        procedure, data = call_from_words(application.interface.procedures, words)
        if procedure.is_query != (method == "query_from_text"):
            raise Rejected(f"{procedure.name} is a {'query' if procedure.is_query else 'command'}: use `bftkit call`")
        return data
    encode = getattr(application, method, None)
    if encode is None:
        return " ".join(words).encode()
    try:
        data = encode(words)
    except BftkitError:
        raise
    except Exception as error:
        raise Rejected(f"{type(application).__name__}.{method} has raised {error!r}") from error
    if not isinstance(data, bytes):
        raise ConfigurationError(f"{type(application).__name__}.{method} must return bytes")
    return data


def lines_of(file: Path) -> list[tuple[str, str]]:
    """Return the lines of a text file that are not empty, each behind its place; ConfigurationError for other files."""
    try:
        lines = file.read_text(encoding="utf-8").split("\n")
    except UnicodeDecodeError as error:
        raise ConfigurationError(f"{file} is no text in UTF-8: {error.reason}") from error
    return [(f"{file}, line {number}", line) for number, line in enumerate(lines, 1) if line.strip()]


def encode_lines(application: Any, lines: Sequence[tuple[str, str]], numbers: int) -> list[bytes]:
    """Return the commands in lines like those of `lines_of`, which are split as a shell would.

    If a line contains {n}, all are repeated with so many numbers in its place. ConfigurationError names a bad line.
    """
    rounds = numbers if any("{n}" in line for _, line in lines) else 1
    if rounds > 1 and rounds * len(lines) > MOST_NUMBERED:
        raise ConfigurationError(
            f"{len(lines):,} lines with {rounds:,} numbers are more than {MOST_NUMBERED:,} commands"
        )
    commands = []
    for number, (place, line) in product(range(rounds), lines):
        try:
            commands.append(to_command(application, shlex.split(line.replace("{n}", str(number)))))
        except (ValueError, Rejected) as error:
            raise ConfigurationError(f"{place}: {error}") from error
    return commands


def _as_text(value: Any) -> str:
    return value.hex() if isinstance(value, bytes) else str(value)


def as_plain(value: Any, layout: Layout | None = None) -> Any:
    """Return a value of a typed class in lists and dictionaries, with all attributes of its objects."""
    return json_form(value, layout, in_hex=True)


def value_as_text(value: Any) -> str:
    """Return a value of a typed class for people: as JSON, with bytes in hexadecimal digits."""
    return json.dumps(as_plain(value), ensure_ascii=False)


def to_text(application: Any, data: bytes, call: bytes = b"") -> str:
    """Return a result for people; `call` is the encoded command or query."""
    if isinstance(application, TypedMachine):
        procedure = application.interface.procedure_in(call)
        if procedure is not None and procedure.result is NoneType:
            return "ok"
        if procedure is None:
            return value_as_text(decode_plain(data))
        return value_as_text(as_plain(value_in(procedure, data), procedure.results.layout))
    decode = getattr(application, "result_to_text", None)
    return decode(data) if decode is not None else data.decode("utf-8", "backslashreplace")


def refuse_options(names: Sequence[str], reason: str) -> None:
    """Raise UsageError if the user has typed one of these options."""
    if name := _first_typed(names):
        raise click.UsageError(f"{name} {reason}")


def _first_typed(names: Sequence[str]) -> str | None:
    context = get_current_context()
    for parameter in context.command.params:
        source = context.get_parameter_source(parameter.name or "")
        if parameter.opts[0] in names and source is ParameterSource.COMMANDLINE:
            return parameter.opts[0]
    return None


def web_options(*, default_port: int) -> Decorator:
    """Return a decorator that adds `--web` and `--port`, which the function passes to `web_port`."""
    web = click.option("--web", is_flag=True, help="Serve the live page, with controls, until Ctrl-C.")
    text = "Of the page, on loopback; 0: any free one."
    port = click.option("--port", default=default_port, show_default=True, type=click.IntRange(0, 65_535), help=text)
    return lambda function: web(port(function))


def web_port(web: bool, port: int, *, excludes: Sequence[str]) -> int | None:
    """Return the port of the live page, or None without `--web`; `excludes` names options that do not go with it.

    Raises UsageError for those, and ConfigurationError without the extra `web`.
    """
    if not web:
        refuse_options(("--port",), "needs --web")
        return None
    if name := _first_typed(excludes):
        raise click.UsageError(f"--web runs until Ctrl-C, and does not go with {name}")
    if (missing := missing_extra("--web", "starlette", "uvicorn", "websockets")) is not None:
        raise ConfigurationError(missing)
    return port
