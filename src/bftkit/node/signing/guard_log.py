"""The signer's durable state.

The state consists of a double-signing guard log and a counter for certified node runs.

A second log, the *tally*, gets an empty record after each record of the guard is durable. Without the tally, damage to
the guard's last record would look like a torn write after a crash, and the signer would forget a vote.

Only `create_guard` creates these files. A signer that recreated them automatically could contradict its earlier
signatures.
"""

import threading
import time
from collections.abc import Container
from contextlib import ExitStack
from hashlib import sha256

import msgspec

from bftkit.core.ids import DECODE_ERRORS, canonical
from bftkit.errors import CorruptLog, StorageError
from bftkit.host.storage.interface import Storage
from bftkit.host.storage.wal.durable_mark import DurableMark
from bftkit.host.storage.wal.log import Log
from bftkit.plugins import load_engine
from bftkit.protocol.wire.auth import verify
from bftkit.replication.signer.machine import SignerMachine, SignerRecord, SignerVerdict
from bftkit.replication.signer.messages import SignRequest

SEGMENT_BYTES = 256 * 1024
_RECORD = 1
_RUNS = "runs"


def _identity(member: str) -> bytes:
    return sha256(b"bftkit/signer\x00" + canonical(member)).digest()


def _open(storage: Storage, name: str, member: str, *, create: bool) -> Log:
    return Log.open(storage, name, _identity(member), segment_bytes=SEGMENT_BYTES, create=create)


def create_guard(storage: Storage, member: str, record: SignerRecord) -> None:
    """Create a new signer's files from its initial record.

    Raises:
        StorageError: The files cannot be written.
    """
    for name, payload in (("guard", canonical(record)), ("tally", b"")):
        with _open(storage, name, member, create=True) as log:
            log.append(_RECORD, 0, payload)
            log.flush_and_sync()
    # Start from the current time, because peers may have seen run numbers from this member's previous signer.
    DurableMark(storage, "", _RUNS, _identity(member)).write_both((time.time_ns() // 1_000_000).to_bytes(8))


class GuardLog:
    """The durable double-signing guard.

    The guard's log stays locked until `close` is called. Any method may raise StorageError.
    """

    def __init__(self, storage: Storage, member: str, keys: Container[bytes]) -> None:
        self._is_durable = True
        with ExitStack() as opened:
            self._log = opened.enter_context(_open(storage, "guard", member, create=False))
            self._tally = opened.enter_context(_open(storage, "tally", member, create=False))
            if self._log.next_index < self._tally.next_index:
                raise CorruptLog(f"the double-signing guard has lost record {self._log.next_index}")
            try:
                records = [msgspec.msgpack.decode(each.payload, type=SignerRecord) for each in self._log.records()]
                self.machine: SignerMachine = SignerMachine(member, records, keys, load_engine, verify)
            except DECODE_ERRORS as error:
                raise CorruptLog(f"cannot read the double-signing guard: {error}") from error
            self._update_tally()  # a request that a crash has interrupted is signed without a new record
            self._opened = opened.pop_all()

    def handle(self, request: SignRequest) -> SignerVerdict:
        """Decide whether to sign a request, persist the decision, and return the verdict."""
        # After an error the machine is ahead of the disk, and would sign the same request again without a record.
        if not self._is_durable:
            raise StorageError("cannot sign: an earlier write to the double-signing guard failed; restart the signer")
        self._is_durable = False
        verdict = self.machine.handle(request)
        if verdict.record is not None:
            self.persist(verdict.record)
        self._is_durable = True
        return verdict

    def persist(self, record: SignerRecord) -> None:
        """Write a record durably and trim any earlier records that it supersedes."""
        index = self._log.append(_RECORD, 0, canonical(record))
        self._log.flush_and_sync()
        self._update_tally()
        if record.replaces_earlier:
            self._log.trim(index)
            self._tally.trim(index)

    def _update_tally(self) -> None:
        while self._tally.next_index <= self._log.durable_index:
            self._tally.append(_RECORD, 0, b"")
        self._tally.flush_and_sync()

    def close(self) -> None:
        """Close and unlock the logs."""
        self._opened.close()


class RunNumbers:
    """A durable, thread-safe counter that numbers the certificates for a node's temporary keys."""

    def __init__(self, storage: Storage, member: str) -> None:
        self._mark, self._lock = DurableMark(storage, "", _RUNS, _identity(member)), threading.Lock()
        if self._mark.value is None:
            raise CorruptLog("the signer's certificate counter is missing from its data directory")
        self._last = int.from_bytes(self._mark.value)

    def next(self) -> int:
        """Increment the counter durably and return the new value.

        Raises:
            StorageError: The counter cannot be written.
        """
        with self._lock:
            self._last += 1
            self._mark.write_both(self._last.to_bytes(8))
            return self._last
