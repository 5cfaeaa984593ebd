"""Edit a settings file as a page tells its reader to."""

import re
import tomllib
from pathlib import Path


def set_keys(file: Path, block: str) -> None:
    """Set the keys of a TOML block in a file; each replaces the line with that key in its table, if there is one."""
    head, *parts = re.split(r"^(\[.*\])\n", file.read_text(encoding="utf-8"), flags=re.MULTILINE)
    tables = dict(zip(parts[::2], parts[1::2], strict=True))
    for line in filter(None, block.splitlines()):
        if line.startswith("["):
            table = line
        else:
            (key,) = tomllib.loads(line)
            tables[table] = f"{line}\n" + re.sub(rf"^{key} = .*\n", "", tables.get(table, ""), flags=re.MULTILINE)
    file.write_text(head + "".join(f"{table}\n{lines}" for table, lines in tables.items()), encoding="utf-8")
