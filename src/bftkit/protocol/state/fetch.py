"""Find the nodes of a certified state that a database lacks, and graft that state onto the database (decision 0112).

::

    fetch = StateFetch(trees, position, staged)
    while not fetch.is_complete:
        missing = fetch.search(versions, limit)
        fetch.add(...)  # the nodes of `missing`, verified by `open_chunk`
    fetch.graft(versions, height)
    versions = StateVersions.open(rows, database, checkpoint)

A subtree that the head version contains is shared without being read. Older versions share nothing, because dead lists
require that a node belongs to consecutive versions. Every other node is read and verified, whether it comes from a
peer, from an earlier attempt or from a damaged database.
"""

from collections.abc import Iterator, Sequence
from heapq import heappop, heappush

from bftkit.errors import StorageError
from bftkit.protocol.state.database import Database
from bftkit.protocol.state.nodes import LEAF_BYTES, Node, NodeStore, Ref
from bftkit.protocol.state.staging import StagedNodes
from bftkit.protocol.state.stream import LOADED_BYTES, TOP_BYTES, Trees
from bftkit.protocol.state.subtrees import Subtree, SubtreeFinder, roots_of
from bftkit.protocol.state.versions import StateVersions, stored_versions

SEARCH_BYTES = 8 << 20
"""Approximate size of the nodes that one call to `StateFetch.search` examines."""

MAX_FILL = 3
"""The value of `StagedNodes.fill` above which pruning no longer waits for the inner nodes of the snapshot."""


class NodeMissing(Exception):
    """A node that the search had found is gone, so the search must be repeated."""


class Salvage:
    """Reads the intact nodes of a damaged database."""

    def __init__(self, database: Database) -> None:
        """Search the retained versions, newest first.

        Raises:
            StorageError: The version catalogue is unreadable.
        """
        self._nodes = NodeStore(database)
        self._finders = [
            SubtreeFinder(version.trees, lambda subtree: self._read(subtree.ref))
            for version in reversed(stored_versions(database))
        ]

    def _read(self, ref: Ref) -> Node | None:
        try:
            return self._nodes.read(ref)
        except StorageError:
            return None

    def read(self, subtree: Subtree) -> Node | None:
        """Return the verified top node of a subtree, or None if no intact copy is reachable."""
        copies = filter(None, (finder.find(subtree) for finder in self._finders))
        return next(filter(None, map(self._read, copies)), None)


class StateFetch:
    """One attempt to assemble a state whose roots have been verified.

    The search always continues at the lowest level, so its memory depends only on the depth of the trees and on the
    number of nodes that the caller has in flight.

    If earlier attempts have staged more than a whole state, a first pass fetches only the inner nodes. They show which
    staged nodes are obsolete, and those are deleted before any further leaf is fetched.
    """

    def __init__(self, trees: Trees, position: int, staged: StagedNodes, salvage: Salvage | None = None) -> None:
        self.trees: Trees = trees
        self._position = position
        self._staged = staged
        self._salvage = salvage
        staged.aim_at(position, trees.size)
        self._parts_to_prune = staged.journal_parts if staged.fill > 1 else 0
        self._awaited = 0
        self._begin_pass()
        if staged.fill > MAX_FILL:  # sources keep withdrawing their snapshots during the first pass
            self._frontier.clear()

    def _begin_pass(self) -> None:
        self._frontier = [root for root in roots_of(self.trees) if root.ref.size]
        self.present_bytes: int = TOP_BYTES
        """Size of the nodes that this pass has found or received."""

    @property
    def has_more(self) -> bool:
        """Return whether `search` can continue before further nodes arrive."""
        return bool(self._frontier or (self._parts_to_prune and not self._awaited))

    @property
    def is_complete(self) -> bool:
        """Return whether every node has been found or received."""
        return not (self.has_more or self._awaited)

    def _read(self, subtree: Subtree) -> Node | None:
        return self._staged.read(subtree) or (self._salvage.read(subtree) if self._salvage else None)

    def add(self, nodes: Sequence[tuple[Subtree, bytes]]) -> None:
        """Stage the verified top nodes of subtrees that `search` has returned."""
        self._staged.add(nodes)
        self._awaited -= len(nodes)
        for subtree, data in nodes:
            if subtree.level:
                heappush(self._frontier, subtree)
            else:
                self.present_bytes += len(data)

    def search(self, versions: StateVersions | None, limit: int) -> list[Subtree]:
        """Do a bounded amount of work, and return up to `limit` further subtrees whose top nodes are missing.

        `versions` is None if the local state is lost or damaged.
        """
        if self.has_more and not self._frontier:
            self._prune()
        own = None if versions is None else SubtreeFinder.stored(versions.spare_store(), versions.head.trees)
        missing, budget = list[Subtree](), SEARCH_BYTES
        while self._frontier and len(missing) < limit and budget > 0:
            subtree = heappop(self._frontier)
            budget -= max(LEAF_BYTES, subtree.likely_node_bytes)
            if own is not None and own.find(subtree) is not None:
                self.present_bytes += subtree.ref.size
            elif (node := self._read(subtree)) is None:
                missing.append(subtree)
            else:
                self.present_bytes += subtree.ref.size
                for child in subtree.children(node):
                    self.present_bytes -= child.ref.size
                    if child.level or not self._parts_to_prune:
                        heappush(self._frontier, child)
        self._awaited += len(missing)
        return missing

    def _prune(self) -> None:
        wanted = SubtreeFinder(self.trees, self._read)
        self._staged.prune(lambda subtree: wanted.find(subtree) is not None)
        self._parts_to_prune -= 1
        if not self._parts_to_prune:
            self._begin_pass()

    def graft(self, versions: StateVersions, height: int) -> None:
        """Write the state next to the head version; see `StateVersions.prepare`.

        There must be no uncommitted changes. The existing versions stay intact if this method fails.

        Raises:
            NodeMissing: A node was damaged after the search, or has left the head version.
        """
        versions.discard_spare()
        nodes, old, unwritten = versions.spare_store(), versions.head.trees, 0
        own = SubtreeFinder.stored(nodes, old)

        def build(subtree: Subtree) -> Ref:
            nonlocal unwritten
            if (shared := own.find(subtree) if subtree.ref.size else subtree.ref) is not None:
                return shared
            if (node := self._read(subtree)) is None:
                raise NodeMissing(f"the fetched state lacks the node at offset {subtree.offset}")
            if node.level:
                node.values = [build(child).number for child in subtree.children(node)]
            if unwritten >= LOADED_BYTES:
                versions.add_spare(nodes)
                unwritten = 0
            unwritten += node.memory
            return nodes.add(node, is_cached=False)

        trees = Trees(*map(build, roots_of(self.trees)))
        versions.add_spare(nodes)
        versions.prepare(self._position, height, trees, _unshared(nodes, old, trees))


def _unshared(nodes: NodeStore, old: Trees, new: Trees) -> Iterator[int]:
    """Yield the blob numbers that `old` uses and `new` does not use."""
    finder, waiting = SubtreeFinder.stored(nodes, new), list[Subtree]()
    for root in roots_of(old):
        if root.ref.size:  # a former root may now be an inner node or a leaf
            node = nodes.read(root.ref)
            waiting.append(root._replace(level=node.level, key=node.keys[0]))
    while waiting:
        subtree = waiting.pop()
        if finder.find(subtree) != subtree.ref:
            yield subtree.ref.number
            if subtree.level:
                waiting += subtree.children(nodes.read(subtree.ref))
