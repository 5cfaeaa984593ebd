"""Join the operators' tools to the kinds of application.

Start with `kind_of`. One key of a home's `[application]` names its kind: `factory` (`own.py`), `class`
(`replicated.py`) or `abci` (`abci.py`). `modules.py` imports the code that such a key names.
"""

from collections.abc import Mapping
from importlib import import_module
from typing import Any

from bftkit.errors import ConfigurationError
from bftkit.ops import Home, Kind

KINDS: Mapping[str, str] = {"class": "replicated:ClassKind", "factory": "own:FactoryKind", "abci": "abci:AbciKind"}
"""The implementation of each kind, by the key that selects it. Only the one in use is imported."""


def kind_for(application: Mapping[str, Any]) -> Kind:
    """Return the kind that a table `[application]` names, or `EmbeddedKind` for none, or raise ConfigurationError."""
    if len(keys := [key for key in KINDS if key in application]) > 1:
        raise ConfigurationError(f"[application] may have only one of the keys {', '.join(KINDS)}")
    module, _, name = (KINDS[keys[0]] if keys else "own:EmbeddedKind").partition(":")
    kind: Kind = getattr(import_module(f"{__name__}.{module}"), name)()
    return kind


def kind_of(home: Home) -> Kind:
    """Return the kind of a home's application, or raise ConfigurationError if it names none."""
    application = home.application()
    try:
        if not has_kind(home):
            raise ConfigurationError(
                f"[application] has none of the keys {', '.join(KINDS)}, so only your own program can start this node"
            )
        return kind_for(application)
    except ConfigurationError as error:
        raise ConfigurationError(f"{home.config_file}: {error}") from None


def has_kind(home: Home) -> bool:
    """Return whether a home names its application. Otherwise a program of the operator starts the node."""
    return not KINDS.keys().isdisjoint(home.application())
