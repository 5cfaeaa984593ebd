"""Generate a new engine package from the templates in this directory.

`crash` holds an engine with a fixed leader, and `byzantine` holds Simplex. Both use the files beside them.
"""

import re
import shutil
from importlib.resources import files
from importlib.util import find_spec
from pathlib import Path
from string import Template

from bftkit.errors import ConfigurationError
from bftkit.plugins import installed_engines

LONGEST_NAME = 32
"""Maximum length of a new engine's name."""

# Valid for an engine, for a distribution and, with _ for -, for a module.
_NAME = re.compile(r"[a-z][a-z0-9]*(?:[_-][a-z0-9]+)*")


def write_engine_package(name: str, directory: Path, *, byzantine: bool = False) -> list[Path]:
    """Write an engine package into a new directory, and return the paths of the files.

    The engine is Simplex if `byzantine` is true, and has a fixed leader otherwise. A failed call leaves nothing behind.

    Raises:
        ConfigurationError: The name is invalid or taken, or the directory already exists.
        OSError: The files cannot be written.
    """
    if not _NAME.fullmatch(name) or len(name) > LONGEST_NAME:
        raise ConfigurationError(
            f"invalid engine name {name!r}: expected up to {LONGEST_NAME} lower-case letters and digits, "
            "starting with a letter and optionally separated by a single - or _"
        )
    package = _package_of(name)
    for engine in installed_engines():
        if _package_of(engine) == package:
            raise ConfigurationError(f"the engine {engine!r} is already installed: choose another name")
    if find_spec(package) is not None:
        raise ConfigurationError(f"the package {package} already exists: choose another name")
    try:
        directory.mkdir()
    except FileExistsError:
        raise ConfigurationError(f"{directory} already exists: choose another name or location") from None
    shared = files(__name__)
    specific = shared / ("byzantine" if byzantine else "crash")
    templates = {template.name: template for template in (*shared.iterdir(), *specific.iterdir())}
    modules = ("__init__", "messages", "state", "protocol", "engine") if byzantine else ("__init__", "engine")
    places = ("pyproject.toml", "README.md", *(f"src/{package}/{module}.py" for module in modules))
    written = [directory / place for place in (*places, "tests/test_engine.py")]
    try:
        for file in written:
            template = templates[f"{file.name}.in"].read_text(encoding="utf-8")
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(Template(template).substitute(name=name, package=package), encoding="utf-8")
    except OSError:
        shutil.rmtree(directory)
        raise
    return written


def _package_of(engine: str) -> str:
    return f"bftkit_{engine.replace('-', '_')}"
