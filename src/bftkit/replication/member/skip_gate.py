"""Prevent a member from skipping a log entry unless a quorum skips it too.

A member that skips an entry which the others execute gets a different state. The handshake connects only members with
the same `node.skip`, but a member needs no connection to replay its own log. So execution pauses before the first
skipped entry until a quorum is connected, which shows that a quorum has the same setting.
"""

from collections.abc import Iterable

from bftkit.core.skip import READS
from bftkit.replication.member.context import MemberContext
from bftkit.replication.replica.outputs import Execute, InstallSnapshot, SaveSnapshot, StoreNodes, TryUpgrade
from bftkit.replication.replica.replica import Replica

ApplyJob = Execute | SaveSnapshot | StoreNodes | InstallSnapshot | TryUpgrade


class SkipGate:
    """Holds back apply jobs, in order, until a quorum is connected.

    The replica bounds the number of jobs.
    """

    def __init__(
        self, context: MemberContext, replica: Replica, skip: Iterable[tuple[int, int]], executed: int
    ) -> None:
        """Find the first entry to skip after height `executed`.

        `skip` contains pairs of height and index.
        """
        self._context = context
        self._replica = replica
        self.height: int | None = min((at for at, index in skip if at > executed and index != READS), default=None)
        """The first height whose execution requires a connected quorum.

        The value is None if no entry is skipped or a quorum has already connected.
        """
        self.held: list[ApplyJob] = []

    def put(self, job: ApplyJob) -> None:
        """Pass an apply job to the driver, unless the job must wait for a quorum."""
        skips = self.height is not None and isinstance(job, Execute) and job.first_height + len(job.refs) > self.height
        (self.held if self.held or skips else self._context.effects).append(job)

    @property
    def held_to(self) -> int:
        """The highest log position among the held jobs, or 0."""
        return max((job.position for job in self.held if isinstance(job, Execute)), default=0)

    def end_turn(self) -> None:
        """Release the held jobs if a quorum is connected."""
        settings, connected = self._replica.settings, self._replica.peers.connected
        present = settings.has_vote + sum(connected[member] for member in settings.other_members)
        if present >= settings.membership.quorum.quorum:
            self._context.effects += self.held
            self.height, self.held = None, []

    def reason(self) -> str:
        """Return why execution is blocked, or an empty string if no jobs are being held."""
        reason = f"it is waiting for a quorum of members with the same node.skip before executing height {self.height}"
        return reason if self.held else ""
