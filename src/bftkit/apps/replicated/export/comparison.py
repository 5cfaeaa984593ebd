"""Find the rows in which two exports differ, with bounded memory."""

import json
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

from bftkit.errors import ConfigurationError


class Difference(NamedTuple):
    """A row, field or timer, and its line in each export, or None where it is missing."""

    name: str
    first: str | None
    second: str | None


_DIFFERENCES = """
SELECT name, max(CASE side WHEN 0 THEN line END) AS first, max(CASE side WHEN 1 THEN line END) AS second
FROM lines GROUP BY name HAVING first IS NOT second ORDER BY name
"""


def differences(first: Path, second: Path) -> Iterator[Difference]:
    """Yield the differences by name. The headers, which have the number and the time of the last block, count as one.

    Raises:
        ConfigurationError: A file is not a complete export.
    """
    with closing(sqlite3.connect("")) as database:  # a temporary file, which is deleted at once
        database.execute("CREATE TABLE lines (name, side, line, PRIMARY KEY (name, side)) WITHOUT ROWID")
        for side, path in enumerate((first, second)):
            try:
                database.executemany(f"INSERT INTO lines VALUES (?, {side}, ?)", _named_lines(path))
            except (ValueError, KeyError, TypeError, RecursionError, sqlite3.IntegrityError) as error:
                raise ConfigurationError(f"{path} is not a complete export: {error!r}") from None
        yield from map(Difference._make, database.execute(_DIFFERENCES))


def _named_lines(path: Path) -> Iterator[tuple[str, str]]:
    with path.open(encoding="utf-8-sig") as file:
        if "format" not in (header := _parsed(file.readline())):
            raise ValueError("it has no header")
        yield "(header)", json.dumps(header, sort_keys=True)
        for count, text in enumerate(file):
            if "end" in (line := _parsed(text)):
                if line["lines"] != count or file.read(1):
                    break
                return
            if "timer" in line:
                yield f"(timer {line.pop('timer')})", json.dumps(line, sort_keys=True)
            else:
                name = f"{line['table']}[{json.dumps(line['key'])}]" if "table" in line else str(line["field"])
                yield name, json.dumps(line["value"])
    raise ValueError("lines are missing")


def _parsed(text: str) -> dict[str, Any]:
    return dict(json.loads(text))
