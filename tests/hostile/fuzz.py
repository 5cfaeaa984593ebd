"""Fuzz a class's execution, guided by coverage. The arguments are libFuzzer's; the first is the corpus's directory.

``uv run --with atheris python -m tests.hostile.fuzz build/corpus -max_total_time=1200 -timeout=20``
"""

import sys
from pathlib import Path
from random import Random

import atheris  # type: ignore[import-not-found, import-untyped, unused-ignore]

with atheris.instrument_imports(include=["bftkit"]):
    from tests.hostile.execution import execute, mutated, scripts


def mutate(data: bytes, longest: int, seed: int) -> bytes:
    """Change bytes, or a value: most changes of bytes only break the encoding."""
    return (mutated(data, Random(seed)) if seed % 2 else atheris.Mutate(data, longest))[:longest]


(corpus := Path(sys.argv[1])).mkdir(parents=True, exist_ok=True)
for number, script in enumerate(scripts()):
    (corpus / f"valid-{number}").write_bytes(script)
atheris.Setup(sys.argv, execute, custom_mutator=mutate)
atheris.Fuzz()
