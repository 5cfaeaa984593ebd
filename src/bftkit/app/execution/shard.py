"""Expose to a state machine which group of a sharded cluster it runs in and which keys that group owns."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Self

from bftkit.core.epoch import EpochConfig, Genesis
from bftkit.core.shard_router import ShardKey, ShardRouter
from bftkit.errors import Rejected


class Shard:
    """The application's view of its group, as returned by `shard()`.

    It is identical on all replicas of the group.

    Args:
        group: The zero-based group number.
        digests: The cluster digest of every group, or an empty tuple without sharding.
        config: The configuration of this group's first epoch. Without it, no proof is accepted.
    """

    def __init__(self, group: int = 0, digests: tuple[bytes, ...] = (), config: EpochConfig | None = None) -> None:
        self.group: int = group
        """The zero-based number of this group."""
        self.groups: int = len(digests) or 1
        """Number of groups in the cluster."""
        self.digests: tuple[bytes, ...] = digests
        """Digests that identify each group's initial members, for `RowProof.verify`, or empty without sharding."""
        self._router = ShardRouter(self.groups)
        self._signing_rules = config and _signing_rules(config)

    @classmethod
    def of(cls, first: Genesis) -> Self:
        """Create a `Shard` from a group's genesis.

        Args:
            first: The genesis of the group's first epoch.

        Returns:
            The group, or group 0 of 1 if the cluster is not sharded.
        """
        return cls(first.config.group, first.groups, first.config) if first.groups else cls()

    def has_group(self, first: Genesis) -> bool:
        """Check whether an untrusted genesis belongs to one of this cluster's groups.

        A digest covers only a group's members. The rules for who must sign are the same in the first epoch of all
        groups, so they are compared with this group's own.

        Args:
            first: The claimed genesis of a group's first epoch.

        Returns:
            True if the genesis has the initial members and signing rules of one of the groups.
        """
        return (
            first.groups == self.digests
            and _signing_rules(first.config) == self._signing_rules
            and not first.first_epoch_problem()
            and first.cluster_digest() in self.digests
        )

    def group_of(self, key: ShardKey) -> int:
        """Find the group that owns a key, like `ShardRouter.group_of`.

        Args:
            key: The shard key.

        Returns:
            The zero-based group number.
        """
        return self._router.group_of(key)

    def owns(self, key: ShardKey) -> bool:
        """Check whether a key belongs to this group.

        Args:
            key: The shard key.

        Returns:
            True if this group owns the key, which is always the case without sharding.
        """
        return self.groups == 1 or self.group_of(key) == self.group

    def require(self, key: ShardKey) -> None:
        """Ensure that a key belongs to this group.

        Args:
            key: The shard key.

        Raises:
            Rejected: Another group owns the key.
        """
        if not self.owns(key):
            raise Rejected(
                f"wrong group: the key belongs to group {self.group_of(key)}, but this is group {self.group}"
            )


def _signing_rules(config: EpochConfig) -> tuple[object, ...]:
    authorities = config.in_order().authorities
    return config.fault_model, config.operators, authorities, config.is_governed, config.learners


current_shard: ContextVar[Shard | None] = ContextVar("bftkit_shard", default=None)
"""The group whose application code is currently running, or None without sharding."""
_WHOLE, _UNCHANGED = Shard(), nullcontext()


def shard() -> Shard:
    """Return the group that runs this command, query, check, hook or genesis.

    Returns:
        The current group. Without sharding, or outside a node, this is group 0 of 1, which owns all keys.
    """
    return current_shard.get() or _WHOLE


def in_shard(own: Shard | None) -> AbstractContextManager[None]:
    """Return a context manager within which `shard` returns `own`."""
    return _UNCHANGED if own is None or own.groups == 1 else _entered(own)


@contextmanager
def _entered(own: Shard) -> Iterator[None]:
    token = current_shard.set(own)
    try:
        yield
    finally:
        current_shard.reset(token)
