"""The exceptions of bftkit.

::

    BftkitError
    ├── ConfigurationError        a setting, a file or a membership is not valid (.problems)
    │   ├── KeyUnavailable        a key in an HSM does not sign now
    │   └── TemporaryProblem      the machine cannot provide what a setting names, for now
    ├── EngineError               an engine is not installed or cannot be loaded
    ├── StorageError              the disk failed, or its content is not valid (.path)
    │   ├── CorruptLog
    │   ├── StateDamaged          the database of a typed application is damaged: the next start repairs it
    │   ├── StorageFull
    │   ├── StorageLocked
    │   ├── UnsupportedFormat
    │   └── DiskRolledBack        the disk was emptied or restored: the node is frozen
    ├── WireError                 a peer sent bytes that are not valid: the connection closes
    │   ├── FrameTooLarge
    │   ├── MalformedMessage
    │   └── HandshakeRefused      (.reason, .key)
    ├── ApplicationError          the state machine has failed in a way that stops its node
    │   └── StateDiverged         the state differs from the one that a quorum certified: the node is frozen
    └── ClientError               raised by `submit` and `query`
        ├── NotReady              before start, after stop, or while the node catches up (.activity, .is_final)
        ├── Overloaded            try again (.retry_after, seconds)
        ├── Rejected              the command is refused (.reason)
        ├── CommandFailed         the state machine has raised another exception at the command (.kind)
        └── OutcomeUnknown        no result (.reason): `resubmit(.command_id)` waits again, unless .is_final

Misbehaviour of a peer is not an exception: engines report it as a value (`Reject`, `ReportEquivocation`).
"""

from collections.abc import Mapping, Sequence
from enum import StrEnum
from types import MappingProxyType
from typing import Annotated, Any

import msgspec
from msgspec import Meta


class BftkitError(Exception):
    """Base class of all exceptions of bftkit."""


class ConfigurationError(BftkitError):
    """Settings, files or memberships are not valid."""

    def __init__(self, message: str, problems: Sequence[Any] = ()) -> None:
        super().__init__(message)
        self.problems: tuple[Any, ...] = tuple(problems)
        """The single findings, if there are several."""


class KeyUnavailable(ConfigurationError):
    """A key in an HSM does not sign now: the token is away, or lacks the key or its PIN. A later call tries again."""


class TemporaryProblem(ConfigurationError):
    """The settings may be right, but the machine is not ready for them: a port is busy, or a volume is missing."""


class EngineError(BftkitError):
    """An engine is not installed or cannot be loaded."""


class StorageError(BftkitError):
    """The disk failed, or its content is not valid."""

    def __init__(self, message: str, path: str = "") -> None:
        super().__init__(message)
        self.path = path
        """The affected file, if there is one."""


class CorruptLog(StorageError):
    """A durable record is damaged or missing."""


class StateDamaged(StorageError):
    """The state of a typed application is not what its root says. The node fetches it from others at its next start."""


class StorageFull(StorageError):
    """The disk has no space left."""


class StorageLocked(StorageError):
    """Another process uses this data folder."""


class UnsupportedFormat(StorageError):
    """The data has a format that this version cannot read."""


class DiskRolledBack(StorageError):
    """The disk was emptied or restored from a backup, so it lacks votes that this node has cast."""


class WireError(BftkitError):
    """A peer sent bytes that are not valid."""


class FrameTooLarge(WireError):
    """A frame announced more bytes than its type may have."""


class MalformedMessage(WireError):
    """A message cannot be decoded, is not canonical, or would never be sent by a correct peer."""


class HandshakeRefused(WireError):
    """One side of a connection refused the other."""

    def __init__(self, reason: str, key: str = "") -> None:
        super().__init__(f"{reason} ({key})" if key else reason)
        self.reason = reason
        """The reason in words."""
        self.key = key
        """The setting that differs, if that is the reason."""


class ApplicationError(BftkitError):
    """The state machine has failed in a way that stops its node.

    Its process has no memory left or ends, the disk has failed, or a method other than `apply` and `query` raised.
    """


class StateDiverged(ApplicationError):
    """The state of this node differs from the one that a quorum certified."""


class ClientError(BftkitError):
    """Base class of the exceptions of `submit` and `query`."""

    failures: "Mapping[int, ClientError]" = MappingProxyType({})
    """From `submit_many`: the error of each command that failed, by its index; the others were executed.

    Empty if the call failed as a whole.
    """


class ActivityCode(StrEnum):
    """Why a node is not ready."""

    STOPPED = "stopped"
    """It has not started, stops, has failed, or is frozen."""
    STALLED = "stalled"
    """A sync or a command has not ended for seconds."""
    DISK_FULL = "disk_full"
    STATES_DIFFER = "states_differ"
    """So many members have different states that none gets a quorum."""
    REPLAYING = "replaying"
    """It executes its log again after a start; the progress counts positions."""
    FETCHING_SNAPSHOT = "fetching_snapshot"
    """The progress counts chunks."""
    NO_QUORUM = "no_quorum"
    """It hears too few members."""
    CATCHING_UP = "catching_up"
    """The progress is its position and that of the group."""
    IN_DOUBT = "in_doubt"
    """Other members have yet to confirm its epoch, its state or its log."""
    LEARNING = "learning"
    """It is a learner: it answers only stale reads."""
    CHANGING_EPOCH = "changing_epoch"
    NO_LEADER = "no_leader"


