"""Send a call to the group of its key, for objects that stand for all groups of a sharded cluster (decision 0081)."""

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
    """Base of all that takes calls. It stands for one group, unless it has `_groups`."""

    _groups: Sequence[Self] = ()
    """An object of the same kind for each group, by number."""
    _count: int = 1
    """Number of groups in the whole cluster."""
    _program: Program | None = None
    """The typed program that a node runs."""

    async def _require_schema(self, procedure: Procedure, call: bytes, timeout: float) -> None:
        """Compare a call with the schema of one group. A node uses its program, which extends that schema."""
        if self._program is not None:
            self._program.require_compatible(procedure)

    def _for_key(self, key: Any) -> Self:
        return self._groups[group_of(key, len(self._groups))] if self._groups else self

    def _for_call(self, procedure: Procedure, call: bytes) -> Self:
        """Return the group of an encoded call; raise ConfigurationError if it has no key, and needs one."""
        if not self._groups:
            return self
        if not procedure.shard_by:
            other = ", or ask all with `query_all`" if procedure.is_query else ""
            raise ConfigurationError(f"{procedure.name} has no shard_by, and {self._needs_group()}{other}")
        return self._for_key(procedure.key_in(call))

    def _needs_group(self) -> str:
        return f"this cluster has {len(self._groups)} groups: name one with `group(number)`"


class GroupAccess(Routed):
    """The members `groups`, `group` and `group_of`, for clients and clusters."""

    _number: int = 0
    """The group that it stands for, unless it has `_groups`."""

    @property
    def groups(self) -> Sequence[Self]:
        """What `group` returns for each number; only this object if it stands for one group."""
        return self._groups or (self,)

    @property
    def group_number(self) -> int | None:
        """The number of the one group of a sharded cluster that this object stands for; otherwise None."""
        return self._number if self._count > 1 and not self._groups else None

    def group(self, number: int) -> Self:
        """Return one group: for calls without `shard_by`, commands of bytes, blocks and events.

        It opens and closes with this object. A cluster without sharding is its own group 0. Raises ConfigurationError
        if this object has no such group.
        """
        numbers = range(self._number, self._number + len(self.groups))
        if number not in numbers:
            known = f"the groups 0 to {numbers[-1]}" if self._groups else f"group {self._number}"
            raise ConfigurationError(f"there is no group {number!r} here, only {known}")
        return self.groups[numbers.index(number)]

    def group_of(self, key: ShardKey) -> int:
        """Return the number of a key's group, as `ShardRouter.group_of`."""
        return group_of(key, self._count)


async def in_all(groups: Sequence[T], function: Callable[[T], Awaitable[R]]) -> list[R]:
    """Call a function for all groups at once, and return the results; or, when all have ended, the first's error."""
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
            errors[min(errors)].add_note(f"groups that have failed: {sorted(errors)}")
        raise errors[min(errors)]
    return [results[number] for number in range(len(groups))]
