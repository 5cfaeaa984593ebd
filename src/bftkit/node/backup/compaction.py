"""Erase the log and the states before a height from a member's disk, at an operator's request (decision 0111).

Compaction only brings forward the snapshots and trims that would happen anyway, so it never removes data that recovery
needs. The operator polls the member and advances the log. A member that restarts begins again at the next poll.
"""

from collections.abc import Callable
from enum import IntEnum

from bftkit.core.epoch import EpochConfig
from bftkit.host.clock import Clock
from bftkit.node.disk import ReplicaDisk
from bftkit.node.driver import MemberDriver
from bftkit.protocol.wire.codec import Codec
from bftkit.replication.replica.inputs import SnapshotWanted, TrimWanted


class CompactionStage(IntEnum):
    """The progress of a member's compaction."""

    LOG = 0
    """The member needs more decisions and snapshots before it can trim its log."""
    DATABASE = 1
    DONE = 2


COMPACTION_STAGES: Codec[CompactionStage] = Codec(CompactionStage)


def replicas_of_operator(config: EpochConfig, operator: bytes) -> list[str]:
    """Return the names of the replicas that an operator's organization runs, which are all if there is only one."""
    owners = [each.name for each in config.authorities if operator in each.operators]
    replicas = config.members + config.learners
    return [each.name for each in replicas if len(config.authorities) <= 1 or each.authority in owners]


class Compaction:
    """The state of a member's most recent compaction."""

    def __init__(self, driver: MemberDriver, disk: ReplicaDisk, clock: Clock) -> None:
        self._driver = driver
        self._disk = disk
        self._clock = clock
        self._height = self._trimmed = 0
        """The heights of the last round of log trimming that was started and finished."""
        self._position = 0
        """The position up to which commits must be discarded."""
        self._index: int | None = None
        """The index at which the log must start, or None while the replica still holds batches up to `_height`."""

    def advance(self, height: int, on_start: Callable[[int], None]) -> CompactionStage:
        """Take the next step towards erasing the commands up to `height` and the data that they deleted.

        A round covers the whole log at its start, and reports that height to `on_start`. A request for a later height
        waits for the next round, so one operator cannot postpone another operator's compaction.
        """
        commits = self._driver.replica.commits
        if height > commits.height or commits.lacks_state:
            return CompactionStage.LOG
        if height > self._trimmed:
            if self._height == self._trimmed:
                self._height, self._position, self._index = commits.height, commits.position, None
                on_start(self._height)
            self._trim()
        if height > self._trimmed:
            return CompactionStage.LOG
        return CompactionStage.DONE if self._disk.state.erase(height) else CompactionStage.DATABASE

    def _trim(self) -> None:
        replica, log, now = self._driver.replica, self._disk.log, self._clock.now_ms()
        commits = replica.commits
        # Until the replica has discarded a batch, it may copy the body to the end of the log.
        if self._index is None and commits.base >= self._position:
            self._position, self._index = commits.position, log.end_segment()
        oldest = min(self._disk.state.snapshots.heights(), default=0)
        if self._index is not None and log.segments[0] >= self._index and oldest >= self._height:
            self._trimmed = self._height
            return
        self._driver.handle(TrimWanted(now, commits.position))
        # An earlier snapshot would not help, because the log keeps one window before each snapshot.
        if commits.position >= self._position + replica.settings.window:
            self._driver.handle(SnapshotWanted(now, commits.next_height - 1))
