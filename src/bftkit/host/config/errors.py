"""Compiler-style diagnostics for configuration files: file, line, caret and a suggestion."""

from collections.abc import Iterable, Sequence
from difflib import get_close_matches
from typing import Literal

import msgspec

Severity = Literal["error", "warning"]


class Problem(msgspec.Struct, frozen=True, kw_only=True):
    """An error or warning in a configuration file."""

    file: str
    """The path as it was opened."""
    line: int = 0
    """1-based line number; 0 if the problem has no location."""
    column: int = 0
    """1-based column, in characters."""
    width: int = 1
    """How many characters the caret underlines."""
    source: str = ""
    """The text of the line."""
    key: str = ""
    """The setting concerned, such as `members[2].public_key`."""
    message: str
    """What is wrong, in one sentence."""
    suggestion: str = ""
    """How to fix it; empty if unknown."""
    severity: Severity = "error"
    """Errors keep the node from starting, warnings do not."""

    def render(self) -> str:
        """Format the problem as a multi-line diagnostic, without a trailing newline."""
        place = f"{self.file}:{self.line}:{self.column}" if self.line else self.file
        lines = [f"{place}: {self.severity}: {self.message}"]
        if self.line:
            number = f"{self.line:5d}"
            # Keep tabs in the margin, so that the caret is below the key for any width of a tab.
            margin = "".join("\t" if character == "\t" else " " for character in self.source[: self.column - 1])
            lines.append(f"{number} | {self.source}")
            lines.append(f"{' ' * len(number)} | {margin}{'^' * max(1, self.width)}")
        if self.suggestion:
            lines.append(f"      = help: {self.suggestion}")
        return "\n".join(lines)


def render(problems: Sequence[Problem]) -> str:
    """Return all problems as text: errors first, then by file and line."""
    ordered = sorted(problems, key=lambda problem: (problem.severity != "error", problem.file, problem.line))
    return "\n".join(problem.render() for problem in ordered)


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Suggest the closest match for an unknown word, or list all choices if none is close."""
    choices = sorted(known)
    nearest = get_close_matches(word.lower(), choices, n=1, cutoff=0.6)
    if nearest:
        return f'did you mean "{nearest[0]}"?'
    return f"valid choices: {', '.join(choices)}" if choices else ""
