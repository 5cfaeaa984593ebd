"""What a node knows of a state without reading its rows."""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property

import msgspec

from bftkit.apps.replicated.execution.blocks import BlockHeader
from bftkit.apps.replicated.execution.lanes import is_built_in
from bftkit.apps.replicated.execution.rules import Rules
from bftkit.apps.replicated.model.active_schema import Program
from bftkit.apps.replicated.model.governance import Charter
from bftkit.apps.replicated.node.transaction import Transaction, Verdict
from bftkit.apps.replicated.state.stream import Trees


class Position(msgspec.Struct, frozen=True, array_like=True):
    """The last block that a database contains. The first state has the hash of the genesis as its block's."""

    genesis_hash: bytes
    height: int
    block_hash: bytes
    events_after: int
    """The database has the events of all blocks above this height."""
    pruned_to: int
    """It has no events up to this height."""
    time_ms: int = 0
    """The block's time, or 0 if no block has been executed since the first state or a snapshot."""


@dataclass(frozen=True)
class Summary:
    """The state after one block of the chain, without the rows of the class. Any thread may read it."""

    position: Position
    trees: Trees
    header: BlockHeader
    """The last block that the class has seen."""
    time_ms: int
    """That block's time in the chain. The class sees a later one if its state was imported with a later one."""
    due_ms: int | None
    """The Unix time in milliseconds at which a timer or a verdict needs the next block, or None."""
    program: Program
    rules: Rules
    revision: bytes | None
    charter: Charter
    accounts: Mapping[str, list[bytes]]
    verdict: Verdict | None = None
    """This node's own verdict on the upgrade that is on trial. No app hash covers it."""

    @cached_property
    def app_hash(self) -> bytes:
        """The hash of all rows."""
        return self.trees.app_hash

    def is_due(self, time_ms: int) -> bool:
        """Return whether a next block with this time would run a timer, or is needed for a verdict."""
        return self.due_ms is not None and self.due_ms <= max(time_ms, self.header.time_ms)

    def share_of(self, transaction: Transaction) -> str:
        """Return whose quotas a transaction uses: its account's, its validator's, or "" for those of all other keys."""
        if transaction.account:
            return transaction.account if transaction.key in self.accounts.get(transaction.account, ()) else ""
        is_confirmation = is_built_in(transaction.calls[0].command) and transaction.key in self.charter.confirmers()
        return transaction.key.hex() if is_confirmation else ""
