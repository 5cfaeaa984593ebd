"""Fingerprint the code under test, so that results from different versions are never merged."""

import sys
from functools import lru_cache
from hashlib import blake2b
from importlib.metadata import entry_points, version
from importlib.util import find_spec
from pathlib import Path

from bftkit.errors import EngineError
from bftkit.plugins import ENTRY_POINT_GROUP, installed_engines, load_engine

DIGEST_BYTES = 8
"""Size of the source code digest in bytes."""


@lru_cache
def installation() -> str:
    """Return the versions of Python, the library and all installed engines, with a digest of their sources.

    A simulated chain may switch to any installed engine, so all of them count. The result is cached, because this
    process keeps running the code that it has loaded, even if the files change.
    """
    return f"Python {sys.version_info.major}.{sys.version_info.minor}, {_described(installed_engines())}"


def _described(engines: list[str]) -> str:
    packages = dict.fromkeys(package for engine in engines for package in _packages(engine))
    digest = digest_of_sources([Path(root) for package in packages for root in _roots(package)])
    versions = ", ".join(f"{engine} {load_engine(engine).version}" for engine in engines)
    return f"bftkit {version('bftkit')}, {versions}, sources {digest}"


def digest_of_sources(roots: list[Path]) -> str:
    """Return a hexadecimal digest of all Python files under the given paths."""
    digest = blake2b(digest_size=DIGEST_BYTES)
    for root in roots:
        for path in sorted(root.rglob("*.py")) if root.is_dir() else [root]:
            name, content = path.relative_to(root.parent).as_posix().encode(), path.read_bytes()
            digest.update(b"%d %d " % (len(name), len(content)) + name + content)
    return digest.hexdigest()


def _packages(engine: str) -> list[str]:
    """Return the top-level package names of the library and the given engine."""
    points = [point for point in entry_points(group=ENTRY_POINT_GROUP) if point.name == engine]
    return list(dict.fromkeys(["bftkit", *(point.module.partition(".")[0] for point in points)]))


def _roots(package: str) -> list[str]:
    """Return a package's directories, or its file if it is a single module."""
    spec = find_spec(package)
    if spec is None or (spec.origin is None and not spec.submodule_search_locations):
        raise EngineError(f"cannot find the source files of {package}: reinstall the package")
    return list(spec.submodule_search_locations or [spec.origin or ""])
