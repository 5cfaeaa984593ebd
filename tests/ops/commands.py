"""Run `bftkit` commands in this process."""

import io
import json
from contextlib import redirect_stderr, redirect_stdout
from typing import Any

from bftkit.cli.main import run


def bftkit(*words: object, code: int | None = 0) -> Any:
    """Run a command with `--json`, check its exit code unless that is None, and return its one or more documents."""
    with redirect_stdout(io.StringIO()) as output, redirect_stderr(io.StringIO()) as errors:
        actual = run([*map(str, words), "--json"])
    assert code in (actual, None), f"exit code {actual}: {output.getvalue()}{errors.getvalue()}"
    documents = [json.loads(line) for line in output.getvalue().splitlines()]
    assert documents, errors.getvalue()
    return documents[0] if len(documents) == 1 else documents
