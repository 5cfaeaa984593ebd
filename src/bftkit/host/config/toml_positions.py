"""Locate each key and value in a TOML document, since `tomllib` does not report positions.

The scanner assumes valid TOML and only looks for token boundaries. It stops at unrecognized syntax and keeps the
positions found so far, so later diagnostics may lack an accurate caret.
"""

import re
import tomllib
from bisect import bisect_right
from typing import NamedTuple

KeyPath = tuple[str | int, ...]
"""The path to a value, as key names and 0-based array indexes."""

_BLANK = re.compile(r"(?:[ \t\r\n]|#[^\n]*)*")
_SPACE = re.compile(r"[ \t]*")
# A multi-line string may end with one or two quotes of its own, right before the three that close it.
_STRING = re.compile(
    r'"""(?:\\.|[^\\])*?"{3,5}' r"|'''.*?'{3,5}" r'|"(?:\\.|[^"\\])*"' r"|'[^']*'",
    re.DOTALL,
)
_QUOTED_KEY = re.compile(r'"(?:\\.|[^"\\\n])*"|\'[^\'\n]*\'')
_BARE_KEY = re.compile(r"[A-Za-z0-9_-]+")
_BARE_VALUE = re.compile(r"[^,\]}#\r\n]+")


class Position(NamedTuple):
    """The location of a token in a TOML document."""

    line: int
    """1-based line number."""
    column: int
    """1-based column, in characters."""
    width: int
    """Length in characters, up to the end of the line."""


class _UnknownSyntax(Exception):
    """Raised when the scanner encounters unrecognized TOML syntax."""


class TomlPositions:
    """The positions of all keys and values in a TOML document, by path."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._lines = text.split("\n")
        self._starts = [0]
        for line in self._lines[:-1]:
            self._starts.append(self._starts[-1] + len(line) + 1)
        self._at = 0
        self._keys: dict[KeyPath, tuple[int, int]] = {}
        self._values: dict[KeyPath, tuple[int, int]] = {}
        self._elements: dict[KeyPath, int] = {}
        try:
            self._scan()
        except (_UnknownSyntax, tomllib.TOMLDecodeError, RecursionError):
            self._at = len(text)

    def key(self, path: KeyPath) -> Position:
        """Return the position of a key or table header.

        If the key is missing, return the position of the nearest enclosing table.
        """
        while path and path not in self._keys and path not in self._values:
            path = path[:-1]
        if not path:
            return Position(1, 1, 1)
        return self._position(*(self._keys.get(path) or self._values[path]))

    def value(self, path: KeyPath) -> Position:
        """Return the position of a value, or of its key if the value is a table with a header."""
        span = self._values.get(path)
        return self._position(*span) if span else self.key(path)

    def line(self, number: int) -> str:
        """Return a line by its 1-based number, without the line ending."""
        return self._lines[number - 1].rstrip("\r") if 0 < number <= len(self._lines) else ""

    def _position(self, start: int, end: int) -> Position:
        line = bisect_right(self._starts, start)
        column = start - self._starts[line - 1] + 1
        return Position(line, column, max(1, min(end - start, len(self.line(line)) - column + 1)))

    def _scan(self) -> None:
        table: KeyPath = ()
        self._skip(_BLANK)
        while self._at < len(self._text):
            if self._text.startswith("[", self._at):
                table = self._header()
            else:
                self._key_and_value(table)
            self._skip(_BLANK)

    def _header(self) -> KeyPath:
        start = self._at
        is_element = self._text.startswith("[[", start)
        brackets = 2 if is_element else 1
        self._at += brackets
        path = self._inside_arrays(self._dotted_key(), is_element=is_element)
        self._expect("]" * brackets)
        self._keys[path] = (start, self._at)
        return path

    def _inside_arrays(self, names: tuple[str, ...], *, is_element: bool) -> KeyPath:
        """Convert a table header to a key path by inserting the current index after each array of tables."""
        path: KeyPath = ()
        for depth, name in enumerate(names, start=1):
            path = (*path, name)
            if is_element and depth == len(names):
                self._elements[path] = self._elements.get(path, -1) + 1
            if path in self._elements:
                path = (*path, self._elements[path])
        return path

    def _key_and_value(self, table: KeyPath) -> None:
        start = self._at
        names = self._dotted_key()
        for depth in range(1, len(names) + 1):
            # `a.b = 1` also creates the table `a`. Its position is that of the first key in it.
            self._keys.setdefault((*table, *names[:depth]), (start, len(self._text[start : self._at].rstrip()) + start))
        self._expect("=")
        self._skip(_SPACE)
        self._value((*table, *names))

    def _dotted_key(self) -> tuple[str, ...]:
        names: list[str] = []
        while True:
            self._skip(_SPACE)
            if self._text[self._at : self._at + 1] in ("'", '"'):
                # `tomllib` resolves the escapes.
                names.append(tomllib.loads(f"k = {self._take(_QUOTED_KEY)}")["k"])
            else:
                names.append(self._take(_BARE_KEY))
            self._skip(_SPACE)
            if not self._text.startswith(".", self._at):
                return tuple(names)
            self._at += 1

    def _value(self, path: KeyPath) -> None:
        start = self._at
        match self._text[start : start + 1]:
            case "'" | '"':
                self._take(_STRING)
            case "[":
                self._array(path)
            case "{":
                self._inline_table(path)
            case _:
                self._at = start + len(self._take(_BARE_VALUE).rstrip())
        self._values[path] = (start, self._at)

    def _array(self, path: KeyPath) -> None:
        self._expect("[")
        self._skip(_BLANK)
        number = 0
        while not self._text.startswith("]", self._at):
            self._value((*path, number))
            number += 1
            self._separator()
        self._at += 1

    def _inline_table(self, path: KeyPath) -> None:
        self._expect("{")
        self._skip(_BLANK)
        while not self._text.startswith("}", self._at):
            self._key_and_value(path)
            self._separator()
        self._at += 1

    def _separator(self) -> None:
        self._skip(_BLANK)
        if self._text.startswith(",", self._at):
            self._at += 1
            self._skip(_BLANK)

    def _skip(self, pattern: re.Pattern[str]) -> None:
        found = pattern.match(self._text, self._at)
        if found:
            self._at = found.end()

    def _take(self, pattern: re.Pattern[str]) -> str:
        found = pattern.match(self._text, self._at)
        if not found:
            raise _UnknownSyntax
        self._at = found.end()
        return found.group()

    def _expect(self, token: str) -> None:
        if not self._text.startswith(token, self._at):
            raise _UnknownSyntax
        self._at += len(token)
