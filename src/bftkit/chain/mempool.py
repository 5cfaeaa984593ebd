"""The optional mempool, as its user sees it.

Its rules are in `protocol/mempool`, and `runtime/admitter.py` calls the user's `admit`.
"""

import inspect
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from hashlib import sha256
from typing import Any

from anyio.lowlevel import checkpoint

from bftkit.chain.event_loop import Signal, callback_context, thread_safe_caller
from bftkit.chain.formats.genesis import check_ranges
from bftkit.chain.protocol.events import Outcome, Removed, Submitted
from bftkit.chain.protocol.ingress import JOB_ITEMS
from bftkit.chain.protocol.mempool.check import Verdict, run_check
from bftkit.chain.protocol.mempool.entry import ENTRY_BYTES
from bftkit.chain.protocol.mempool.intake import Intake
from bftkit.chain.protocol.mempool.pool import TEMPORARY, Admission
from bftkit.chain.protocol.settings import MempoolRules
from bftkit.chain.runtime.admitter import Admitter
from bftkit.chain.runtime.workers import Workers
from bftkit.errors import ConfigurationError, NotReady, Overloaded, TransactionRejected

MAX_SUBMITTED_BYTES = 4 << 20
"""Size of the submitted transactions, with 1 KiB added for each, that may wait for their checks."""

_RANGES = {
    "max_bytes": (1 << 16, 1 << 40),
    "max_per_sender": (1, 1 << 20),
    "lifetime_s": (1, 10**9),
    "rechecks": (1, 1 << 30),
}


class Receipt:
    """What has become of a submitted transaction on this node. `Mempool.submit` makes receipts.

    Args:
        digest: The transaction's hash.
        size: What it counts towards the queue for the checks.

    Attributes:
        hash: The SHA-256 digest of the transaction.
    """

    __slots__ = ("_changed", "_error", "_height", "_unchecked_bytes", "hash")

    def __init__(self, digest: bytes, size: int) -> None:
        self.hash: bytes = digest
        self._unchecked_bytes = size
        self._height = 0
        self._error: TransactionRejected | NotReady | None = None
        self._changed: Signal | None = None

    async def _wait(self) -> None:
        self._changed = self._changed or Signal()  # most receipts are never awaited
        await self._changed.wait()

    async def admitted(self) -> None:
        """Wait until the transaction has passed both checks and is in the pool, or is final.

        Raises:
            Overloaded: There is no room for it now. Try later.
            TransactionRejected: It was refused or dropped. The message says why.
            NotReady: The validator has stopped.
        """
        while self._unchecked_bytes:
            await self._wait()
        if self._error is not None:
            raise self._error

    async def finalized(self) -> int:
        """Wait until the application has committed a block with the transaction.

        Returns:
            The block's height.

        Raises:
            Overloaded: There was no room to admit it. Try later.
            TransactionRejected: This node has refused or dropped it. If it was admitted, another node may still have
                it.
            NotReady: The validator has stopped.
        """
        while not self._height:
            if self._error is not None:
                raise self._error
            await self._wait()
        return self._height


