"""Order root requests, sign the requested roots, and collect a quorum of signatures (decision 0110).

Votes are neither logged nor retransmitted. A client repeats its request for a proof, which leads to a new root request.
"""

from dataclasses import dataclass

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.ids import ReplicaIndex
from bftkit.replication.replica.batching.dissemination import Dissemination
from bftkit.replication.replica.batching.tracks import Tracks
from bftkit.replication.replica.context import ReplicaContext
from bftkit.replication.replica.engine_io import EngineHost
from bftkit.replication.replica.inputs import Executed
from bftkit.replication.replica.messages import RootVote
from bftkit.replication.replica.sync.requested_roots import RequestedRoots, is_root_request


@dataclass(eq=False)
class RootSigning:
    """Exchanges votes for the roots in `RequestedRoots`."""

    _context: ReplicaContext
    _host: EngineHost
    _roots: RequestedRoots
    _tracks: Tracks
    _dissemination: Dissemination

    def __post_init__(self) -> None:
        self.enter_epoch()

    def enter_epoch(self) -> None:
        """Discard the votes and the pending request."""
        self.is_due: bool = False
        """Whether a root request is waiting for a slot in this member's batch window."""
        self._votes: dict[ReplicaIndex, dict[ReplicaIndex, RootVote]] = {}
        """The last vote by the request's origin and by sender."""

    def on_wanted(self, stable: int) -> None:
        """Schedule a root request if the rate limit allows it, given the position of the stable checkpoint."""
        settings = self._context.settings
        origins = [ref.origin for ref in self._tracks.undecided if is_root_request(ref)]
        if settings.has_vote and not self.is_due and settings.own not in origins:
            self.is_due = self._roots.begin_request(self._context.now, stable, is_in_flight=bool(origins))

    def order(self) -> None:
        """Broadcast the scheduled root request, unless the batch window is full."""
        self.is_due = self._dissemination.order_empty(reads=True) is None

    def on_executed(self, event: Executed) -> None:
        """Vote for the roots at the requests that have just been executed."""
        for origin, roots in self._roots.on_executed(event):
            if not self._host.guard.epoch_closed:
                self._host.broadcast_signed(RootVote(origin, roots.position, roots.content))

    def on_vote(self, sender: ReplicaIndex, vote: RootVote) -> None:
        """Store a vote, and build a certificate once a quorum has signed the same roots."""
        membership, votes = self._context.settings.membership, self._votes.setdefault(vote.origin, {})
        votes[sender], statement = vote, vote.statement()
        equal = {signer: each.signature for signer, each in votes.items() if each.statement() == statement}
        if len(equal) >= membership.quorum.quorum:
            self._roots.on_certificate(QuorumCertificate.of(statement, equal, len(membership)), self._context.now)
