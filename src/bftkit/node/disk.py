"""What a replica keeps on its disk."""

from typing import NamedTuple

from bftkit.node.body_cache import BodyCache
from bftkit.node.state.keeper import StateKeeper
from bftkit.storage.wal.log import Log


class ReplicaDisk(NamedTuple):
    """The log of one replica with the batch bodies in it, and its state with the snapshots."""

    log: Log
    bodies: BodyCache
    state: StateKeeper
    may_block: bool = False
    """Whether short writes may block the event loop, see `BlockingWorker`."""
