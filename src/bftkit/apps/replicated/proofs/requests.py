"""The request for a proof, and the mixin that lets nodes, clusters and clients make it from typed arguments."""

import secrets
import time
from abc import abstractmethod
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from bftkit.apps.replicated.execution.context import Caller
from bftkit.apps.replicated.execution.lanes import Call
from bftkit.apps.replicated.model.calls import TypedCalls
from bftkit.apps.replicated.model.table import Table
from bftkit.apps.replicated.proofs.proof import Proof, field_of
from bftkit.apps.replicated.state.nodes import MAX_KEY_BYTES
from bftkit.apps.replicated.state.proof import is_absence
from bftkit.core.bounds import Name, Number
from bftkit.errors import BftkitError, CommandFailed, OutcomeUnknown, Rejected

EXPIRY_MS = 60_000
"""The time for which the call of `submit_with_proof` may run, in milliseconds."""


class ProofRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, kw_only=True):
    """What a node is to prove: either a row of the application, or the last call in a lane.

    Attributes:
        row: The encoded key of a table's row or of a plain field.
        lane: The lane of a call.
        caller: The account and the name to which the lane belongs, or None for those of the requester.
        since: The height of the verifier's trusted header. The proof has the changes of the validators after it.
        stale: Whether the node may prove its own state at once, without the barrier.

    Raises:
        ValueError: The request has both a row and a lane, or neither.
    """

    row: Annotated[bytes, Meta(max_length=MAX_KEY_BYTES)] = b""
    lane: Name = ""
    caller: tuple[Name, Name] | None = None
    since: Number = 0
    stale: bool = False

    def __post_init__(self) -> None:
        if bool(self.row) == bool(self.lane):
            raise ValueError("a request for a proof needs either a row or a lane")


class TypedProofs(TypedCalls):
    """Mixin that adds typed requests for proofs to `TypedCalls`. Its methods verify nothing: `Proof.verify` does."""

    @abstractmethod
    async def prove(self, request: ProofRequest, *, timeout: float = 5.0) -> Proof:
        """Get a proof from a node.

        Args:
            request: What to prove.
            timeout: Maximum time to wait, in seconds.

        Returns:
            The unverified proof.
        """

    def now_ms(self) -> int:
        """Read the clock by which calls expire.

        Returns:
            The Unix time in milliseconds.
        """
        return time.time_ns() // 1_000_000

    async def prove_row[K](
        self, table: Table[K, Any], key: K, *, since: int = 0, stale: bool = False, timeout: float = 5.0
    ) -> Proof:
        """Get the proof of a row, or of its absence, for `VerifiedProof.row`.

        Args:
            table: The table, such as `Bank.accounts`.
            key: The row's key.
            since: The height of the verifier's trusted header, or 0 if the verifier has the genesis.
            stale: Whether to skip the barrier. By default, the state has every call that has returned at any node.
            timeout: Maximum time to wait, in seconds.

        Returns:
            The unverified proof.

        Raises:
            TypeError: `table` is not a table of a class, or the key has the wrong type.
            NotReady: The timeout has expired, or the node is not running.
        """
        row = field_of(table, is_table=True).row_of(key)
        return await self.prove(ProofRequest(row=row, since=since, stale=stale), timeout=timeout)

    async def prove_field(self, field: object, *, since: int = 0, stale: bool = False, timeout: float = 5.0) -> Proof:
        """Get the proof of a plain field, for `VerifiedProof.field`.

        Args:
            field: The field, such as `Bank.deposits`.
            since: As for `prove_row`.
            stale: As for `prove_row`.
            timeout: Maximum time to wait, in seconds.

        Returns:
            The unverified proof.

        Raises:
            TypeError: `field` is not a plain field of a class.
            NotReady: The timeout has expired, or the node is not running.
        """
        row = field_of(field, is_table=False).row
        return await self.prove(ProofRequest(row=row, since=since, stale=stale), timeout=timeout)

    async def prove_result(
        self, call: Call, caller: Caller | None = None, *, since: int = 0, timeout: float = 5.0
    ) -> Proof:
        """Get the proof of a call's result, for `VerifiedProof.result`.

        The state has the result for at least an hour, unless a later call uses the same lane.

        Args:
            call: The call.
            caller: Its caller, if that is not the requester.
            since: As for `prove_row`.
            timeout: Maximum time to wait, in seconds.

        Returns:
            The unverified proof.

        Raises:
            NotReady: The timeout has expired, or the node is not running.
        """
        return await self.prove(ProofRequest(lane=call.lane, caller=caller, since=since), timeout=timeout)

    async def submit_with_proof(self, command: bytes, *, since: int = 0, timeout: float = 10.0) -> tuple[Call, Proof]:
        """Run a command in a lane that no other call uses, and get the proof of its result, also of a failure.

        Args:
            command: The result of `encode_call`. The call expires after a minute.
            since: As for `prove_row`.
            timeout: Maximum time to wait for the result, and again for the proof, in seconds.

        Returns:
            The call and the unverified proof, for `VerifiedProof.result`.

        Raises:
            OutcomeUnknown: The result or its proof has not arrived. Pass its `call` to `submit_call`, and then to
                `prove_result`.
            Rejected: The call was refused before it could run, for example because it is too long.
            NotReady, TransactionRejected: As for `submit_call`.
        """
        call, failure = Call("", secrets.token_hex(16), 1, self.now_ms() + EXPIRY_MS, command), None
        try:
            await self.submit_call(call, timeout=timeout)
        except (Rejected, CommandFailed) as error:
            failure = error
        try:
            proof = await self.prove_result(call, since=since, timeout=timeout)
        except BftkitError as error:
            raise OutcomeUnknown(f"the call has a result, but its proof has not arrived: {error}", call) from error
        if failure is not None and is_absence(proof.path):
            raise failure
        return call, proof
