"""Validate a TOML file against a Struct, and collect all problems instead of stopping at the first."""

import re
import tomllib
from functools import cached_property
from pathlib import Path
from typing import Any, get_args, get_origin

import msgspec

from bftkit.core.genesis_arguments import exact_float
from bftkit.errors import ConfigurationError
from bftkit.host.config.environment import apply_environment, misspelled_variables
from bftkit.host.config.errors import Problem, Severity, did_you_mean
from bftkit.host.config.file_format import FORMAT_KEY, toml_format_problem
from bftkit.host.config.render import type_in_words
from bftkit.host.config.schema import meta_of, rule_of
from bftkit.host.config.toml_positions import KeyPath, TomlPositions
from bftkit.host.storage.plain_file import is_wrong_path

Values = dict[str, Any]
"""The entries of a TOML table that passed validation."""


class ConfigFile:
    """A parsed TOML file that collects validation problems."""

    def __init__(self, path: Path, problems: list[Problem]) -> None:
        self.path = path
        self.problems = problems
        self.content: Values = {}
        self._valid_text = ""
        self.is_readable: bool = False
        self._variables: dict[KeyPath, str] = {}
        try:
            text = path.read_bytes().decode("utf-8")
        except (OSError, UnicodeDecodeError) as error:
            if isinstance(error, OSError) and not is_wrong_path(error):
                raise ConfigurationError(f"cannot read {path}: {error.strerror}") from error
            reason = error.strerror if isinstance(error, OSError) else "it is not UTF-8 text"
            problems.append(Problem(file=str(path), message=f"the file cannot be read: {reason}"))
            return
        try:
            self.content = tomllib.loads(text, parse_float=exact_float)
        except (tomllib.TOMLDecodeError, RecursionError) as error:
            self._note_syntax(text, str(error))
            return
        # The scanner for positions expects valid TOML.
        self._valid_text = text
        problem = toml_format_problem(self.content)
        if problem is not None:
            self.note((FORMAT_KEY,), problem)
            return
        self.content.pop(FORMAT_KEY, None)
        self.is_readable = True

    @cached_property
    def positions(self) -> TomlPositions:
        """The positions of the keys and values, which only error messages need."""
        return TomlPositions(self._valid_text)

    def note(
        self, path: KeyPath, message: str, suggestion: str = "", *, severity: Severity = "error", at_key: bool = False
    ) -> None:
        """Record a problem with the setting at `path`.

        The diagnostic points to the value, or to the key if `at_key` is true. If an environment variable overrode the
        setting, the diagnostic names the variable instead.
        """
        if variable := self._variables.get(path[:2]):
            self.problems.append(
                Problem(
                    file=f"${variable}", key=dotted(path), message=message, suggestion=suggestion, severity=severity
                )
            )
            return
        position = self.positions.key(path) if at_key else self.positions.value(path)
        self.problems.append(
            Problem(
                file=str(self.path),
                line=position.line,
                column=position.column,
                width=position.width,
                source=self.positions.line(position.line),
                key=dotted(path),
                message=message,
                suggestion=suggestion,
                severity=severity,
            )
        )

    def with_environment(self, layout: type[msgspec.Struct]) -> Values:
        """Apply environment overrides, then validate the whole file as `table` does."""
        self._variables = apply_environment(self.content, layout)
        self.problems.extend(
            Problem(
                file=f"${wrong}",
                message="this variable is ignored",
                suggestion=f"did you mean {right}?",
                severity="warning",
            )
            for wrong, right in misspelled_variables(layout).items()
        )
        return self.table((), self.content, layout)

    def table(self, path: KeyPath, raw: Any, layout: type[msgspec.Struct]) -> Values:
        """Return the valid entries of a table, and record a problem for each invalid or missing entry."""
        if not isinstance(raw, dict):
            self.note(path, f"[{dotted(path)}] must be a table")
            return {}
        fields = {field.encode_name: field for field in msgspec.structs.fields(layout)}
        for name in raw:
            if name not in fields:
                where = f" in {_header(path)}" if path else ""
                # A misspelt optional key would otherwise be ignored, and its default would apply without a warning.
                self.note((*path, name), f'unknown key "{name}"{where}', did_you_mean(name, fields), at_key=True)
        values: Values = {}
        for name, field in fields.items():
            if name in raw:
                values |= self._field((*path, name), raw[name], field.type)
            elif field.required:
                known = f"{_header(path)} lacks the key" if path else "the file lacks the table"
                self.note(path, f'{known} "{name}"', at_key=True)
        return values

    def _field(self, path: KeyPath, raw: Any, annotation: Any) -> Values:
        name = str(path[-1])
        section = _section_type(annotation)
        if section is not None and get_origin(annotation) is tuple:
            if not isinstance(raw, list):
                self.note(path, f"{name} must be an array of tables, each starting with [[{name}]]")
                return {}
            return {name: [self.table((*path, number), item, section) for number, item in enumerate(raw)]}
        if section is not None:
            return {name: self.table(path, raw, section)}
        try:
            value = msgspec.convert(raw, annotation)
        except msgspec.ValidationError:
            self.note(
                path, f"{name} must be {type_in_words(annotation)}, not {_quoted(raw)}", _nearest(annotation, raw)
            )
            return {}
        rule = rule_of(annotation)
        problem = rule(value) if rule else None
        if problem:
            self.note(path, problem)
            return {}
        return {name: value}

    def _note_syntax(self, text: str, message: str) -> None:
        # `tomllib` gives the position only in the text of the error.
        place = re.search(r" \(at line (\d+), column (\d+)\)$", message)
        lines = text.split("\n")
        line, column = (int(place[1]), int(place[2])) if place else (len(lines), len(lines[-1]) + 1)
        reason = message[: place.start()] if place else message.removesuffix(" (at end of document)")
        self.problems.append(
            Problem(
                file=str(self.path),
                line=line,
                column=column,
                source=lines[line - 1].rstrip("\r") if line <= len(lines) else "",
                message=f"invalid TOML: {reason[:1].lower()}{reason[1:]}",
            )
        )


def dotted(path: KeyPath) -> str:
    """Format a key path as a string, such as `members[2].name`."""
    return "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in path).lstrip(".")


def _header(path: KeyPath) -> str:
    """Return the TOML table header for a key path, such as `[cluster]` or `[[members]]`."""
    is_element = isinstance(path[-1], int)
    name = ".".join(str(part) for part in path if not isinstance(part, int))
    return f"[[{name}]]" if is_element else f"[{name}]"


def _quoted(value: Any) -> str:
    if isinstance(value, dict):
        return "a table"
    if isinstance(value, list):
        return "an array"
    return str(value).lower() if isinstance(value, bool) else repr(value).replace("'", '"')


def _nearest(annotation: Any, raw: Any) -> str:
    """Suggest the closest valid choice for a misspelt value."""
    inner = get_args(annotation)[0] if meta_of(annotation) else annotation
    choices = [choice for choice in get_args(inner) if isinstance(choice, str)]
    return did_you_mean(raw, choices) if choices and isinstance(raw, str) else ""


def _section_type(annotation: Any) -> type[msgspec.Struct] | None:
    """Return the Struct type for a table or an array of tables, or None for any other annotation."""
    inner = get_args(annotation)[0] if get_origin(annotation) is tuple else annotation
    return inner if isinstance(inner, type) and issubclass(inner, msgspec.Struct) else None