class Mempool[T]:
    """Admits, gossips and orders transactions for one `Validator`, which gets it as its argument `mempool`.

    `propose` finds the best transactions in `ProposalContext.transactions`. The pool is in memory. Call its methods in
    the validator's event loop, except for `remove`.

    Args:
        check: The stateless check, such as decoding and verifying a signature. It takes a transaction's bytes, and
            returns any value for `admit`. False or any exception refuses the transaction; raise `TransactionRejected`
            to give a reason. It runs in the workers if it can be pickled and imported there, and must return the same
            everywhere.
        admit: The stateful check, which is called like a method of the application, and again before a transaction is
            selected after a block. It takes the result of `check`, and returns an `Admission` or None, or raises
            `TransactionRejected`. Any other exception is logged, and refuses the transaction too. By default, all
            transactions are admitted in the order of their arrival.
        split: Returns the transactions in a payload that is not empty, exactly as they were submitted. If a
            separator joins them, `check` must refuse a transaction that contains it. The pool selects none that a
            pending block has, and removes those of an executed block. It runs in the event loop, for this node's own
            payloads and for blocks that `validate` has accepted here or elsewhere. An exception is logged.
        admit_many: In place of `admit`, a coroutine function for a list of those results, if a round trip for each is
            too slow. It returns an `Admission`, None or a `TransactionRejected` for each, in order. After an
            exception it is called again for each half of the list.
        max_bytes: The size of the pool, in which a transaction counts twice its length plus 1 KiB. One peer's
            transactions may take a quarter.
        max_per_sender: The number of transactions of one sender.
        lifetime_s: How long a transaction may stay in the pool, in seconds. Keep it far above the block interval.
        rechecks: The number of transactions that `admit` gets again after each block, besides those of the next
            selection. If a verdict depends on the earlier ones since the last block, as in ABCI, make it more than the
            pool holds. All are then checked in the order of their arrival, before any new one.
        evicts: Whether a full pool drops its worst transaction. Otherwise it refuses new ones before `admit` sees them.
        searches: Whether to call `propose` again, with other transactions, if its payload has none of those that it
            got. If False, that payload is the block, and the other transactions get their chance in the next one.
            A leader must also return a payload while `pending` lists a transaction, even if it gets none. Only a
            leader learns that `validate` refuses one, so the other validators would otherwise replace it.

    Raises:
        ConfigurationError: An argument is invalid.
    """

    def __init__(  # noqa: PLR0913 - the limits are keywords with defaults
        self,
        check: Callable[[bytes], T],
        admit: Callable[[T], Admission | None] | Callable[[T], Coroutine[Any, Any, Admission | None]] | None = None,
        *,
        split: Callable[[bytes], Iterable[bytes]],
        admit_many: Callable[[list[T]], Awaitable[Sequence[Admission | TransactionRejected | None]]] | None = None,
        max_bytes: int = 16 << 20,
        max_per_sender: int = 4_096,
        lifetime_s: int = MempoolRules.lifetime_s,
        rechecks: int = MempoolRules.rechecks,
        evicts: bool = True,
        searches: bool = True,
    ) -> None:
        functions: tuple[object, ...] = check, split  # a caller without a type checker may pass anything
        are_plain = all(callable(each) and not inspect.iscoroutinefunction(each) for each in functions)
        if not are_plain or not callable(admit or check):
            raise ConfigurationError("check and split must be plain functions, and admit a function or None")
        if admit_many is not None and (admit is not None or not callable(admit_many)):
            raise ConfigurationError("admit_many must be a coroutine function, and excludes admit")
        self._rules = MempoolRules(check, split, max_bytes, max_per_sender, lifetime_s, rechecks, evicts, searches)
        check_ranges(self._rules, _RANGES)
        self._admit = admit
        self._admit_many = admit_many
        self._link: MempoolLink | None = None

    def _running(self) -> MempoolLink:
        if self._link is None:
            raise NotReady("no running Validator has this mempool as its argument `mempool`")
        return self._link

    async def submit(self, transaction: bytes) -> Receipt:
        """Queue a transaction for its checks. The call waits only while that queue is full.

        Args:
            transaction: From 1 byte to 1 MiB. It may take half a payload, and must fit a peer's share of the pool.

        Returns:
            A receipt, with which to wait for the transaction's admission or for its block. A transaction that is
            pending or has recently become final is not checked again.

        Raises:
            TypeError: The transaction is not bytes.
            NotReady: The validator is not running.
        """
        if type(transaction) is not bytes:
            raise TypeError(f"a transaction must be bytes, not {type(transaction).__name__}")
        link = self._running()
        while link.unchecked_bytes >= MAX_SUBMITTED_BYTES:
            await link.has_room.wait()
            link = self._running()
        return link.submit(transaction)

    def remove(self, transactions: Iterable[bytes], reason: str = "the application has removed it") -> None:
        """Remove transactions from this node's pool, and refuse the peers' copies for `lifetime_s`.

        Any thread may call this. If a method of the application does, no later call of `propose` gets the transactions.

        Args:
            transactions: The transactions, which need not be in the pool. `submit` can add them again.
            reason: The message of the `TransactionRejected` that their receipts raise.

        Raises:
            TypeError: `transactions` is not an iterable of bytes objects, or the reason is not a string with some text.
            NotReady: The validator is not running.
        """
        if isinstance(transactions, bytes | bytearray | memoryview | str):
            raise TypeError(f"remove takes a list of transactions, not one {type(transactions).__name__} object")
        if type(reason) is not str or not reason:
            raise TypeError(f"the reason must be a string with some text, not {reason!r:.200}")
        self._running().remove(Removed([sha256(each).digest() for each in transactions], reason))

    def forget(self, transactions: Iterable[bytes]) -> None:
        """Let transactions of a block be submitted again, as after a failure. Call this from `commit` or `finalize`.

        Args:
            transactions: The transactions. Their receipts still end with that block.

        Raises:
            NotReady: The validator is not running.
        """
        if hashes := [sha256(each).digest() for each in transactions]:
            self._running().remove(Removed(hashes, ""))

    def pending(self) -> list[bytes]:
        """List the transactions in the pool.

        Returns:
            The transactions, in the order of their admission.

        Raises:
            NotReady: The validator is not running.
        """
        return [entry.data for entry in self._running().intake.pool.entries.values()]

    async def check(self, transactions: Iterable[bytes]) -> list[T]:
        """Run the stateless check on the transactions of a block, in the workers, except where the result is known.

        Args:
            transactions: The transactions.

        Returns:
            The result for each, in order. The pool shares these objects, so do not change them.

        Raises:
            TransactionRejected: A transaction is invalid.
            NotReady: The validator is not running.
        """
        link = self._running()
        function = partial(run_check, self._rules.check)
        values = list[T]()
        remaining = list(transactions)
        # Small steps let the gossip go on, and keep it from checking a transaction at the same time.
        step = max(1, 16 * link.workers.count) * JOB_ITEMS
        for start in range(0, len(remaining), step):
            part = remaining[start : start + step]
            hashes = [sha256(data).digest() for data in part]
            verdicts = {digest: verdict for digest in hashes if (verdict := link.intake.verdict_of(digest))}
            if unknown := {digest: data for digest, data in zip(hashes, part, strict=True) if digest not in verdicts}:
                for digest, verdict in zip(unknown, await link.workers.map(function, [*unknown.values()]), strict=True):
                    verdicts[digest] = verdict
                    link.intake.remember(digest, len(unknown[digest]), verdict)
                await link.pause_after(len(unknown))
            for data, digest in zip(part, hashes, strict=True):
                verdict = verdicts[digest]
                if verdict.problem and (verdict := _check_again(function, data)).problem:
                    raise TransactionRejected(f"transaction {len(values)} is invalid: {verdict.problem}")
                values.append(verdict.value)
        return values