_Progress = Annotated[int, Meta(gt=-(2**53), lt=2**53)]  # `bftkit.core.bounds.Integer`, from a layer above this one


class Activity(msgspec.Struct, frozen=True, gc=False):
    """What a node does while it is not ready: programs decide by `code`, people read `text`."""

    code: ActivityCode
    text: Annotated[str, Meta(max_length=1 << 20)]
    done: _Progress | None = None
    """With `total`, the progress; None where it is not known."""
    total: _Progress | None = None


class NotReady(ClientError):
    """The node has not started, is stopping, or is still catching up."""

    def __init__(self, message: str = "", activity: Activity | None = None, *, is_final: bool = False) -> None:
        super().__init__(message)
        self.activity: Activity | None = activity
        """What the node does, if the call went to a `Node` and that knows a reason."""
        self.is_final: bool = is_final or (activity is not None and activity.code is ActivityCode.STOPPED)
        """Whether waiting is of no use: the client or node is not open, has failed, or cannot be used by the caller."""


class HistoryTrimmed(ClientError):
    """Too few members have a block that a reader has asked for."""

    def __init__(self, height: int, oldest: int) -> None:
        super().__init__(height, oldest)
        self.height: int = height
        """The height of that block."""
        self.oldest: int = oldest
        """The oldest height after it that they have, or will have: ``after=oldest - 1`` continues there."""

    def __str__(self) -> str:
        return (
            f"the block at height {self.height} is no longer kept, and the oldest one after it is {self.oldest}: "
            "`max_bytes` in [history] says how much a member or an observer keeps"
        )


class HistoryLost(HistoryTrimmed):
    """A reader has asked for a block of another generation than the cluster's.

    A restore from a backup may have undone blocks that the reader has already processed. If the reader's generation is
    the later one, `oldest` is the first height of the cluster, and so is below `height`.
    """

    def __init__(self, height: int, oldest: int, backup_blocks: int) -> None:
        super().__init__(height, oldest)
        self.args: tuple[int, ...] = (height, oldest, backup_blocks)
        self.backup_blocks: int = backup_blocks
        """How many blocks survived: the backup's height modulo 10**12. It is 0 if the cluster was not restored."""

    def __str__(self) -> str:
        cause = "is unavailable because the cluster was restored from a backup"
        if self.oldest < self.height:
            cause = "is of a later generation than the cluster"
        if self.oldest > 1:
            cause += (
                f"; the restored state reflects the blocks up to height {self.backup_blocks}, not counting generations"
            )
        advice = f"read the state again and continue after height {self.oldest - 1}"
        return f"the history at height {self.height} {cause}: {advice}"


class Overloaded(ClientError):
    """The cluster has more work than it accepts. The command was not accepted, and may be submitted again."""

    def __init__(self, message: str, retry_after: float = 0.1) -> None:
        super().__init__(message)
        self.retry_after = retry_after
        """Seconds to wait before the next attempt."""


class Rejected(ClientError):
    """The command is refused.

    A state machine raises it, in a command or a query, to give its client a reason in words: up to 1,000 characters,
    which must be equal on every replica. A command of a typed class that raises has changed nothing.

    Replicas raise it too, for commands that they do not execute at all. There is one exception: if a check refused
    the command, a Byzantine member may still have it ordered. Its effect is then up to the command itself.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason
        """The reason in words."""


class CommandFailed(ClientError):
    """The state machine has raised an exception, at this command or query, on every replica.

    A command of a typed class has changed nothing then. The log of each node has the traceback.
    """

    def __init__(self, kind: str, reason: str = "") -> None:
        super().__init__(reason or f"the state machine has raised {kind}; the logs of the nodes have the traceback")
        self.kind = kind
        """Name of the exception's type; "Skipped" if the operators have excluded the command, and "ResultTooLarge" if a
        state machine of bytes has executed it and returned more than `max_result_bytes`."""


class OutcomeUnknown(ClientError):
    """There is no result. The command may or may not have been executed."""

    def __init__(
        self, command_id: tuple[tuple[int, int], int], reason: str = "no answer in time", *, is_final: bool = False
    ) -> None:
        advice = (
            "check its effect before you submit it again"
            if is_final
            else "`resubmit` with this id waits again, and executes nothing twice"
        )
        super().__init__(f"command {command_id} has no result: {reason}; {advice}")
        self.command_id = command_id
        """Pass it to `resubmit` to wait again; the command executes at most once."""
        self.reason = reason
        """Why there is no result, in words."""
        self.is_final = is_final
        """Whether `resubmit` is of no use, because the replicas or this client do not store the result."""
