"""The transactions that have left the pool, whose late copies are ignored, and what their submitters are told."""

from collections import OrderedDict
from typing import NamedTuple

from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.events import Outcome

REMEMBERED = 65_536
"""Number of final transactions whose hashes are kept, so that late copies are ignored. Likewise for removed ones."""

UNCOMMITTED = 0
"""Stands for the height of a transaction whose block is executed, but not committed."""


class _Ban(NamedTuple):
    until: int
    reason: str


class Outcomes:
    """What has become of recent transactions, by their hashes."""

    def __init__(self, context: Context) -> None:
        self._clock = context.clock
        self._outputs = context.outputs
        self._watched: set[bytes] = set()
        """The transactions whose submitter wants to know their outcome."""
        self.final: OrderedDict[bytes, int] = OrderedDict()
        """The height of each recent final transaction, or `UNCOMMITTED`."""
        self._executed: list[bytes] = []
        """The transactions of the block that is executed, but not committed."""
        self.banned: OrderedDict[bytes, _Ban] = OrderedDict()
        """Until when the peers' copies of an expired or removed transaction are refused, and why."""

    # --- Submitters --------------------------------------------------------------------------------------------------

    def watch(self, digest: bytes) -> None:
        """Note that this node's user has submitted a transaction."""
        self._watched.add(digest)

    def tell(self, digest: bytes, height: int = 0, reason: str = "") -> None:
        """Tell a submitter that its transaction is final at a height, was dropped for a reason, or else is admitted."""
        if digest in self._watched:
            self._outputs.append(Outcome(digest, height, reason))
            if height or reason:
                self._watched.remove(digest)

    def on_dropped(self, digest: bytes, reason: str) -> None:
        """Tell a submitter that its transaction was refused or evicted."""
        self.tell(digest, reason=reason)

    # --- Blocks ------------------------------------------------------------------------------------------------------

    def on_executed(self, hashes: list[bytes]) -> None:
        """Take the transactions that a block has applied."""
        self._executed = hashes
        for digest in hashes:
            self.final.setdefault(digest, UNCOMMITTED)

    def take_back(self, digest: bytes) -> bool:
        """Undo `on_executed` for a transaction, and return whether this node must submit it again."""
        if self.final.get(digest) != UNCOMMITTED:
            return False
        del self.final[digest]
        if digest not in self._watched:
            return False
        self._watched.remove(digest)  # until it leaves its inbox, or its receipt could end twice
        return True

    def on_committed(self, height: int) -> None:
        """Report the executed block's transactions as final, except those that were taken back."""
        final = self.final
        committed = [digest for digest in self._executed if digest in final]
        for digest in committed:
            final[digest] = height
        for digest in filter(self._watched.__contains__, committed):
            self.tell(digest, height=height)

    def drop_uncommitted(self, reason: str) -> None:
        """Give up the transactions of an executed block that will not be committed."""
        for digest in self._executed:
            if self.final.get(digest) == UNCOMMITTED:
                del self.final[digest]
                self.on_dropped(digest, reason)
        self._executed = []

    def forget(self, digest: bytes) -> None:
        """Let a final transaction be submitted again."""
        self.final.pop(digest, None)

    def forget_oldest(self) -> None:
        """Keep the number of final transactions within its bound."""
        for _ in range(len(self.final) - REMEMBERED):
            self.final.popitem(last=False)

    # --- Bans --------------------------------------------------------------------------------------------------------

    def ban(self, digest: bytes, reason: str, duration_ms: int) -> None:
        """Refuse the peers' copies of a transaction for a while."""
        self.banned[digest] = _Ban(self._clock.now + duration_ms, reason)
        if len(self.banned) > REMEMBERED:
            self.banned.popitem(last=False)

    def lift_ban(self, digest: bytes) -> None:
        """Accept a transaction again."""
        self.banned.pop(digest, None)

    def why_banned(self, digest: bytes) -> str:
        """Return why a transaction is refused now, or nothing."""
        ban = self.banned.get(digest)
        return ban.reason if ban is not None and self._clock.now < ban.until else ""
