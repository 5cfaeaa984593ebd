"""Replica incarnations, and the signed progress marks that record how far the log reached in each.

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
    """Sequence number, starting at 1. Only runs in which the replica signed something are counted."""
    run: bytes
    """Random bytes that identify the run."""
    since: int
    """Log index of the first record that this run could write. The process found all earlier ones on its disk."""


class ProgressMark(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A replica's signed promise that its log was durable up to a record, and will never be shorter."""

    number: Number
    run: Annotated[bytes, Meta(max_length=RUN_BYTES)]
    since: Number
    index: Number
    """Log index of the newest record that had to be durable before a message was sent."""
    signature: RunSignature = b""
    log: Annotated[bytes, Meta(max_length=RUN_BYTES)] = b""
    """The log's identifier, which is the identifier of the run that created the log."""

    def covered(self, config: EpochConfig) -> bytes:
        """Return the bytes that the signature covers. They are the same in every epoch of a group."""
        fields = (config.cluster, config.group, self.log, self.number, self.run, self.since, self.index)
        return _PREFIX + canonical(fields)

    def precedes(self, later: "ProgressMark") -> bool:
        """Return whether a replica with an intact disk can have signed `later` after this mark."""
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
    """Return why a mark is malformed, or None. The caller verifies its signature."""
    if mark == NO_MARK:
        return None
    if mark.number < 1 or not 1 <= mark.since <= mark.index:
        return "a progress mark is out of range"
    if len(mark.run) != RUN_BYTES or len(mark.log) != RUN_BYTES:
        return "an identity in a progress mark has the wrong length"
    return None


def with_signed_mark(message: Any, config: EpochConfig, sign: Callable[[bytes], bytes]) -> Any:
    """Return a `PeerStatus` with the sender's own mark signed, if it contains one."""
    mark = message.mark
    if mark is None or mark.signature:
        return message
    return msgspec.structs.replace(message, mark=msgspec.structs.replace(mark, signature=sign(mark.covered(config))))
