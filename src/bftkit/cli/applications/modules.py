"""Import the class or function that `[application]` names, whatever the working directory.

The module is searched in the directory `python_path`, then in the home, and then among the installed packages.
"""

import importlib
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from bftkit.errors import ConfigurationError
from bftkit.ops import Home


def located(home: Home, settings: Mapping[str, Any], key: str) -> dict[str, Any]:
    """Return new settings with the `python_path` at which a module of the working directory is found later.

    The name may also be "path/to/file.py:name". The path is relative if the home lies below it, so that both can move.
    """
    module, _, attribute = str(settings[key]).rpartition(":")
    directory, table = Path.cwd(), dict(settings)
    if module.endswith(".py"):
        directory, module = Home(module).path.parent, Path(module).stem
        table[key] = f"{module}:{attribute}"
    top = module.partition(".")[0]
    is_there = top.isidentifier() and (os.path.isfile(directory / f"{top}.py") or any(directory.glob(f"{top}/*.py")))  # noqa: PTH113 - never raises
    if is_there and "python_path" not in table and directory != home.path:
        real, own = directory.resolve(), home.path.resolve()
        table["python_path"] = os.path.relpath(real, own) if own.is_relative_to(real) else str(directory)
    return table


def load(home: Home, settings: Mapping[str, Any], key: str) -> Any:
    """Import what `settings[key]` names as "package.module:name", or raise ConfigurationError."""
    name, directory = settings[key], settings.get("python_path", ".")
    module, _, attribute = str(name).partition(":")
    if not (module and attribute):
        raise ConfigurationError(f'{key} must have the form "package.module:name", not {name!r:.80}')
    if not isinstance(directory, str) or "\0" in directory:
        raise ConfigurationError(f"python_path must be a directory, not {directory!r:.80}")
    places = [*dict.fromkeys(str((home.path / each).resolve()) for each in (directory, "."))]
    sys.path[:] = [*places, *(each for each in sys.path if each not in places)]
    importlib.invalidate_caches()
    try:
        found = getattr(importlib.import_module(module), attribute)
    except ModuleNotFoundError as error:
        raise ConfigurationError(
            f"cannot import the {key} {name}: no module named {error.name} in {' or '.join(places)}, or among the "
            "installed packages; install it, or set python_path in [application]"
        ) from error
    except (Exception, SystemExit) as error:
        raise ConfigurationError(f"cannot import the {key} {name}: {error!r}") from error
    if not callable(found):
        raise ConfigurationError(f"the {key} {name} is a {type(found).__name__}, which cannot be called")
    return found


FACTORY_HINT = (
    "for an application with the five methods, give --factory a function such as "
    "`def open_node(home): return Validator(home.config(), home.key(), MyApplication(home.path))`"
)


def has_five_methods(found: object) -> bool:
    """Return whether a class or an object is an application for `Validator`."""
    return all(callable(getattr(found, name, None)) for name in ("tip", "propose", "validate", "execute", "commit"))
