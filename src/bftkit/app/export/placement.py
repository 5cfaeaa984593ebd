"""Decide which groups of a new cluster receive each line of an export.

`shard_by` routes calls, but does not say which rows belong to a key. Each field therefore needs a *placement rule* in
the header: the path of a row's shard key, such as "key" or "value.customer", or `ALL`, or `SAME_GROUP`. A scheduled
command without `shard_by` needs a rule under the name "command()".

A battery declares its rules in `__bftkit_placement__`. If the number of groups changes, the battery's `__bftkit_move__`
stores each row, recreates the data that is marked `REBUILT`, and returns the row's new key.
"""

import re
from collections.abc import Callable, Sequence
from math import gcd
from typing import Any

import msgspec

from bftkit.app.export.exact_json import from_json
from bftkit.app.export.lines import DataLine, ExportHeader, FieldLine, IdempotencyLine, RowLine, TimerLine
from bftkit.app.typed.encoding import dump
from bftkit.app.typed.machine import Interface
from bftkit.app.typed.procedures import Procedure
from bftkit.app.typed.replicated import Part, StateField
from bftkit.app.typed.schema import MethodSchema
from bftkit.app.typed.shapes import ANY, Shape, fill_defaults, wire_type
from bftkit.app.typed.values import with_defaults
from bftkit.core.shard_router import group_of

ALL, SAME_GROUP, REBUILT = "all", "group", "rebuilt"
_PATH = re.compile(r"(key|value)(\.[^.]+)*")


