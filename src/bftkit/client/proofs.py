"""Fetch command proofs and row proofs.

Any single member can supply a proof, because the client verifies it.
"""

from collections import defaultdict
from collections.abc import Callable
from typing import TypeVar

import anyio

from bftkit.app.execution.command_proof import CommandProof, NotProved, commands_signed_by
from bftkit.app.execution.requests import client_domain
from bftkit.app.typed.row_proof import RowEvidence
from bftkit.client.admin_messages import (
    PROOFS,
    ROW_ANSWERS,
    AdminOperation,
    AdminResponse,
    ProveBatch,
    ProveRow,
)
from bftkit.client.admin_queries import AdminQueries, SendQuery
from bftkit.client.epochs.tracker import EpochTracker
from bftkit.client.receipt import Receipt
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.epoch import Genesis
from bftkit.core.ids import LARGEST_NUMBER
from bftkit.errors import MalformedMessage, NotReady, Rejected
from bftkit.protocol.reconfig.epoch_chain import links_to
from bftkit.protocol.reconfig.inclusion_proof import InclusionProof, genesis_for_checkpoint, inclusion_problem
from bftkit.protocol.reconfig.trust import TrustAnchor
from bftkit.protocol.wire.auth import verify

T = TypeVar("T")

ANSWER_S = 2.0
"""Seconds to wait for a member's proof before asking the next member."""

PAUSE_S = 0.05
"""Seconds to wait after a temporary refusal, and before asking all members again.

A member refuses until a quorum has signed the height. During the pause, the next member learns of that request.
"""


class ClientProofs:
    """Fetches and verifies proofs for one client."""

    def __init__(self, client: bytes, epochs: EpochTracker, queries: AdminQueries, send: SendQuery) -> None:
        """Create a proof fetcher for the client whose public key is `client`."""
        self._client = client
        self._epochs = epochs
        self._queries = queries
        self._send = send
        self._wasted_s = defaultdict[int, float](float)
        """The duration of each member's latest request, unless that request yielded a proof.

        A call first tries the other members for that long, so that a silent member does not delay every proof.
        """

    async def fetch(self, command: Receipt | tuple[int, bytes], timeout: float) -> CommandProof:
        """Fetch the proof of a command signed by this client.

        See `ClientAdmin.prove` for errors.
        """
        height, genesis = command.height if isinstance(command, Receipt) else command[0], self._genesis()
        if not 0 <= height < LARGEST_NUMBER:
            raise Rejected(f"height {height} is out of range: expected 0 to {LARGEST_NUMBER - 1:,}")

        def verified(data: bytes) -> InclusionProof:
            batch = PROOFS.decode(data)
            # `inclusion_problem` checks the proof against the height that the proof itself names.
            if batch.path.height != height:
                raise NotProved(f"proof height mismatch: expected {height}, got {batch.path.height}")
            self._require_newest_epoch(batch.checkpoint)
            epoch_genesis = genesis_for_checkpoint(genesis, self._epochs.links, batch.checkpoint)
            if (problem := inclusion_problem(epoch_genesis, batch, verify)) is not None:
                raise NotProved(problem)
            return batch

        return self._command_proof(genesis, await self._first_valid(ProveBatch(height), verified, timeout), command)

    async def fetch_row(self, row: bytes, height: int, timeout: float) -> RowEvidence:
        """Fetch the evidence for a row at `height` or later.

        See `Client.prove` for errors.
        """
        genesis = self._genesis()

        def verified(data: bytes) -> RowEvidence:
            answer = ROW_ANSWERS.decode(data)
            if answer.checkpoint.checkpoint.height < height:
                raise NotProved(
                    f"stale proof: expected height {height} or later, got {answer.checkpoint.checkpoint.height}"
                )
            self._require_newest_epoch(answer.checkpoint)
            evidence = RowEvidence(
                row, genesis, tuple(self._epochs.links), answer.checkpoint, answer.steps, answer.schema_steps
            )
            evidence.value_since(TrustAnchor.of(genesis, evidence.links))
            evidence.table_schema()
            return evidence

        return await self._first_valid(ProveRow(row, height), verified, timeout)

    def _require_newest_epoch(self, checkpoint: CheckpointCertificate) -> None:
        epoch, newest = len(links_to(self._epochs.links, checkpoint)), len(self._epochs.links)
        if epoch < newest:
            raise NotProved(f"stale proof: signed in epoch {epoch}, but the group has reached epoch {newest}")

    def _genesis(self) -> Genesis:
        if self._epochs.genesis is None:
            raise Rejected("cannot verify proofs: this client was opened without the cluster's genesis")
        return self._epochs.genesis

    async def _first_valid(self, operation: AdminOperation, verified: Callable[[bytes], T], timeout: float) -> T:
        """Ask the members in turn until `verified` accepts an answer."""
        reason, began, longest_s = "no member answers", anyio.current_time(), timeout / 2
        with anyio.move_on_after(timeout):
            while True:
                refusals, has_asked_all, has_answer = 0, True, False
                for replica, name in enumerate(self._queries.names):
                    if anyio.current_time() - began < min(self._wasted_s[replica] - PAUSE_S, longest_s):
                        has_asked_all = False
                        continue
                    answer = await self._query_one(replica, operation)
                    if answer is None:
                        continue
                    has_answer = True
                    try:
                        if answer.refusal is None:
                            proof, self._wasted_s[replica] = verified(answer.body), 0.0
                            return proof
                        reason = f"{name}: {answer.refusal.text}"
                        refusals += answer.is_final
                        if not answer.is_final:
                            await anyio.sleep(PAUSE_S)
                    except (MalformedMessage, NotProved) as error:
                        reason = f"{name}: {error}"
                # One refusal may come from a Byzantine member; `weak` of them include a correct one.
                if has_asked_all and refusals >= self._queries.quorum.weak:
                    raise Rejected(reason)
                if not has_answer:  # after an outage, no member has a better record
                    longest_s = 0
                await anyio.sleep(PAUSE_S)
        raise NotReady(f"timed out waiting for a proof; {reason}")

    async def _query_one(self, replica: int, operation: AdminOperation) -> AdminResponse | None:
        began = anyio.current_time()
        try:
            # For all other members `send` returns False, as for unreachable ones, so `ask_all` does not wait for them.
            answers = await self._queries.ask_all(
                operation, lambda member, request: member == replica and self._send(member, request), ANSWER_S
            )
        finally:
            self._wasted_s[replica] = anyio.current_time() - began
        return answers[replica] if replica < len(answers) else None

    def _command_proof(
        self, genesis: Genesis, batch: InclusionProof, wanted: Receipt | tuple[int, bytes]
    ) -> CommandProof:
        """Build a command's proof from a verified batch.

        Raises:
            Rejected: The batch does not contain the command.
        """
        try:
            signed = commands_signed_by(self._client, batch, client_domain(genesis), verify)
        except NotProved as error:
            raise Rejected(str(error)) from error
        for command in signed:
            command_id = (command.session, command.sequence)
            if command_id == wanted.command_id if isinstance(wanted, Receipt) else command.command == wanted[1]:
                return CommandProof(command, genesis, tuple(self._epochs.links), batch)
        raise Rejected(f"command not found among this client's commands at height {batch.path.height}")
