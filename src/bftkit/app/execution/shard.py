"""Tell a state machine which group of a sharded cluster it is, and which keys belong to it."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Self

from bftkit.core.epoch import Genesis
from bftkit.core.shard_router import ShardKey, ShardRouter
from bftkit.errors import Rejected


class Shard:
    """One group of a cluster, as its application sees it: `shard()` returns it. It is equal on all its replicas."""

    def __init__(self, group: int = 0, digests: tuple[bytes, ...] = ()) -> None:
        self.group: int = group
        """Number of this group, from 0."""
        self.groups: int = len(digests) or 1
        """Number of groups in the cluster."""
        self.digests: tuple[bytes, ...] = digests
        """Identifies the first members of each group, for `RowProof.verify`; empty without sharding."""
        self._router = ShardRouter(self.groups)

    @classmethod
    def of(cls, first: Genesis) -> Self:
        """Return the group whose first epoch has this genesis."""
        return cls(first.config.group, first.groups) if first.groups else cls()

    def has_group(self, first: Genesis) -> bool:
        """Return whether a first genesis, which may be forged, has the first members of one of the cluster's groups.

        Its other settings need no comparison: every quorum has a correct member, which signs under no other genesis.
        """
        return (
            first.groups == self.digests and not first.first_epoch_problem() and first.cluster_digest() in self.digests
        )

    def group_of(self, key: ShardKey) -> int:
        """Return the group of a key, as `ShardRouter.group_of`."""
        return self._router.group_of(key)

    def owns(self, key: ShardKey) -> bool:
        """Return whether a key belongs to this group."""
        return self.groups == 1 or self.group_of(key) == self.group

    def require(self, key: ShardKey) -> None:
        """Raise Rejected unless a key belongs to this group."""
        if not self.owns(key):
            raise Rejected(f"the key belongs to group {self.group_of(key)}, and this is group {self.group}")


current_shard: ContextVar[Shard | None] = ContextVar("bftkit_shard", default=None)
"""The group whose application runs; None without sharding."""
_WHOLE, _UNCHANGED = Shard(), nullcontext()


def shard() -> Shard:
    """Return the group that runs this command, query, check, hook or genesis.

    Without sharding, and in code that no node has called, that is group 0 of 1, which owns all keys.
    """
    return current_shard.get() or _WHOLE


def in_shard(own: Shard | None) -> AbstractContextManager[None]:
    """Return the scope in which `shard` returns a group."""
    return _UNCHANGED if own is None or own.groups == 1 else _entered(own)


@contextmanager
def _entered(own: Shard) -> Iterator[None]:
    token = current_shard.set(own)
    try:
        yield
    finally:
        current_shard.reset(token)