class LinePlacement:
    """Matches lines to an application's definitions and to the groups of a new cluster.

    All methods raise one of `DECODE_ERRORS`, or TypeError, for input that is invalid or ambiguous.
    """

    def __init__(self, interface: Interface, header: ExportHeader, groups: int) -> None:
        self._interface = interface
        self._old, self._new = header.groups, groups
        self.merges: bool = groups % header.groups != 0
        """Whether a new group takes keys from several old groups."""
        self.rules: dict[str, str] = {}
        self.movers: dict[str, tuple[Part, Callable[..., Any]]] = {}
        """The method that stores the rows of each battery's table, if the number of groups changes."""
        self._commands = {each.name: each for each in interface.commands.procedures if not each.schema.is_retired}
        self._reroutes = any(
            shard_key_text(self._commands[name].schema) != old
            for name, old in header.shard_keys.items()
            if name in self._commands
        )
        """Whether a shard key has changed, so that the retry of a call can reach any group."""
        for part in interface.parts:
            for members in map(vars, part.owner.__mro__):
                for attribute, rule in members.get("__bftkit_placement__", {}).items():
                    name = part.fields[attribute].name if attribute in part.fields else attribute
                    self.rules[name] = SAME_GROUP if rule == REBUILT and groups == header.groups else rule
                    if rule != REBUILT and groups != header.groups:
                        self.movers[name] = part, members["__bftkit_move__"]
        names = [*interface.fields, *(f"{name}()" for name, each in self._commands.items() if not each.shard_by)]
        names = [name for name in names if name not in self.rules]
        for name, rule in header.placement.items():
            if name not in names:
                raise ValueError(f"unexpected placement rule for {name}; rules apply to: {', '.join(names) or 'none'}")
            if rule not in (ALL, SAME_GROUP) and not (self._is_table(name) and _PATH.fullmatch(rule)):
                raise ValueError(f"invalid placement rule {rule!r} for {name}: expected {self._choices(name)}")
        self._in_place = self.rules.copy() if groups == header.groups > 1 else {}
        """The rules of the batteries, if their data is imported as it is and must therefore stay together."""
        self.rules |= header.placement

    def _is_table(self, name: str) -> bool:
        return name in self._interface.fields and self._interface.fields[name].keys is not None

    def _choices(self, name: str) -> str:
        paths = 'the path of the shard key, such as "key" or "value.customer"; ' * self._is_table(name)
        return f'{paths}"{ALL}" to copy it to the new groups, or "{SAME_GROUP}" to keep its group number'

    def field_of(self, line: RowLine | FieldLine) -> StateField:
        """Return the table or plain field that a line names."""
        name, fields, is_row = name_of(line), self._interface.fields, isinstance(line, RowLine)
        if name not in fields or self._is_table(name) != is_row:
            known = ", ".join(each for each in fields if self._is_table(each) == is_row) or "none"
            kind = "table" if is_row else "plain field"
            raise ValueError(f"unknown {kind} {name!r} in {self._interface.name}; available: {known}")
        return fields[name]

    def call_of(self, line: TimerLine) -> tuple[Procedure, bytes]:
        """Return the command that a timer runs, and the encoded call."""
        if (procedure := self._commands.get(line.command)) is None:
            raise ValueError(f"unknown or retired command {line.command!r} in {self._interface.name}")
        arguments = procedure.by_name.decode(dump(from_json(line.arguments, procedure.by_name.shape)))
        return procedure, procedure.encode_fields(msgspec.structs.astuple(with_defaults(arguments)))

    def groups_of(self, line: DataLine) -> Sequence[int]:
        """Return the groups that receive a line."""
        if line.group is not None and line.group >= self._old:
            raise ValueError(f"unknown group {line.group}: the header has {self._old} groups")
        name = name_of(line)
        rule = ALL if isinstance(line, IdempotencyLine) else self.rules.get(name)
        if rule == REBUILT:
            return ()
        if line.group is None and name in self._in_place:
            raise ValueError(f'missing "group" for {name}: to move it, remove "groups" and every "group" from the file')
        if isinstance(line, TimerLine):
            procedure, call = self.call_of(line)
            # Each group numbers its own timers, so a number in a row could cancel a timer from another group.
            if self.merges and line.group is not None:
                raise ValueError(
                    f"ambiguous timer number: groups are merged; choose a multiple of {self._old} groups, or make the "
                    'numbers unique, also in your rows, and remove "group" from the timers'
                )
            if procedure.shard_by and self._new > 1:
                return self._owner(line, procedure.key_in(call))
        elif not isinstance(line, IdempotencyLine):
            self.field_of(line)
        elif self._reroutes:
            return range(self._new)
        if self._new == 1:
            return (0,)
        if rule is None:
            others = [each for each in self._interface.fields if each != name and each not in self.rules]
            raise ValueError(
                f'no placement rule for {name}: add "placement": {{"{name}": RULE}} to the first line, where RULE is '
                + self._choices(name)
                + (f"; other fields without a rule: {', '.join(others)}" if others else "")
            )
        return self._by_rule(line, rule)

    def _by_rule(self, line: DataLine, rule: str) -> Sequence[int]:
        if rule == ALL:
            # A group is a hash modulo the number of groups, so only these groups take keys from the line's group.
            step = 1 if line.group is None else gcd(self._old, self._new)
            return range((line.group or 0) % step, self._new, step)
        if isinstance(line, RowLine) and rule != SAME_GROUP:
            schema, (start, *steps) = self.field_of(line).schema, rule.split(".")
            value, shape = (line.key, schema.keys or ANY) if start == "key" else (line.value, schema.values)
            return self._owner(line, _value_at(fill_defaults(from_json(value, shape), shape), shape, steps))
        if (line.group is None and self._old > 1) or (line.group or 0) >= self._new:
            raise ValueError(f'cannot keep the group of {name_of(line)}: expected a "group" below {self._new}')
        return (line.group or 0,)

    def _owner(self, line: DataLine, key: Any) -> Sequence[int]:
        if line.group not in (None, former := group_of(key, self._old)):
            raise ValueError(
                f"wrong shard key for {name_of(line)}: {key!r} belonged to group {former}, but the line is from group "
                f'{line.group}; correct the placement rule, or remove "group" from lines whose shard key has changed'
            )
        return (group_of(key, self._new),)


def shard_key_text(method: MethodSchema) -> str:
    """Return the name and type of a method's shard key, or an empty string if it has none."""
    keys = (each.shape for each in method.arguments.attributes if each.name == method.shard_by)
    return " ".join((method.shard_by, *(part.kind for key in keys for part in key.walk())))


def name_of(line: DataLine) -> str:
    """Return the name of a line's data, as used in placement rules and reports."""
    match line:
        case RowLine():
            return line.table
        case FieldLine():
            return line.field
        case TimerLine():
            return f"{line.command}()"
    return "idempotency keys"


def _value_at(value: Any, shape: Shape, steps: Sequence[str]) -> Any:
    """Follow attribute names and item numbers into an untyped value, and return that part with its declared type."""
    for step in steps:
        own = (shape.alternative_for(value) if isinstance(value, dict | list | tuple) else None) or ANY
        if isinstance(value, list | tuple) and step.isdecimal() and int(step) < len(value):
            value, shape = value[int(step)], own.item_shapes(len(value))[int(step)]
        elif isinstance(value, dict) and step in value:
            attributes = {each.name: each.shape for each in own.attributes}
            value, shape = value[step], own.items[1] if own.kind == "dict" else attributes.get(step, ANY)
        else:
            raise ValueError(f"cannot find the shard key: the row has no attribute or item {step!r}")
    return msgspec.convert(value, wire_type(shape), builtin_types=(bytes,))
