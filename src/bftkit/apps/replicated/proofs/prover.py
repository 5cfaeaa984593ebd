"""Build a proof: the Merkle paths from one committed state, and the headers from the validator."""

from collections.abc import Awaitable, Callable
from contextlib import aclosing
from typing import NamedTuple

import anyio

from bftkit.apps.replicated.execution.context import Caller
from bftkit.apps.replicated.execution.lanes import PERIOD_MS, lane_id, row_key
from bftkit.apps.replicated.model.schema import schema_row_of
from bftkit.apps.replicated.proofs.proof import MAX_CHANGES, Proof
from bftkit.apps.replicated.proofs.requests import ProofRequest
from bftkit.apps.replicated.state.nodes import NodeStore
from bftkit.apps.replicated.state.proof import Steps, is_absence, prove_value
from bftkit.apps.replicated.state.stream import Trees
from bftkit.chain import Certificate, Header, Validator
from bftkit.errors import BlockPruned


class Paths(NamedTuple):
    """The part of a proof that comes from the state after the block at `height`."""

    height: int
    trees: Trees
    path: Steps
    schema_path: Steps = ()
    period: int = 0


def read_paths(nodes: NodeStore, trees: Trees, height: int, time_ms: int, request: ProofRequest, own: Caller) -> Paths:
    """Read the paths in the state after the block at `height`, whose lanes have `time_ms`. The requester is `own`.

    Raises:
        StateDamaged: A tree node is corrupt.
    """
    if request.row:
        schema_path = prove_value(nodes, trees.application, schema_row_of(request.row))
        return Paths(height, trees, prove_value(nodes, trees.application, request.row), schema_path)
    lane, period = lane_id(Caller(*request.caller or own), request.lane), time_ms // PERIOD_MS
    if is_absence(path := prove_value(nodes, trees.library, row_key(period, lane))) and period:
        period -= 1
        path = prove_value(nodes, trees.library, row_key(period, lane))
    return Paths(height, trees, path, (), period)


class Prover:
    """Adds to the paths the headers that certify them."""

    def __init__(self, validator: Validator) -> None:
        self._validator = validator
        self._turn = anyio.Lock()
        """One request at a time reads the block store, so that proofs cannot occupy the validator's threads."""
        self._last: tuple[Header, Certificate] | None = None
        """The last header that was read, because reading it loads the whole block."""

    async def prove(self, read: Callable[[], Awaitable[Paths]], since: int) -> Proof:
        """Read the paths, and return their proof for a verifier that trusts the height `since`.

        Raises:
            NotReady: The validator is not running.
            StorageError: A block or the state is damaged.
        """
        while True:
            paths = await read()
            try:
                return await self._certified(paths, since)
            except BlockPruned:
                # A node has no block for its first state or for a restored snapshot, and may have pruned this one since
                # the read. The next one exists or is due: peers offer a snapshot only with the block after it.
                await self._validator.wait_for_height(paths.height + 1)

    async def _certified(self, paths: Paths, since: int) -> Proof:
        changes: list[tuple[Header, Certificate]] = []
        async with self._turn:
            if self._last is None or self._last[0].height != paths.height:
                block, certificate = await self._validator.block(paths.height)
                self._last = block.header, certificate
            async with aclosing(self._validator.validator_changes(since + 1)) as stored:
                async for change in stored:
                    if change[0].height >= paths.height or len(changes) == MAX_CHANGES:
                        break
                    changes.append(change)
            roots = paths.trees.library[:2], paths.trees.application[:2]
            return Proof(tuple(changes), *self._last, roots, paths.path, paths.schema_path, paths.period)
