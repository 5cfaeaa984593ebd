"""Look up engines for simulated groups, and build their options."""

from functools import lru_cache
from typing import Any

import msgspec

from bftkit.core.engine import EngineSpec
from bftkit.errors import ConfigurationError
from bftkit.plugins import installed_engines, load_engine

SHORT_TIMEOUTS_MS = {"election_timeout_ms": 200, "heartbeat_ms": 20}
"""Default engine timeouts in simulations, chosen to be short compared with the injected faults."""


Settings = tuple[tuple[str, str], ...]
"""Overrides for engine options, as `(name, value)` string pairs."""

LIBRARY_ENGINES = frozenset({"hotstuff", "pbft", "raft", "solo"})
"""Names of the built-in engines."""


def spec_of(engine: str | EngineSpec) -> EngineSpec:
    """Return an engine's specification.

    Raises:
        EngineError: The named engine is not installed.
    """
    return engine if isinstance(engine, EngineSpec) else _loaded(engine)


def named(engine: str | EngineSpec) -> tuple[str, EngineSpec | None]:
    """Return an engine's name, and the specification if one was given instead of a name."""
    return (engine.name, engine) if isinstance(engine, EngineSpec) else (engine, None)


@lru_cache
def library_specs() -> tuple[EngineSpec, ...]:
    """Return the specifications of the built-in engines, sorted by name.

    Third-party engines are ignored, so that a seed produces the same run on every machine.
    """
    return tuple(_loaded(engine) for engine in installed_engines() if engine in LIBRARY_ENGINES)


@lru_cache
def _loaded(engine: str) -> EngineSpec:
    return load_engine(engine)


def clear_engine_cache() -> None:
    """Clear the cached engine specifications, so that a test can replace the installed engines."""
    _loaded.cache_clear()
    library_specs.cache_clear()


def default_options(spec: EngineSpec, settings: Settings = ()) -> Any:
    """Return an engine's default options with short timeouts and `settings` applied.

    Raises:
        ConfigurationError: A setting is unknown or invalid.
    """
    return options_of(spec, (*short_timeouts(spec), *settings))


def short_timeouts(spec: EngineSpec) -> Settings:
    """Return the entries of `SHORT_TIMEOUTS_MS` that the engine supports."""
    fields = spec.options_type.__struct_fields__
    return tuple((name, str(ms)) for name, ms in SHORT_TIMEOUTS_MS.items() if name in fields)


def options_of(spec: EngineSpec, settings: Settings) -> Any:
    """Return the default options with `settings` applied.

    Raises:
        ConfigurationError: A setting is unknown or invalid.
    """
    try:
        return msgspec.convert(dict(settings), spec.options_type, strict=False)
    except msgspec.ValidationError as error:
        raise ConfigurationError(f"invalid options for {spec.name}: {error}") from error
