"""Check a signed transaction with a query, and submit it only if it passes (decision 0137).

Keys are free, so a stranger's transactions must not cost a decision. The check precedes the session: a refused
transaction gets no sequence number, and an accepted transaction is an ordinary command. The check is only a filter,
because every replica repeats it at execution.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Protocol

import anyio

from bftkit.app.typed.replay import ClaimOutcome, ClaimState, decode_outcome
from bftkit.errors import CommandFailed, Rejected
from bftkit.protocol.wire.signed_transaction import SignedTransaction

MAX_DEPENDENT = 64
"""Number of refused transactions that are submitted anyway after a valid transaction of the same signer."""


class HasResult(Protocol):
    """The receipt interface that typed calls depend on."""

    @property
    def height(self) -> int:
        """The height of the block that executed the command."""
        ...

    @property
    def result(self) -> bytes:
        """The bytes returned by the state machine."""
        ...


class Query(Protocol):
    """The `query` method of a node or client."""

    def __call__(self, request: bytes, *, timeout: float, stale_ok: bool) -> Awaitable[bytes]:
        """Run a query and return its answer."""
        ...


class _Signer:
    """The concurrent transactions of one signer."""

    def __init__(self) -> None:
        self.count = 0
        self.undecided: deque[anyio.Event] = deque()
        """An event for each transaction that is neither submitted nor refused yet. Only the oldest event is set."""
        self.dependent_left = 0
        """Number of transactions that may still be submitted although the check refuses them."""

    def enter(self) -> anyio.Event:
        """Queue a transaction, and return an event that is set when all earlier transactions have left the queue."""
        self.undecided.append(turn := anyio.Event())
        self.undecided[0].set()
        return turn

    def leave(self, turn: anyio.Event) -> None:
        """Remove a transaction from the queue."""
        self.undecided.remove(turn)
        if self.undecided:
            self.undecided[0].set()


@contextmanager
def may_execute_later() -> Iterator[None]:
    """Mark a transaction's rejection as not final, because only a replay record proves that the nonce is used."""
    try:
        yield
    except Rejected as error:
        error.is_final = False
        raise


class Relay:
    """Checks transactions concurrently, and submits those of each signer in the order of their arrival.

    A check cannot see the transactions in flight. A transaction that it refuses is therefore submitted anyway if it
    follows a valid transaction of the same signer, on which it may depend.
    """

    def __init__(self, query: Query) -> None:
        self._query = query
        self._signers: dict[bytes, _Signer] = {}
        """The signers that have transactions in `send`."""

    async def send(
        self,
        transaction: SignedTransaction,
        submit: Callable[[float], Awaitable[HasResult]],
        timeout: float,
        query: Query | None = None,
    ) -> ClaimOutcome:
        """Check a transaction, and call `submit` with the remaining seconds if it should be ordered.

        The caller must have verified the signature. A gateway passes its own `query`, which applies the limits of the
        transaction's sender. See `TypedCalls.relay` for the errors.
        """
        key, deadline = transaction.cluster_id + transaction.signer, anyio.current_time() + timeout
        signer = self._signers.setdefault(key, _Signer())
        turn, is_queued = signer.enter(), True
        signer.count += 1
        try:
            with may_execute_later():
                verdict = await self._check(query or self._query, transaction.encode(), deadline)
                if not turn.is_set():
                    with anyio.CancelScope(deadline=deadline):
                        await turn.wait()
                if isinstance(verdict, ClaimOutcome):
                    return verdict
                if verdict is not None and not signer.dependent_left:
                    raise verdict
                signer.dependent_left = MAX_DEPENDENT if verdict is None else signer.dependent_left - 1
                signer.leave(turn)
                is_queued = False
                receipt = await submit(deadline - anyio.current_time())
            outcome = decode_outcome(receipt.result, receipt.height)
            if outcome.state is ClaimState.EXECUTED:  # a wallet that never pauses is always ahead of the checks
                signer.dependent_left = MAX_DEPENDENT
            return outcome
        finally:
            if is_queued:
                signer.leave(turn)
            signer.count -= 1
            if not signer.count:
                del self._signers[key]

    async def _check(
        self, query: Query, data: bytes, deadline: float
    ) -> ClaimOutcome | Rejected | CommandFailed | None:
        """Return None if a transaction passes, and otherwise its outcome or the error of its check."""
        verdict: ClaimOutcome | Rejected | CommandFailed | None = None
        # Any state may let a transaction pass, but only a state with all acknowledged commands may stop it.
        for stale_ok in (True, False):
            try:
                answer = await query(data, timeout=deadline - anyio.current_time(), stale_ok=stale_ok)
            except (Rejected, CommandFailed) as error:
                verdict = error
            else:
                if not answer:
                    return None
                verdict = decode_outcome(answer)
        return verdict
