"""Import an application by its name, "package.module:Class"."""

import importlib
import sys
from pathlib import Path
from typing import Any

from bftkit.apps.replicated.model.machine import TypedMachine, state_machine_of
from bftkit.errors import ConfigurationError


def load_application(name: str) -> TypedMachine:
    """Import and instantiate an application.

    Args:
        name: The class, as "package.module:Class".

    Returns:
        A new state machine.

    Raises:
        ConfigurationError: The class cannot be imported or is not a valid application.
    """
    make = _import_application(name)
    try:
        application = make()
    except (Exception, SystemExit) as error:
        raise ConfigurationError(f"cannot load the application {name}: {error!r}") from error
    return state_machine_of(application)


def _import_application(name: str) -> Any:
    """Import and return the class named by a "package.module:Class" string.

    Raises:
        ConfigurationError: The name is malformed, or the import failed.
    """
    module, _, attribute = name.partition(":")
    if not (module and attribute):
        raise ConfigurationError(f"invalid application name: {name!r}; expected package.module:Class")
    if "" not in sys.path:
        # As with `python -m`, the application may be in the working directory.
        sys.path.insert(0, "")
    try:
        return getattr(importlib.import_module(module), attribute)
    except ModuleNotFoundError as error:
        missing = error.name or module
        hint = "" if missing in module else f" (imported by {module})"
        raise ConfigurationError(
            f"cannot import the application {name}: no module named {missing}{hint} in the directory "
            f"{Path.cwd()} or among the installed packages"
        ) from error
    except (Exception, SystemExit) as error:
        raise ConfigurationError(f"cannot load the application {name}: {error!r}") from error
