"""The signer's durable state.

The state consists of a double-signing guard log for each group and a counter for certified node runs.

Only `create_guards` creates these files. A signer that recreated them automatically could contradict its earlier
signatures.
"""

import threading
import time
from collections.abc import Container, Mapping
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


def _identity(member: str, group: int | None) -> bytes:
    return sha256(b"bftkit/signer\x00" + canonical((member, group))).digest()


def _open(storage: Storage, member: str, group: int, *, create: bool) -> Log:
    return Log.open(storage, f"guard-{group}", _identity(member, group), segment_bytes=SEGMENT_BYTES, create=create)


def create_guards(storage: Storage, member: str, records: Mapping[int, SignerRecord]) -> None:
    """Create a new signer's files from each group's initial record.

    Raises:
        StorageError: The files cannot be written.
    """
    for group, record in records.items():
        with _open(storage, member, group, create=True) as log:
            log.append(_RECORD, 0, canonical(record))
            log.flush_and_sync()
    # Start from the current time, because peers may have seen run numbers from this member's previous signer.
    DurableMark(storage, "", _RUNS, _identity(member, None)).write_both((time.time_ns() // 1_000_000).to_bytes(8))


class GuardLog:
    """The durable double-signing guard for one group.

    The guard's log stays locked until `close` is called. Any method may raise StorageError.
    """

    def __init__(self, storage: Storage, member: str, group: int, keys: Container[bytes]) -> None:
        self._log = _open(storage, member, group, create=False)
        self._is_durable = True
        try:
            records = [msgspec.msgpack.decode(each.payload, type=SignerRecord) for each in self._log.records()]
            self.machine: SignerMachine = SignerMachine(member, records, keys, load_engine, verify)
        except BaseException as error:
            self._log.close()
            if isinstance(error, DECODE_ERRORS):
                raise CorruptLog(f"cannot read the double-signing guard for group {group}: {error}") from error
            raise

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
        if record.replaces_earlier:
            self._log.trim(index)

    def close(self) -> None:
        """Close and unlock the log."""
        self._log.close()


class RunNumbers:
    """A durable, thread-safe counter that numbers the certificates for a node's temporary keys.

    All groups share the counter because a certified key is valid in every group.
    """

    def __init__(self, storage: Storage, member: str) -> None:
        self._mark, self._lock = DurableMark(storage, "", _RUNS, _identity(member, None)), threading.Lock()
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
