"""Describe a typed class without its Python names, and compare it with the one that has written a disk (decision 0066).

A new program must read the old rows as the old one did, and execute the old commands as it did. Until the operators
order the next version, it must also write the same bytes as the members that still run the old program.
"""

import inspect
import re
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from types import CodeType
from typing import Any, get_args

import msgspec
from msgspec import inspect as types

from bftkit.typed.procedures import Procedure
from bftkit.typed.replicated import Replicated, StateField
from bftkit.typed.values import DEFAULTS


class Described(msgspec.Struct, frozen=True):
    """A field or a command."""

    shape: Any
    """What decides its bytes, in lists and dictionaries: types, names of arguments and attributes, and defaults."""
    text: str
    """The same as a programmer writes it, for messages."""
    since: int = 1
    shard_by: str = ""


class Program(msgspec.Struct, frozen=True):
    """A typed class, as far as its state and its log depend on it."""

    fields: dict[str, Described]
    commands: dict[str, Described]
    code: bytes
    """Digest of its methods and of the files that define it. If that changes, a command may give other results."""

    @property
    def version(self) -> int:
        """Return the highest version of the application that it can run."""
        return max(command.since for command in self.commands.values())


def describe_program(classes: Iterable[type], fields: Iterable[StateField], commands: Iterable[Procedure]) -> Program:
    """Return the description of an application with these classes, fields and commands."""
    program = Program(
        {field.name: _describe_field(field) for field in fields},
        {command.name: _describe_command(command) for command in commands},
        _code_digest(classes),
    )
    # As it will come back from the disk: with lists for tuples.
    return msgspec.msgpack.decode(msgspec.msgpack.encode(program), type=Program)


def _describe_field(field: StateField) -> Described:
    shape = {"values": _shape(types.type_info(field.values.compact)), "default": field.default}
    if field.default is None:
        return Described(
            shape | {"keys": _shape(types.type_info(get_args(field.annotation)[0]))}, _text(field.annotation)
        )
    return Described(shape, f"{_text(field.annotation)} = {field.values.decode(field.default)!r}")


def _describe_command(command: Procedure) -> Described:
    arguments = msgspec.structs.fields(command.arguments)
    shape = [(each.name, _shape(types.type_info(each.type)), each.required) for each in arguments]
    text = ", ".join(f"{each.name}: {_text(each.type)}{'' if each.required else ' = ...'}" for each in arguments)
    return Described(shape, f"({text})", command.since, command.shard_by)


def _text(annotation: Any) -> str:
    return re.sub(r"(\w+\.|<locals>\.)+(?=[A-Za-z])", "", inspect.formatannotation(annotation))


def _shape(kind: Any) -> Any:
    """Return what decides which bytes a type accepts, and what they mean."""
    if isinstance(kind, tuple):
        return list(map(_shape, kind))
    if isinstance(kind, types.Metadata):
        return _shape(kind.type)
    if not isinstance(kind, types.Type):
        return kind
    shape = {name: _shape(getattr(kind, name)) for name in kind.__struct_fields__ if name not in ("cls", "fields")}
    shape = {name: value for name, value in shape.items() if value is not None and value is not False}
    if isinstance(kind, types.EnumType):
        shape["values"] = [member.value for member in kind.cls]
    if hasattr(kind, "fields"):
        defaults = getattr(getattr(kind, "cls", None), DEFAULTS, {})
        # An attribute: its name, its type, and its default if that is left out of the bytes.
        shape["fields"] = [
            (each.encode_name, _shape(each.type), defaults.get(each.encode_name)) for each in kind.fields
        ]
    is_object = isinstance(kind, types.StructType | types.DataclassType)
    return {"type": "object" if is_object else type(kind).__name__, **shape}