class MempoolLink:
    """Connects a mempool to its validator for one run."""

    def __init__(
        self, mempool: Mempool[Any], intake: Intake, workers: Workers, submit: Callable[[Submitted | Removed], None]
    ) -> None:
        if mempool._link is not None:
            raise ConfigurationError("each running validator needs a Mempool of its own")
        self._mempool = mempool
        self._submit = submit
        mempool._link = self
        self.intake: Intake = intake
        self.workers: Workers = workers
        self._receipts: dict[bytes, Receipt] = {}
        self.costs: deque[tuple[bytes, float]] = deque()
        """The peers that the validator must charge for `admit`, with the seconds. Any thread may append."""
        self.unchecked_bytes: int = 0
        self.has_room: Signal = Signal()
        self._checks_in_a_row = 0
        self._thread = threading.get_ident()
        self._call_soon = partial(thread_safe_caller(), callback_context().run)

    @staticmethod
    def rules_of(mempool: Mempool[Any]) -> MempoolRules:
        """Return the settings for the state machine."""
        return mempool._rules

    def admitter(self) -> Callable[[list[Any]], Any]:
        """Return a function for the call `Admit`, which is a coroutine function unless the user's is a plain one."""
        return Admitter(self._mempool._admit, self._mempool._admit_many, self.intake.payers, self.costs).function()

    def submit(self, transaction: bytes) -> Receipt:
        """Queue a transaction, unless it already has a receipt."""
        digest = sha256(transaction).digest()
        size = len(transaction) + ENTRY_BYTES
        if digest not in self._receipts:
            self._receipts[digest] = Receipt(digest, size)
            self.unchecked_bytes += size
            self._submit(Submitted(transaction))
        return self._receipts[digest]

    async def pause_after(self, checks: int) -> None:
        """Count some stateless checks of a block, and let the event loop go on once they are as many as a job."""
        self._checks_in_a_row += checks
        if self._checks_in_a_row >= JOB_ITEMS:
            self._checks_in_a_row = 0
            await checkpoint()

    def remove(self, event: Removed) -> None:
        """Queue a removal from any thread, ahead of the answer of the application's running call."""
        if threading.get_ident() == self._thread:
            self._submit(event)
        else:
            self._call_soon(self._submit, event)

    def on_outcome(self, outcome: Outcome) -> None:
        """Update a receipt."""
        receipt = self._receipts[outcome.hash]
        if outcome.height or outcome.reason:  # the transaction is final or refused, so no outcome follows
            del self._receipts[outcome.hash]
        error = None
        if outcome.reason:
            was_never_admitted = receipt._unchecked_bytes > 0  # or a peer may have it
            kind = Overloaded if was_never_admitted and outcome.reason in TEMPORARY else TransactionRejected
            error = kind(outcome.reason)
        self._settle(receipt, outcome.height, error)

    def close(self) -> None:
        """End all waiting."""
        self._mempool._link = None
        for receipt in self._receipts.values():
            self._settle(receipt, 0, NotReady("the validator has stopped, and its mempool is lost"))

    def _settle(self, receipt: Receipt, height: int, error: TransactionRejected | NotReady | None) -> None:
        if receipt._unchecked_bytes:
            self.unchecked_bytes -= receipt._unchecked_bytes
            receipt._unchecked_bytes = 0
            self.has_room.notify()
        receipt._height = height
        receipt._error = error
        if receipt._changed is not None:
            receipt._changed.notify()


def _check_again(function: Callable[[bytes], Verdict], data: bytes) -> Verdict:
    """Repeat a refusal in a new thread, where deeply nested input has the same room on the stack on every node."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(function, data).result()
