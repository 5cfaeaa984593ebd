"""Batch inclusion proofs and row proofs for light clients, which store neither the log nor the state."""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress

import anyio

from bftkit.app.typed.row_proof import RowEvidence
from bftkit.app.typed.schema import schema_row_of
from bftkit.client.admin_messages import (
    ProveRow,
    RowAnswer,
)
from bftkit.core.epoch import Genesis
from bftkit.core.ids import DIGEST_BYTES
from bftkit.core.limits import excess, longest_reply
from bftkit.errors import ClientError, NotReady, Rejected, StorageError
from bftkit.node.apply_loop import ApplyLoop
from bftkit.node.body_cache import BodyCache
from bftkit.node.state.in_database import StateInDatabase
from bftkit.protocol.reconfig.inclusion_proof import InclusionProof
from bftkit.replication.observer.chain import ObservedChain
from bftkit.replication.replica.replica import Replica

CERTIFICATE_BYTES = 64 * 1024
"""Space reserved in a reply for the proof's certificate."""

CHECKPOINT_PAUSE_S = 1.0
"""Minimum delay between checkpoints that are forced in order to serve proofs.

Forcing a checkpoint can consume a whole checkpoint interval of log positions.
"""
BARRIER_S = 5.0
POLL_S = 0.02
"""Polling interval while an in-process proof request is waiting for a stable checkpoint."""


class Prover:
    """Builds proofs from a node's log and state."""

    def __init__(
        self,
        replica: Replica | ObservedChain,
        payloads: BodyCache,
        apply_loop: ApplyLoop,
        barrier: Callable[[float], Awaitable[object]],
        fields: Iterable[str],
    ) -> None:
        """Initialize the prover.

        `fields` lists the application's field names, including those of nested parts. `barrier` takes a timeout in
        seconds and makes the group decide one more position, or raises ClientError.
        """
        names = list(fields)
        self._in_parts = {
            name.split(".", depth)[-1].encode(): name for name in names for depth in range(1, name.count(".") + 1)
        }
        """Maps the unqualified field names of nested parts to their fully qualified names."""
        for name in names:
            self._in_parts.pop(name.encode(), None)
        self._replica = replica
        self._payloads = payloads
        self._apply_loop = apply_loop
        self._barrier = barrier
        self._wanted_height = 0
        self._wanted = anyio.Event()
        """Set when a row proof is waiting for a checkpoint."""

    def prove(self, height: int) -> InclusionProof:
        """Return an inclusion proof for the batch at `height`.

        Use `inclusion_problem` to verify the proof.

        Raises:
            NotReady: No certified checkpoint covers the height yet.
            Rejected: The batch has been trimmed or cannot be read, or the proof is too large to send.
        """
        commits, stable = self._replica.commits, self._replica.checkpoints.stable
        if height < 1:
            raise Rejected(f"height must be at least 1, not {height}")
        if height > stable.checkpoint.height:
            raise NotReady(
                f"no certified checkpoint covers height {height} yet: retry after the next checkpoint "
                f"(checkpoint interval: {commits.interval}, current log position: {commits.position})"
            )
        path = commits.path(height, stable.checkpoint)
        try:
            body = None if path is None else self._payloads.get(path.digest)
        except StorageError as error:
            raise Rejected(f"cannot read the batch at height {height}: {error}") from error
        if path is None or body is None:
            raise Rejected(f"cannot prove the batch: height {height} has been trimmed from the log")
        self._require_room(f"the proof of height {height}", len(body[1]) + len(path.behind) * (DIGEST_BYTES + 2))
        return InclusionProof(path, stable, body[0], bytes(body[1]))

    async def prove_row(self, request: ProveRow) -> RowAnswer:
        """Return a proof for a row at the stable checkpoint.

        Raises:
            NotReady: The stable checkpoint is older than the requested height, or its state is unavailable.
            Rejected: The application is not typed, the table name is not fully qualified, or the proof is too large.
        """
        state, stable, height = self._apply_loop.state, self._replica.checkpoints.stable, request.height
        if not isinstance(state, StateInDatabase):
            raise Rejected("cannot prove a row: the application is not a typed class, so it has no rows")
        # With an unqualified table name, every key would get a valid but misleading proof of absence.
        if name := self._in_parts.get(request.row.partition(b"\x00")[0]):
            raise Rejected(f"unqualified table name: a table in a nested part requires its full name, `App.{name}`")
        if stable.checkpoint.height < height or not stable.position:
            if height <= self._replica.commits.height:
                self._wanted_height = max(self._wanted_height, height)
                self._wanted.set()
            raise NotReady(f"no certified checkpoint covers height {height} yet")
        try:
            steps = await self._apply_loop.call(state.prove, stable.checkpoint, request.row)
            schema = await self._apply_loop.call(state.prove, stable.checkpoint, schema_row_of(request.row))
        except StorageError as error:
            raise NotReady(f"cannot read the node's state: {error}") from error
        if steps is None or schema is None:
            raise NotReady(f"state unavailable at height {stable.checkpoint.height}: try another member")
        self._require_room("the proof of this row", sum(map(len, steps + schema)))
        return RowAnswer(stable, tuple(steps), tuple(schema))

    def _require_room(self, what: str, size: int) -> None:
        """Raise Rejected if a proof exceeds the reply size limit.

        Sending an oversized proof would make the client disconnect.
        """
        limits = self._replica.settings.limits
        if size + CERTIFICATE_BYTES > longest_reply(limits):
            raise Rejected(excess(what, size, limits, "max_answer_bytes"))

    async def own_proof(self, first: Genesis, row: bytes, height: int, deadline: float) -> RowEvidence:
        """Prove a row at `height` or later for the embedding program.

        The possible errors are the same as for `Node.prove`.
        """
        request = ProveRow(row, height)
        while True:
            try:
                answer = await self.prove_row(request)
                return RowEvidence(
                    row, first, self._replica.transitions, answer.checkpoint, answer.steps, answer.schema_steps
                )
            except NotReady:
                if anyio.current_time() >= deadline:
                    raise
            await anyio.sleep(POLL_S)

    async def run(self) -> None:
        """Advance the log to the next checkpoint whenever a proof is waiting for a checkpoint.

        This task runs until cancelled.
        """
        while True:
            await self._wanted.wait()
            commits = self._replica.commits
            last = commits.position - commits.position % commits.interval
            height, *_ = commits.roots_at(last) or (0,)
            if not last or max(height, self._replica.checkpoints.stable.checkpoint.height) < self._wanted_height:
                with suppress(ClientError):  # the requesting client retries and receives the reason
                    while self._replica.commits.position < last + commits.interval:
                        await self._barrier(BARRIER_S)
                await anyio.sleep(CHECKPOINT_PAUSE_S)
            self._wanted = anyio.Event()