def _extends(old: Any, new: Any) -> bool:
    """Return whether a type of stored values reads and writes all values of an old type as that did."""
    if isinstance(old, list) and isinstance(new, list):
        return len(old) == len(new) and all(map(_extends, old, new))
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return bool(old == new)
    if new.get("type") == "UnionType":
        members = old.get("types", [old])
        # A float takes integers too and stores them as floats, unless another member of the union takes them.
        if any(one["type"] == "FloatType" for one in members) and _has_integers(new["types"]) > _has_integers(members):
            return False
        return all(any(_extends(one, other) for other in new["types"]) for one in members)
    if old.get("type") in ("EnumType", "LiteralType"):
        return old["type"] == new.get("type") and all(value in new["values"] for value in old["values"])
    if "fields" in old and "fields" in new:
        known = [name for name, _, _ in old["fields"]]
        new = new | {"fields": [each for each in new["fields"] if each[0] in known or each[2] is None]}
    # No stored value has an unknown attribute, so it does not matter whether a class would forbid one.
    names = [name for name in old | new if name != "forbid_unknown_fields"]
    return all(name in old and name in new and _extends(old[name], new[name]) for name in names)


def _has_integers(members: list[dict[str, Any]]) -> bool:
    return any(one["type"] == "IntType" or int in map(type, one.get("values", ())) for one in members)


def differences(
    old: Program, new: Program, version: int, in_use: Collection[str], *, is_sharded: bool = False
) -> Iterator[str]:
    """Yield what keeps a program from continuing the work of an old one, each with the way out.

    `version` is in force, and `in_use` are the fields that hold data, now or in a snapshot. Without sharding,
    `shard_by` has no effect, and may change.
    """
    for name in in_use:
        if name not in new.fields:
            yield (
                f"the field {name} is gone, but holds data: keep it under this name until a command has emptied it, "
                "and two snapshots have followed"
            )
    for name, field in new.fields.items():
        if name in old.fields and not _extends(old.fields[name].shape, field.shape):
            yield (
                f"the field {name} {_change(old.fields[name], field)}: keep it as it was, and move its data to a new "
                "field with a new command"
            )
    later = f"@command(since={version + 1})"
    for name, command in old.commands.items():
        present = new.commands.get(name)
        if command.since > version:
            continue  # no replica has executed it
        if present is None:
            yield f"the command {name} is gone, but the log may hold calls of it: keep it under this name"
        elif present.since != command.since:
            yield f"the command {name} has existed since version {command.since}, not {present.since}: keep that"
        elif present.shape != command.shape:
            yield f"the command {name} {_change(command, present)}: keep it as it was, and add another one as {later}"
        elif is_sharded and present.shard_by != command.shard_by:
            yield f"the command {name} had shard_by={command.shard_by!r}: keep that, and add another one as {later}"
    for name, command in new.commands.items():
        if command.since <= version and (name not in old.commands or old.commands[name].since > version):
            yield f"the command {name} is new: write {later}, and order `bftkit cluster upgrade {version + 1}`"


def _change(old: Described, new: Described) -> str:
    if old.text == new.text:
        return f"is still `{old.text}`, but the attributes, defaults or values of a type in it have changed"
    return f"was `{old.text}`, and is `{new.text}`"


def _code_digest(classes: Iterable[type]) -> bytes:
    digest = sha256()
    for base in (base for owner in classes for base in owner.__mro__):
        if base in (Replicated, object):
            continue
        # The file has the constants and the helpers beside the class; a class from a notebook has no file.
        with suppress(OSError, TypeError):
            digest.update(Path(inspect.getfile(base)).read_bytes())
        for method in vars(base).values():
            code = getattr(inspect.unwrap(getattr(method, "__func__", method)), "__code__", None)
            digest.update(repr(_code_parts(code)).encode())
    return digest.digest()


def _code_parts(code: Any) -> Any:
    if isinstance(code, CodeType):
        return code.co_code, code.co_names, list(map(_code_parts, code.co_consts))
    return sorted(map(repr, code)) if isinstance(code, frozenset) else code
