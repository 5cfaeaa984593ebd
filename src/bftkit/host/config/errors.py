"""Compiler-style diagnostics for configuration files: file, line, caret and a suggestion."""

from collections.abc import Iterable, Sequence
from difflib import get_close_matches
from typing import Literal

import msgspec

Severity = Literal["error", "warning"]


class Problem(msgspec.Struct, frozen=True, kw_only=True):
    """An error or warning in a configuration file."""

    file: str
    """Path of the file that has the problem."""
    line: int = 0
    """1-based line number, or 0 if the problem has no location."""
    column: int = 0
    """1-based column, in characters."""
    width: int = 1
    """Width of the underlined span, in characters."""
    source: str = ""
    """The text of the offending line."""
    key: str = ""
    """The affected setting, such as `members[2].public_key`."""
    message: str
    """A one-sentence description of the problem."""
    suggestion: str = ""
    """A suggested fix, or an empty string if there is none."""
    severity: Severity = "error"
    """Whether the problem is an error, which prevents the node from starting, or only a warning."""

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
    """Format problems as text, sorted by severity, file and line."""
    ordered = sorted(problems, key=lambda problem: (problem.severity != "error", problem.file, problem.line))
    return "\n".join(problem.render() for problem in ordered)


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Suggest the closest match for an unknown word, or list all choices if none is close."""
    choices = sorted(known)
    nearest = get_close_matches(word.lower(), choices, n=1, cutoff=0.6)
    if nearest:
        return f'did you mean "{nearest[0]}"?'
    return f"valid choices: {', '.join(choices)}" if choices else ""
