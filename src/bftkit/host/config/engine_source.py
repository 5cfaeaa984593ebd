"""The engine that a configuration currently names, which operators edit to request a hot swap."""

import tomllib
from collections.abc import Callable, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from bftkit.core.epoch import EpochConfig
from bftkit.core.statement import PrivateKey
from bftkit.host.config.engines import DEFAULT_ENGINE


class ConfiguredEngine(msgspec.Struct, frozen=True):
    """An engine and its options, as written in a configuration."""

    engine: str
    options: dict[str, Any] = {}

    def as_stored(self) -> "ConfiguredEngine":
        """Return the value that this choice has after it is stored as JSON, so that the two can be compared."""
        return msgspec.json.decode(msgspec.json.encode(self, order="deterministic"), type=ConfiguredEngine)

    def is_met(self, config: EpochConfig, options: bytes, previous_engine: str) -> bool:
        """Return whether an epoch already fulfills the edit from `previous_engine` to this choice.

        `options` is the choice's encoding for `EpochConfig.options`. An edit that only writes the name of the running
        engine does not reset the options that a command has set.
        """
        is_name_only = not self.options and self.engine != previous_engine
        return config.engine == self.engine and (is_name_only or config.options == options)


class EngineSource(NamedTuple):
    """A part of a node's configuration that names the engine."""

    name: str
    """The name of the source in messages."""
    read: Callable[[], ConfiguredEngine | None]
    """Returns the current choice, or None if it cannot be read."""
    record: Path
    """The file in which the node stores the last choice that it has read."""
    operator_keys: Callable[[], Sequence[PrivateKey]] | None = None
    """Loads the keys that approve an edit. If this is None, the node's own operator keys do."""


def read_configured_engine(path: Path) -> ConfiguredEngine | None:
    """Return the engine and options in a genesis file, or None if the file is invalid.

    An invalid file is not an error, because an editor may still be writing the file.
    """
    try:
        return _parse(path.read_text(encoding="utf-8"))
    except (OSError, ValueError, KeyError, TypeError, RecursionError):
        return None


@lru_cache(maxsize=8)  # the file is read twice a second and hardly ever edited
def _parse(text: str) -> ConfiguredEngine | None:
    content = tomllib.loads(text)
    engine = {"engine": DEFAULT_ENGINE, **content["cluster"]}["engine"]
    # A file that is cut off before its members may also lack options.
    return ConfiguredEngine(engine, content.get("engine_options", {})).as_stored() if "members" in content else None
