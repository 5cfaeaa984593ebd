"""The method that a new version of a typed class runs once, when it takes over (decision 0138)."""

import inspect
from collections.abc import Callable, Sequence
from contextlib import suppress
from types import CodeType
from typing import Any, TypeVar

from bftkit.app.typed.hooks import MIGRATION, marked_hooks
from bftkit.app.typed.replicated import Part, Replicated
from bftkit.app.typed.transaction import STATE, ObjectState
from bftkit.errors import ConfigurationError

M = TypeVar("M", bound=Callable[[Any], None])

MIGRATION_ROWS = 10_000
"""Maximum number of distinct rows that a migration may read or write. Calls wait while it runs."""

MIGRATION_BYTES = 16 << 20
"""Maximum total size of those rows."""


def migration(method: M) -> M:
    """Mark the method that converts the state of the `previous` class when this version takes over.

    The method runs once, after the last block of the previous version and before any call reaches this version. It
    takes no arguments, has no `caller()`, and cannot emit events. It may read and write 10,000 rows or 16 MiB, and can
    `schedule` a command to convert more.

    Each member first tries the method on a copy of its state, and is not ready for the upgrade if it raises.
    If it raises only in the upgrade itself, its changes are rolled back, and the new version starts without them.
    Later versions do not inherit the method, and a new cluster does not run it.

    Args:
        method: The method to decorate.

    Returns:
        The same method.
    """
    setattr(method, MIGRATION, _source_of(method))  # now, because the file may be replaced later
    return method


def migration_of(parts: Sequence[Part]) -> Callable[..., None] | None:
    """Return the migration of an application, given the application and its nested parts.

    Raises:
        ConfigurationError: A migration would never run.
    """
    owner: Any = parts[0].owner
    earlier = [base for base in owner.__mro__ if 0 < getattr(base, "__bftkit_version__", 0) < owner.__bftkit_version__]
    inherited = [each for base in earlier if base.__bftkit_version__ > 1 for _, each in marked_hooks(base, MIGRATION)]
    own = [each for _, each in marked_hooks(owner, MIGRATION) if each not in inherited]
    if in_parts := [each for part in parts[1:] for _, each in marked_hooks(part.owner, MIGRATION)]:
        raise ConfigurationError(f"the @migration {in_parts[0].__qualname__} is in a part: move it to {owner.__name__}")
    if len(own) > 1:
        raise ConfigurationError(f"{owner.__name__} has {len(own)} @migration methods: combine them into one")
    if own and owner.__bftkit_version__ == 1:
        raise ConfigurationError(f"{owner.__name__} has a @migration, so it must declare `version` and `previous`")
    return own[0] if own else None


def _source_of(method: Callable[..., None]) -> str:
    """Return the text of the file that defines a migration or, without a source file, the method's byte code."""
    code = inspect.unwrap(method).__code__
    with suppress(OSError):
        return "".join(inspect.findsource(code)[0])
    return ascii(code_parts(code))


def code_parts(code: Any) -> Any:
    """Return the instructions, names and constants of a code object, including those of nested functions."""
    if isinstance(code, CodeType):
        return code.co_code, code.co_names, list(map(code_parts, code.co_consts))
    return sorted(map(repr, code)) if isinstance(code, frozenset) else code


class MigrationTooLarge(RuntimeError):
    """A migration has exceeded its bounds."""


class _Usage:
    """The rows that a migration has accessed."""

    def __init__(self) -> None:
        self._sizes: dict[bytes, int] = {}
        self._bytes = 0

    def add(self, key: bytes, size: int) -> None:
        before = self._sizes.get(key, 0)
        self._sizes[key] = max(before, len(key) + size)
        self._bytes += self._sizes[key] - before
        self.require_bounded()

    def require_bounded(self) -> None:
        if len(self._sizes) > MIGRATION_ROWS or self._bytes > MIGRATION_BYTES:
            raise MigrationTooLarge(
                f"a migration may read and write at most {MIGRATION_ROWS:,} rows and {MIGRATION_BYTES >> 20} MiB: "
                "schedule a command that converts the rows in steps"
            )


def run_migration(method: Callable[..., None], application: Replicated) -> None:
    """Run a migration as one transaction.

    Raises:
        MigrationTooLarge: The migration exceeded its bounds, even if it caught this error.
    """
    state: ObjectState = application.__dict__[STATE]
    usage = _Usage()

    def migrate() -> None:
        method(application)
        usage.require_bounded()

    state.on_access = usage.add
    try:
        state.run(migrate, may_write=True)
    finally:
        state.on_access = None
