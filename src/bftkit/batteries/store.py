"""The default application for a new cluster: a dictionary, locks and queues."""

from bftkit.batteries.dictionary import Dict
from bftkit.batteries.locks import Locks
from bftkit.batteries.queue import Queue


class Store(Dict):
    """A `Dict` with `Locks` and `Queue` as its parts.

    Call it with the methods of those three classes.
    """

    locks: Locks
    queue: Queue
