"""Subscriptions to nodes in the same process.

A response from a single node is sufficient, because a program trusts its own nodes.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import count

from bftkit.client.admin_messages import AdminRequest
from bftkit.client.admin_queries import AdminQueries
from bftkit.client.following.feed import Feed
from bftkit.core.epoch import Genesis
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.node.runtime import NodeTasks

_NUMBERS = count(1)
"""The request ids of all feeds in this process, which share no connection that could tell them apart."""


def own_feed(
    names: Sequence[str], find: Callable[[str], NodeTasks | None], require_open: Callable[[], object], first: Genesis
) -> Feed:
    """Return a feed from the named in-process nodes.

    `find` returns None for a node that is not running.
    """
    queries = AdminQueries(Quorum.of(FaultModel.CRASH, len(names)), names, numbers=_NUMBERS)

    def send(index: int, request: AdminRequest) -> bool:
        runtime = find(names[index])
        return runtime is not None and runtime.ask(request, partial(queries.on_answer, index))

    return Feed(queries, send, require_open, first)
