"""Find and load the engines and policies that are installed as plugins.

An engine is a module with a function `bftkit_engine` marked with `@hookimpl`, listed in the entry-point group `bftkit`
under the engine's name. A policy, which proposes reconfigurations, is the same with `bftkit_policy` in the group
`bftkit.policies`. A plugin is imported only when it is loaded by name.
"""

import importlib
import site
import sys
from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from functools import cached_property
from importlib.metadata import EntryPoint, entry_points
from typing import Any

import pluggy

from bftkit.core.engine import EngineSpec
from bftkit.errors import EngineError
from bftkit.extras import EXTRAS, needs
from bftkit.protocol.reconfig.policy import PolicySpec

ENTRY_POINT_GROUP = "bftkit"
"""Entry-point group of engines."""

POLICY_GROUP = "bftkit.policies"
"""Entry-point group of policies."""

hookspec: pluggy.HookspecMarker = pluggy.HookspecMarker("bftkit")
hookimpl: pluggy.HookimplMarker = pluggy.HookimplMarker("bftkit")
"""Decorator for the function of a plugin that returns its engine or policy."""


class EngineHooks:
    """The hooks that a plugin can implement."""

    @hookspec
    def bftkit_engine(self) -> EngineSpec:  # type: ignore[empty-body]  # pluggy reads only the signature
        """Return the engine of this plugin."""

    @hookspec
    def bftkit_policy(self) -> PolicySpec:  # type: ignore[empty-body]  # pluggy reads only the signature
        """Return the policy of this plugin."""


def installed_engines() -> list[str]:
    """Return the names of all installed engines, without importing them."""
    return sorted({point.name for point in entry_points(group=ENTRY_POINT_GROUP)})


def installed_packages() -> tuple[str, ...]:
    """Return the packages that contain the installed engines, without importing them."""
    modules = sorted({point.module for point in entry_points(group=ENTRY_POINT_GROUP)})
    return tuple(module.rpartition(".")[0] or module for module in modules)


def load_engine(name: str) -> EngineSpec:
    """Import an engine and return its spec.

    Raise EngineError if it is not installed, cannot be imported, or does not return one engine of this name.
    """
    key = (name, *sys.path)
    point = _FOUND.get(key) or _find(ENTRY_POINT_GROUP, "engine", name)
    spec = _engine_at(point)
    _FOUND[key] = point  # only one that works: a broken engine may be installed anew
    return spec


def _engine_at(point: EntryPoint) -> EngineSpec:
    offer, name = _load(point, "engine"), point.name
    if not isinstance(offer, EngineSpec) or offer.name != name:
        raise EngineError(f"plugin {name!r} does not offer exactly one engine of that name")
    return offer


def load_policy(name: str) -> PolicySpec:
    """Import a policy and return its spec. Raise EngineError as `load_engine` does."""
    offer: Any = _load(_find(POLICY_GROUP, "policy", name), "policy")
    if not isinstance(offer, PolicySpec) or offer.name != name:
        raise EngineError(f"plugin {name!r} does not offer exactly one policy of that name")
    return offer


def _find(group: str, kind: str, name: str) -> EntryPoint:
    """Return the entry point of a plugin; this reads the metadata of all installed packages."""
    points = entry_points(group=group)
    matching: list[EntryPoint] = [point for point in points if point.name == name]
    if not matching:
        names = sorted({point.name for point in points})
        hint = "".join(f"; did you mean {near!r}?" for near in get_close_matches(name.lower(), names, n=1))
        raise EngineError(f"{kind} {name!r} is not installed (installed: {', '.join(names) or 'none'}){hint}")
    return matching[0]


def _load(point: EntryPoint, kind: str) -> Any:
    """Import a plugin; return what its hook returns, or None unless there is exactly one result."""
    name, manager = point.name, pluggy.PluginManager("bftkit")
    manager.add_hookspecs(EngineHooks)
    try:
        manager.register(_import(point), name=name)
        offers = getattr(manager.hook, f"bftkit_{kind}")()
    except Exception as error:
        if isinstance(error, ModuleNotFoundError) and error.name in EXTRAS:
            raise EngineError(needs(f"{kind} {name!r}", error.name)) from error
        raise EngineError(f"{kind} {name!r} cannot be loaded: {error}") from error
    return offers[0] if len(offers) == 1 else None


def _import(point: EntryPoint) -> Any:
    """Import a plugin, also one that was installed after this process started."""
    try:
        return point.load()
    except ModuleNotFoundError:
        # `pip install -e` leaves the sources where they are, and names them in a .pth file. Python reads such files
        # only when it starts.
        for file in (point.dist.files if point.dist is not None else None) or ():
            if file.suffix == ".pth" and len(file.parts) == 1:
                site.addpackage(str(file.locate()).removesuffix(file.name), file.name, None)
        importlib.invalidate_caches()
        return point.load()


_FOUND: dict[tuple[str, ...], EntryPoint] = {}
"""The engines that this process has looked up, by name and `sys.path`: a search costs more than to open a client."""


class _LazyEngines(Mapping[str, EngineSpec]):
    def __init__(self) -> None:
        self._loaded: dict[str, EngineSpec] = {}

    @cached_property
    def _points(self) -> dict[str, EntryPoint]:
        # Of two with the same name the first counts, as in `load_engine`.
        return {point.name: point for point in reversed(list(entry_points(group=ENTRY_POINT_GROUP)))}

    def __getitem__(self, name: str) -> EngineSpec:
        if name not in self._loaded:
            key = (name, *sys.path)
            if key not in _FOUND:
                _FOUND[key] = self._points[name]
            self._loaded[name] = _engine_at(_FOUND[key])
        return self._loaded[name]

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self._points))

    def __len__(self) -> int:
        return len(self._points)


def load_engines() -> Mapping[str, EngineSpec]:
    """Return the installed engines by name.

    Each is imported when it is looked up, which may raise EngineError. So a broken engine does not affect the others.
    """
    return _LazyEngines()
