"""The application of a simulated node."""

from collections.abc import Callable, Mapping, Sequence
from hashlib import sha256
from io import BytesIO
from typing import Any, BinaryIO

from bftkit.chain.application import ProposalContext
from bftkit.chain.formats.block import PIECE_BYTES, Block, BlockParameters, Certificate
from bftkit.chain.formats.executed import Executed
from bftkit.chain.protocol.mempool.pool import Admission
from bftkit.errors import ApplicationError, TransactionRejected
from bftkit.testing.simulator.checks import INVALID

Changes = Callable[[int], tuple[Mapping[bytes, int] | None, tuple[str, Mapping[str, object]] | None]]
"""Returns the validators, and the engine with its options, that every application returns at a height."""


SNAPSHOT_INTERVAL = 4
"""Number of blocks between two snapshots."""

OMITTED = b"omitted"
"""The start of a transaction that `admit` lets pass, but `propose` leaves out."""

REFUSED = b"refused"
"""The start of a transaction that `admit` lets pass, but `propose` refuses by name."""

POISONOUS = b"poisonous"
"""The start of a transaction that `admit` lets pass, but for which `propose` raises an exception."""


def check(transaction: bytes) -> bytes:
    """Refuse an invalid transaction, as the stateless check of a mempool."""
    if transaction.startswith(INVALID):
        raise TransactionRejected("it is invalid")
    return transaction


def split(payload: bytes) -> list[bytes]:
    """List the transactions in a payload."""
    return payload.split(b"\n")


class Ledger:
    """Hashes the non-empty payloads. Each line is a transaction. A payload must not start with `INVALID`.

    `applied_at` receives the first height of each final transaction. The ledgers of a chain share it, so that a
    snapshot can consist of the app hash alone. Each ledger reads only the entries up to its own height.
    """

    def __init__(self, first_height: int, changes: Changes, applied_at: dict[bytes, int]) -> None:
        self._changes, self._applied_at = changes, applied_at
        self.results: list[Executed] = [Executed(first_height - 1, bytes(32))]
        """The committed results, oldest first. A crash may delete the last ones."""
        self.executed: Executed | None = None
        """The result that is not committed yet."""
        self.pool: list[bytes] = []
        """The transactions that no executed block contains."""
        self.is_busy: bool = False
        """Whether there is always something to propose."""
        self.cheats: bool = False
        """Whether this application proposes and accepts invalid payloads, and exports false snapshots."""
        self.censors: bool = False
        """Whether this application always proposes an empty payload."""
        self.pads: bool = False
        """Whether this application always proposes a payload of two pieces, if the limit allows that."""
        self.accepts: Callable[[Block], bool] = lambda block: True
        """The part of `validate` that depends on the clock or on a local view."""
        self.parameters: Callable[[int], BlockParameters | None] = lambda height: None
        """Returns the parameters that every application returns at a height."""
        self.diverges_at: int | None = None
        """A height at which this application computes a wrong hash."""
        self.retained: int | None = None
        """The number of blocks to keep, or None to keep all."""

    @property
    def height(self) -> int:
        """The last committed block."""
        return self.results[-1].height

    def tip(self) -> int:
        """Forget an executed block, and return the last committed height."""
        self.executed = None
        return self.height

    def propose(self, context: ProposalContext) -> bytes | None:
        """Return the mempool's transactions, or else the oldest one in `pool` that is not pending."""
        if self.censors:
            return b""
        if self.pads and context.max_payload_bytes > PIECE_BYTES:
            return (b"long %d" % context.time_ms).ljust(PIECE_BYTES + 1)
        waiting = (each for each in self.pool if all(each != block.payload for block in context.pending))
        payload = next(waiting, b"load %d" % context.time_ms if self.is_busy else None)
        for each in context.transactions:
            if each.startswith(REFUSED):
                context.refuse(each, "no block can take it")
        if any(each.startswith(POISONOUS) for each in context.transactions):
            raise ApplicationError("a transaction is poisonous")
        payload = (
            b"\n".join(each for each in context.transactions if not each.startswith((OMITTED, REFUSED))) or payload
        )
        return INVALID + payload if self.cheats and payload is not None else payload

    def validate(self, block: Block, pending: Sequence[Block]) -> bool:
        """Refuse invalid payloads and what the local view contradicts, unless this application cheats."""
        return self.cheats or (not block.payload.startswith(INVALID) and self.accepts(block))

    def execute(self, block: Block) -> Executed:
        """Apply a block, and return the changes that are planned for its height."""
        self.pool = [payload for payload in self.pool if payload != block.payload]
        app_hash = self.results[-1].app_hash
        if block.payload or block.height == self.diverges_at:
            app_hash = sha256(app_hash + block.payload + bytes(block.height == self.diverges_at)).digest()
        retained = 0 if self.retained is None else max(0, block.height - self.retained)
        self.executed = self._result(block.height, app_hash, retain_height=retained)
        return self.executed

    def commit(self, block: Block, certificate: Certificate) -> None:
        """Keep the executed block."""
        assert self.executed is not None
        for each in split(block.payload):
            self._applied_at.setdefault(each, block.height)
        self.results.append(self.executed)
        self.executed = None

    def _result(self, height: int, app_hash: bytes, **more: Any) -> Executed:
        validators, swap = self._changes(height)
        engine, options = swap or (None, None)
        more["parameters"] = self.parameters(height)
        return Executed(height, app_hash, validators=validators, engine=engine, engine_options=options, **more)

    def admit(self, transactions: list[bytes]) -> list[Admission | str]:
        """Admit each transaction that is not applied. Its first byte is its sender, and its last its priority."""
        height = self.height
        return [
            "it has been applied"
            if self._applied_at.get(each, height + 1) <= height
            else Admission(sender=each[:1], priority=each[-1])
            for each in transactions
        ]

    def export(self, highest: int) -> tuple[int, BinaryIO] | None:
        """Return the newest snapshot, which repeats the app hash."""
        kept = [each for each in self.results[1:] if each.height <= highest and not each.height % SNAPSHOT_INTERVAL]
        if not kept:
            return None
        app_hash = sha256(kept[-1].app_hash).digest() if self.cheats else kept[-1].app_hash
        return kept[-1].height, BytesIO(3 * app_hash + b"end")

    def restore(self, height: int, file: BinaryIO) -> Executed:
        """Replace the state with a snapshot's, whether that is right or not."""
        data = file.read()
        self.results = [self._result(height, data[:32])]
        if data != 3 * data[:32] + b"end":
            raise ApplicationError("the snapshot is malformed")
        return self.results[-1]


class FinalizingLedger:
    """A ledger that applies only final blocks, for `DeferredExecution`."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self.propose: Callable[[ProposalContext], bytes | None] = ledger.propose
        self.validate: Callable[[Block, Sequence[Block]], bool] = ledger.validate
        self.export: Callable[[int], tuple[int, BinaryIO] | None] = ledger.export
        self.restore: Callable[[int, BinaryIO], Executed] = ledger.restore
        for name in ("extend", "validate_extension", "extension_rules"):
            if hasattr(ledger, name):
                setattr(self, name, getattr(ledger, name))

    def tip(self) -> Executed:
        """Return the last result."""
        return self._ledger.results[-1]

    def finalize(self, block: Block, certificate: Certificate) -> Executed:
        """Execute and commit a block."""
        result = self._ledger.execute(block)
        self._ledger.commit(block, certificate)
        return result
