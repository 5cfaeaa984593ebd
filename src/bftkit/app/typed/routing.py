"""Route each call to the group that owns its key in a sharded cluster (decision 0081)."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Self, TypeVar

import anyio

from bftkit.app.typed.active_schema import Program
from bftkit.app.typed.procedures import Procedure
from bftkit.core.shard_router import ShardKey, group_of
from bftkit.errors import ConfigurationError

T = TypeVar("T")
R = TypeVar("R")


class Routed:
    """Base class for objects that accept calls on behalf of one group or of all groups."""

    _groups: Sequence[Self] = ()
    """One handle per group, indexed by group number, or empty if this object represents a single group."""
    _count: int = 1
    """Number of groups in the whole cluster."""
    _program: Program | None = None
    """The typed program that a node runs."""

    async def _require_schema(self, procedure: Procedure, call: bytes, timeout: float) -> None:
        """Check a call against the group's schema.

        A node can check against its own program instead, because the program extends the schema.
        """
        if self._program is not None:
            self._program.require_compatible(procedure)

    def _for_key(self, key: Any) -> Self:
        return self._groups[group_of(key, len(self._groups))] if self._groups else self

    def _for_call(self, procedure: Procedure, call: bytes) -> Self:
        """Return the group that owns an encoded call.

        Raises:
            ConfigurationError: A required shard key is missing.
        """
        if not self._groups:
            return self
        if not procedure.shard_by:
            other = ", or query all groups with `query_all`" if procedure.is_query else ""
            raise ConfigurationError(
                f"cannot route the call: {procedure.name} has no shard_by, and {self._needs_group()}{other}"
            )
        return self._for_key(procedure.key_in(call))

    def _needs_group(self) -> str:
        return f"this cluster has {len(self._groups)} groups: name one with `group(number)`"


class GroupAccess(Routed):
    """Mixin that provides `groups`, `group` and `group_of` for clients and clusters."""

    _number: int = 0
    """The group number, if this object represents a single group."""

    @property
    def groups(self) -> Sequence[Self]:
        """One handle per group, in group order.

        If this object represents a single group, the sequence contains only the object itself.
        """
        return self._groups or (self,)

    @property
    def group_number(self) -> int | None:
        """The group number if this object represents a single group of a sharded cluster, and None otherwise."""
        return self._number if self._count > 1 and not self._groups else None

    def group(self, number: int) -> Self:
        """Select one group, for calls without `shard_by`, raw commands, blocks and events.

        Args:
            number: The zero-based group number. An unsharded cluster has only group 0.

        Returns:
            A handle for the group, which opens and closes with this object.

        Raises:
            ConfigurationError: This object has no such group.
        """
        numbers = range(self._number, self._number + len(self.groups))
        if number not in numbers:
            known = f"0 to {numbers[-1]}" if self._groups else str(self._number)
            raise ConfigurationError(f"unknown group: {number!r}; expected {known}")
        return self.groups[numbers.index(number)]

    def group_of(self, key: ShardKey) -> int:
        """Find the group that owns a key, like `ShardRouter.group_of`.

        Args:
            key: The shard key.

        Returns:
            The zero-based group number.
        """
        return group_of(key, self._count)


async def in_all(groups: Sequence[T], function: Callable[[T], Awaitable[R]]) -> list[R]:
    """Call a function concurrently for all groups and return the results.

    If any call fails, wait for the others and then raise the error of the lowest-numbered failed group.
    """
    results: dict[int, R] = {}
    errors: dict[int, Exception] = {}

    async def run(number: int) -> None:
        try:
            results[number] = await function(groups[number])
        except Exception as error:
            errors[number] = error

    async with anyio.create_task_group() as tasks:
        for number in range(len(groups)):
            tasks.start_soon(run, number)
    if errors:
        if len(groups) > 1:
            errors[min(errors)].add_note(f"failed groups: {sorted(errors)}")
        raise errors[min(errors)]
    return [results[number] for number in range(len(groups))]
