"""Track the progress of peers.

Connected replicas exchange status messages until they have converged.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import MembersAway
from bftkit.core.outputs import Broadcast, Send
from bftkit.protocol.reconfig.lease import LEASE_MS
from bftkit.replication.replica.context import ReplicaContext
from bftkit.replication.replica.engine_io import EngineHost
from bftkit.replication.replica.inputs import SetAway
from bftkit.replication.replica.messages import PeerStatus, StableCheckpoint
from bftkit.replication.replica.rollback.tracker import IncarnationTracker
from bftkit.replication.replica.sync.checkpoints import Checkpoints
from bftkit.replication.replica.sync.commit_log import CommitLog
from bftkit.replication.replica.sync.timers import SYNC_TIMER, arm, arm_progress


@dataclass(eq=False)
class Peers:
    """Tracks the connection state, epoch and position of every other replica."""

    _context: ReplicaContext
    _host: EngineHost
    _commits: CommitLog
    _checkpoints: Checkpoints
    _incarnations: IncarnationTracker

    def __post_init__(self) -> None:
        members = len(self._context.settings.membership.replicas)
        self.status: list[PeerStatus | None] = [None] * members
        """Each peer's last reported status.

        A status is unverified, so it is used only to choose which peer to fetch from.
        """
        self.backlogs: list[int] = [0] * members
        """The backlog that each connected peer has last claimed."""
        self.connected: list[bool] = [False] * members
        self.epochs: list[int] = [0] * members
        """Epoch of each peer's last message."""
        self._keys = {each.public_key for each in self._context.settings.membership.replicas}
        """The public keys that authenticated the messages recorded in `epochs`."""
        self.sightings: dict[str, list[tuple[int, int]]] = {}
        """The time at which each replica was first seen in each recent epoch, by replica name."""
        self._last_broadcast: PeerStatus | None = None
        """The most recently broadcast status."""
        self.is_away: bool = False
        """Whether this replica has announced that it is unavailable as a leader."""
        self.informed: set[str] = set()
        """Names of the peers that have acknowledged this replica's announcement that it is unavailable."""
        self.away: dict[str, int] = {}
        """The peers that are unavailable as leaders, each with the position at which it counts as caught up."""
        self._told: tuple[int, tuple[ReplicaIndex, ...], tuple[ReplicaIndex, ...]] | None = None
        """The epoch and the member lists that were last sent to the engine in `MembersAway`."""

    def renumber(self, places: Sequence[ReplicaIndex | None], members: int) -> None:
        """Reindex the per-peer state for a new epoch.

        `places` maps each old index to the new index or None.
        """
        status, connected, epochs = self.status, self.connected, self.epochs
        self.status, self.connected, self.epochs = [None] * members, [False] * members, [0] * members
        self.backlogs = [0] * members
        for old, new in enumerate(places):
            if new is not None:
                self.status[new], self.connected[new], self.epochs[new] = status[old], connected[old], epochs[old]
        # New members have no mark of this replica, and after a key rotation no member has one.
        self._last_broadcast = None
        arm_progress(self._context)

    def note_epoch(self, peer: ReplicaIndex, epoch: int) -> None:
        """Record the epoch of a peer's last message."""
        if epoch != self.epochs[peer]:
            self.epochs[peer] = epoch
            if epoch <= self._context.settings.epoch:  # a stolen key must not speak for its successor in advance
                self.note_sighting(self._context.settings.membership.name(peer), epoch)

    def enter_epoch(self) -> None:
        """Record the peers that entered the new epoch before this replica, except peers whose keys have changed."""
        settings = self._context.settings
        for peer in settings.others:
            if settings.membership.public_key(peer) not in self._keys:
                self.epochs[peer] = 0
            elif self.epochs[peer] == settings.epoch:
                self.note_sighting(settings.membership.name(peer), settings.epoch)
        self._keys = {each.public_key for each in settings.membership.replicas}

    def note_sighting(self, name: str, epoch: int) -> None:
        """Record that a replica has durably entered an epoch, for the fault tolerance report."""
        now, seen = self._context.now, self.sightings.setdefault(name, [])
        if not seen or epoch > seen[-1][0]:
            # Of the sightings that are older than a lease, only the last one matters.
            expired = [each for each in seen if now - each[1] >= LEASE_MS]
            seen[:] = [*(expired[-1:] or seen[:1]), (epoch, now)]

    def own_status(self, *, wants_reply: bool = False) -> PeerStatus:
        """Return this replica's status: position, height and stable checkpoint."""
        commits, stable = self._commits, self._checkpoints.stable
        return PeerStatus(commits.position, commits.height, stable.position, wants_reply=wants_reply)

    def _detailed(self, status: PeerStatus) -> PeerStatus:
        """Add what peers do not compare with their own status."""
        return replace(status, is_away=self.is_away, backlog=max(0, status.position - self._commits.executed))

    def send_status(self, peer: ReplicaIndex, *, wants_reply: bool = False) -> None:
        """Send this replica's status to a peer, echoing the peer's newest progress mark for rollback detection."""
        name = self._context.settings.membership.name(peer)
        status = replace(self._detailed(self.own_status(wants_reply=wants_reply)), receiver_is_away=name in self.away)
        self._context.emit(Send(peer, self._incarnations.with_marks(status, self._context.settings.epoch, name)))

    def on_peer_up(self, peer: ReplicaIndex) -> None:
        """Send this replica's status to a peer that has connected."""
        self.connected[peer] = True
        if (name := self._context.settings.membership.name(peer)) in self.away:
            self.away[name] = self._commits.position
        self.send_status(peer)
        arm_progress(self._context)
        self.notify_engine()

    def on_peer_down(self, peer: ReplicaIndex) -> None:
        """Discard the status of a peer that has disconnected."""
        self.connected[peer] = False
        self.status[peer], self.backlogs[peer] = None, 0
        self.notify_engine()

    def set_away(self, event: SetAway) -> None:
        """Broadcast whether this replica is unavailable as a leader.

        If the replica is unavailable, it asks its peers to acknowledge the announcement.
        """
        if event.is_away != self.is_away:
            self.is_away, self.informed = event.is_away, set()
            self.notify_engine()
        # Omit the progress marks, which must not be sent before the records that they cover are durable.
        status = replace(self.own_status(wants_reply=event.is_away), is_away=event.is_away)
        self._context.emit(Broadcast(status, early=event.early))

    def _note_away(self, sender: ReplicaIndex, message: PeerStatus) -> None:
        name, position = self._context.settings.membership.name(sender), self._commits.position
        if message.receiver_is_away:
            self.informed.add(name)
        # Under load, a member never fully catches up. It counts as back once it reaches the position that this replica
        # had when the member's previous status arrived.
        if message.is_away or message.position < self.away.get(name, 0):
            self.away[name] = position
        elif self.away.pop(name, None) is None:
            return
        self.notify_engine()

    def notify_engine(self) -> None:
        """Notify the engine if the set of unavailable or unreachable members has changed."""
        settings = self._context.settings
        self.away = {name: back for name, back in self.away.items() if settings.membership.index(name) is not None}
        if settings.spec.skips_away_members and settings.has_vote:
            away = tuple(peer for peer in settings.other_members if settings.membership.name(peer) in self.away)
            away += (settings.own,) * self.is_away
            unreachable = tuple(peer for peer in settings.other_members if not self.connected[peer])
            if self._told != (settings.epoch, away, unreachable):
                self._told = settings.epoch, away, unreachable
                self._host.queue(MembersAway(self._context.now, away, unreachable))

    def on_timer(self) -> None:
        """Resend the status and checkpoint votes until peers have converged and all checkpoints are stable."""
        own = self.own_status()
        # A replica signs no checkpoints after its epoch has ended.
        unstable = () if self._host.guard.epoch_closed else self._checkpoints.unstable_votes()
        settings, awaits = self._context.settings, self._incarnations.lacks_mark_from
        differing = [
            peer
            for peer in settings.others
            if self.connected[peer] and (self.status[peer] != own or awaits(settings.membership.name(peer)))
        ]
        if own != self._last_broadcast:
            self._last_broadcast = own
            self._context.emit(Broadcast(self._incarnations.with_marks(self._detailed(own), settings.epoch)))
        else:
            # Their status may have been lost, and they repeat it only when it changes or on request.
            for peer in differing:
                self.send_status(peer, wants_reply=True)
        for vote in unstable:
            self._host.broadcast_signed(vote)
        if differing or unstable:
            arm_progress(self._context)

    def on_status(self, sender: ReplicaIndex, message: PeerStatus) -> None:
        """Compare a peer's status with this replica's status.

        If the peer is lagging, send it a reply. If the peer is ahead, schedule a fetch.
        """
        # Without the marks and the flag, which would make equal positions look different.
        claim = PeerStatus(message.position, message.height, message.stable)
        is_news = claim != self.status[sender]
        self.status[sender], self.backlogs[sender] = claim, message.backlog
        self._note_away(sender, message)
        own, stable, settings = self.own_status(), self._checkpoints.stable, self._context.settings
        # Reply only to a changed status: two replicas that are each ahead in something would otherwise reply to replies
        # forever.
        answers = message.wants_reply or is_news
        if message.wants_reply or (is_news and (claim.position < own.position or claim.stable < own.stable)):
            self.send_status(sender)
        if answers and claim.stable < own.stable and stable.certificate is not None:
            self._context.emit(Send(sender, StableCheckpoint(stable)))
        if message.position > own.position:
            # A member's own engine probably commits the same in a moment; a learner has no other source.
            arm(self._context, SYNC_TIMER, settings.tuning.sync_grace_ms if settings.has_vote else 0)
        if claim != own:
            arm_progress(self._context)

    def fetch_up_to(self, position: int, sources: Iterable[ReplicaIndex]) -> None:
        """Fetch the commits up to `position`, which is proven to be decided.

        `sources` lists the peers that should have these commits.
        """
        for source in sources:
            # Their last status may be old, and `CatchUp` asks only peers that are ahead.
            if source != self._context.settings.own:
                self.expect(source, position)
        arm(self._context, SYNC_TIMER, 0)

    def expect(self, peer: ReplicaIndex, position: int) -> None:
        """Assume that a peer has the commits up to `position`, even if it last reported a lower position."""
        claim = self.status[peer]
        if claim is None or claim.position < position:
            self.status[peer] = PeerStatus(position, 0, 0)

    def ignore_status(self, peer: ReplicaIndex) -> None:
        """Discard a peer's reported status until the peer sends a new status."""
        self.status[peer] = None
