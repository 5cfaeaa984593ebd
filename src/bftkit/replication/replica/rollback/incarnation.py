"""Replica incarnations, and the signed progress marks that record each incarnation's log length.

An incarnation is one run of the process, from start to stop. It has an increasing number and a random identity, which
reveals two processes that continue from copies of one disk.
"""

from collections.abc import Callable
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from bftkit.core.bounds import Number, RunSignature
from bftkit.core.epoch import EpochConfig
from bftkit.core.ids import canonical

RUN_BYTES = 16
"""Length of an incarnation's random identifier, in bytes."""

_PREFIX = b"bftkit/life\x00"


class Incarnation(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """One run of a replica's process, from start to stop."""

    number: int
    """The incarnation's sequence number, starting at 1.

    Only incarnations in which the replica signed something are counted.
    """
    run: bytes
    """Random bytes that identify the incarnation."""
    since: int
    """Log index of the first record that this incarnation could write.

    All earlier records were already on disk when the process started.
    """


class ProgressMark(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A replica's signed statement that its log was durable up to a given record and will never regress."""

    number: Number
    run: Annotated[bytes, Meta(max_length=RUN_BYTES)]
    since: Number
    index: Number
    """Log index of the newest record that had to be durable before a message was sent."""
    signature: RunSignature = b""
    log: Annotated[bytes, Meta(max_length=RUN_BYTES)] = b""
    """The log's identifier, which is the identifier of the incarnation that created the log."""
    epoch: Number = 0
    """The replica's epoch when it signed the mark."""

    def covered(self, config: EpochConfig) -> bytes:
        """Return the bytes that the signature covers, which are the same for the `config` of any epoch."""
        fields = (config.cluster, self.epoch, self.log, self.number, self.run, self.since, self.index)
        return _PREFIX + canonical(fields)

    def precedes(self, later: "ProgressMark") -> bool:
        """Return whether a replica with an intact disk could have signed `later` after this progress mark."""
        if later.log != self.log:
            return False
        # Two processes that continue from copies of one disk use the same number, but each draws its own random
        # identity.
        if later.number == self.number:
            return later.run == self.run and later.index >= self.index
        # With an intact disk, a run starts after every record that the previous run made durable.
        return later.number > self.number and later.since > self.index


NO_MARK = ProgressMark(0, b"", 0, 0)
"""Placeholder for a replica whose progress mark is unknown."""


def mark_problem(mark: ProgressMark) -> str | None:
    """Return why a progress mark is malformed, or None if it is well formed.

    The caller must verify the signature separately.
    """
    if mark == NO_MARK:
        return None
    if mark.number < 1 or not 1 <= mark.since <= mark.index:
        return "a progress mark is out of range"
    if len(mark.run) != RUN_BYTES or len(mark.log) != RUN_BYTES:
        return "an identity in a progress mark has the wrong length"
    return None


def with_signed_mark(message: Any, config: EpochConfig, sign: Callable[[bytes], bytes]) -> Any:
    """Sign the sender's progress mark in a `PeerStatus`, if any, and return the resulting message."""
    mark = message.mark
    if mark is None or mark.signature:
        return message
    return msgspec.structs.replace(message, mark=msgspec.structs.replace(mark, signature=sign(mark.covered(config))))
