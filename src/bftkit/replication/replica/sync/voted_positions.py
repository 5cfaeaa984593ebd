"""Read indices in a Byzantine fault-tolerant epoch, from the positions for which members have voted (decision 0017).

Every quorum has a correct member that has voted for each decided position. So a state is recent enough for a read if
it has reached the voted position of each member of some quorum, as it was after the read began. A Byzantine member that
names too high a position only takes itself out of that quorum.
"""

from dataclasses import dataclass

from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import ReadIndexRequest
from bftkit.core.outputs import Broadcast, ReadIndexReady, Send
from bftkit.replication.replica.context import ReplicaContext
from bftkit.replication.replica.engine_io import EngineHost
from bftkit.replication.replica.messages import FetchVotedPosition, VotedPosition
from bftkit.replication.replica.sync.commit_log import CommitLog


@dataclass(eq=False)
class VotedPositions:
    """Computes read indices on behalf of a BFT engine, and answers other members' requests for voted positions."""

    _context: ReplicaContext
    _host: EngineHost
    _commits: CommitLog

    def __post_init__(self) -> None:
        self.enter_epoch()

    def enter_epoch(self) -> None:
        """Discard all pending read index requests, which the member repeats in the new epoch."""
        self.open: range = range(0)
        """The tokens of the unanswered read index requests.

        A range suffices because tokens only increase until the process restarts.
        """
        self._positions: dict[ReplicaIndex, VotedPosition] = {}
        """The latest voted position received from each member."""

    def own(self) -> int | None:
        """Return the position that this member must execute before it serves a read, or None if unknown."""
        settings, host = self._context.settings, self._host
        # After a rollback of its disk it may have forgotten votes. After the end of the epoch, others vote in the next.
        if settings.spec.voted_position is None or not settings.has_vote or host.is_pending or host.guard.epoch_closed:
            return None
        return settings.spec.voted_position(host.engine)

    def on_request(self, request: ReadIndexRequest) -> None:
        """Request a read index from the engine or, in a BFT epoch, request every member's voted position."""
        if self._context.settings.spec.voted_position is None:
            self._host.queue(request)
            return
        self.open = range(self.open.start if self.open else request.token, request.token + 1)
        self._context.emit(Broadcast(FetchVotedPosition(request.token)))
        if (position := self.own()) is not None:
            self.on_position(self._context.settings.own, VotedPosition(request.token, position))

    def on_fetch(self, sender: ReplicaIndex, message: FetchVotedPosition) -> None:
        """Reply with this member's voted position, if it is known."""
        if (position := self.own()) is not None:
            self._context.emit(Send(sender, VotedPosition(message.token, position)))

    def on_position(self, sender: ReplicaIndex, message: VotedPosition) -> None:
        """Store a member's voted position if it answers a pending read index request."""
        if message.token in self.open:
            self._positions[sender] = message

    def end_step(self) -> None:
        """Emit a read index once the log has reached the voted positions that a quorum of members reported.

        If several read index requests qualify, only the newest is answered.
        """
        decided, quorum = self._commits.position, self._context.settings.membership.quorum.quorum
        tokens = sorted(each.token for each in self._positions.values() if each.position <= decided)
        # The answer to a later request is good for an earlier one too.
        if len(tokens) >= quorum and (token := tokens[-quorum]) in self.open:
            self.open = range(token + 1, self.open.stop)
            self._context.emit(ReadIndexReady(token, decided))
