"""Format the shell command or Python call that reproduces a schedule."""

import shlex
from collections.abc import Mapping
from enum import Enum
from typing import Any

import msgspec

from bftkit.core.engine import EngineSpec
from bftkit.errors import EngineError
from bftkit.testing.engine_specs import Settings, spec_of
from bftkit.testing.faults.profile import Profile


def replay_line(
    seed: int,
    engine: str | EngineSpec,
    validators: int,
    profile: str | Profile,
    settings: Settings = (),
    application: str = "",
    genesis_arguments: Mapping[str, Any] | None = None,
) -> str:
    """Return a line that reproduces the schedule with the given arguments of `run_schedule`.

    The line is a shell command if the CLI can express all arguments. Otherwise it is a Python call that refers to a
    custom engine by name.
    """
    name = installed_name(engine)
    values = {key: msgspec.json.encode(value).decode() for key, value in (genesis_arguments or {}).items()}
    is_toml = not any("{" in text or "null" in text for text in values.values())
    if name is not None and isinstance(profile, str) and is_toml:
        words = f"bftkit sim replay {seed} --engine {name} --validators {validators} --profile {profile}"
        words += f" --application {application}" if application else ""
        words += "".join(" --genesis-argument " + shlex.quote(f"{key}={text}") for key, text in values.items())
        return words + "".join(f" --option {option}={value}" for option, value in settings)
    which = repr(name) if name is not None else as_python(engine)
    more = f", settings={as_python(settings)}" if settings else ""
    more += f", application={application!r}" if application else ""
    more += f", genesis_arguments={genesis_arguments!r}" if genesis_arguments else ""
    return f"run_schedule({seed}, engine={which}, validators={validators}, profile={as_python(profile)}{more})"


def installed_name(engine: str | EngineSpec) -> str | None:
    """Return the name under which exactly this engine is installed, or None."""
    if isinstance(engine, str):
        return engine
    try:
        return engine.name if spec_of(engine.name) == engine else None
    except EngineError:
        return None


def as_python(value: Any) -> str:
    """Return a Python expression for a value, omitting fields that have their default value."""
    match value:
        case EngineSpec():
            return value.name
        case Enum():
            return f"{type(value).__name__}.{value.name}"
        case tuple():
            return "(" + "".join(f"{as_python(each)}, " for each in value).removesuffix(" ") + ")"
        case msgspec.Struct():
            fields = msgspec.structs.fields(value)
            stated = [field for field in fields if not _is_default(field, getattr(value, field.name))]
            named = ", ".join(f"{field.name}={as_python(getattr(value, field.name))}" for field in stated)
            return f"{type(value).__name__}({named})"
    return repr(value)


def _is_default(field: msgspec.structs.FieldInfo, value: Any) -> bool:
    if field.default_factory is not msgspec.NODEFAULT:
        return bool(field.default_factory() == value)
    return bool(field.default == value)
