"""Issue epoch confirmations and maintain this replica's epoch lease.

See `bftkit.protocol.reconfig.lease` for the protocol.
"""

from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from bftkit.core.ids import ReplicaIndex
from bftkit.core.outputs import Broadcast, Send
from bftkit.core.quorum import FaultModel
from bftkit.protocol.reconfig.lease import ConfirmationRelay, EpochLease
from bftkit.replication.replica.context import ReplicaContext
from bftkit.replication.replica.inputs import ConfirmationsWanted
from bftkit.replication.replica.messages import ConfirmEpoch, EpochConfirmation
from bftkit.replication.replica.outputs import SendConfirmation
from bftkit.replication.replica.rollback.tracker import IncarnationTracker
from bftkit.replication.replica.sync.serving import SyncServer
from bftkit.replication.replica.time.readings import ReadClock, SignBytes

LEASE_TIMER = "replica/lease"
"""Timer that repeats the lease request while the replica has no epoch lease."""

_NEVER = 2**62


@dataclass(eq=False)
class Confirmations:
    """Requests, signs and relays epoch confirmations.

    Confirmations are never logged, and an idle replica requests none.
    """

    _context: ReplicaContext
    _incarnations: IncarnationTracker
    _serving: SyncServer

    renew_at: int = _NEVER
    """The time after which any new work triggers a renewal of the epoch lease."""
    is_needed: bool = False
    """Whether this replica needs a lease, because it accepts commits from less than a quorum.

    A member of a group of three needs no lease: it forms a quorum with any one peer.
    """

    def start(self, sign: SignBytes, read_clock: ReadClock, secret: bytes) -> None:
        """Set the signing function, the wall clock, and the secret from which nonces are derived."""
        self._sign = sign
        self._lease = EpochLease(secret, read_clock, self._context.settings.tuning.lease_ms)
        self.enter_epoch()

    def enter_epoch(self) -> None:
        """Discard the lease and the relayed lease requests from the previous epoch."""
        settings = self._context.settings
        config, others = settings.genesis.config, settings.membership.quorum.quorum - settings.has_vote
        self.is_needed = config.fault_model is FaultModel.CRASH and config.can_change and others > 1
        self.renew_at = -_NEVER if self.is_needed else _NEVER
        self._retry_at, self._is_unanswered = -_NEVER, False
        self._lease.enter_epoch(settings.epoch, max(1, others))
        # Separate rate limits, so that clients cannot keep a member or an observer from its lease.
        self._for_peers = ConfirmationRelay[ReplicaIndex]()
        self._for_observers, self._for_clients = ConfirmationRelay[Any](), ConfirmationRelay[Any]()

    def has_lease(self) -> bool:
        """Return whether the replica holds a valid epoch lease or does not need a lease.

        This also requests a renewal if the lease is missing or about to expire.
        """
        if not self.is_needed:
            return True
        is_valid = self._lease.is_valid(self._context.now)
        if not is_valid or self._context.now >= self.renew_at:
            self.renew()
        if not is_valid:
            self._context.arm(LEASE_TIMER, self._context.settings.tuning.fetch_retry_ms)
        return is_valid

    def renew(self) -> None:
        """Request an epoch lease, unless a request was sent recently.

        If the previous request did not reach a quorum, peers are asked to relay the new request.
        """
        context = self._context
        if context.now >= self._retry_at:
            context.emit(Broadcast(ConfirmEpoch(self._lease.nonce(context.now), self._is_unanswered), early=True))
            self._retry_at, self._is_unanswered = context.now + context.settings.tuning.fetch_retry_ms, True

    def on_confirmation(self, sender: ReplicaIndex, message: EpochConfirmation) -> None:
        """Count a verified epoch confirmation towards this replica's lease, or relay it to its requesters."""
        context, lease = self._context, self._lease
        if not lease.is_own(message.nonce):
            self._relay(message)
        elif message.signer != context.settings.own:
            lease.add(message.signer, message.nonce)
            if lease.renew_at > self.renew_at:
                self.renew_at, self._is_unanswered = lease.renew_at, False

    # -- for other parties ----------------------------------------------------------------------------------------

    @property
    def may_confirm(self) -> bool:
        """Return whether this member may confirm its epoch.

        The member must first rule out a disk rollback, which could have erased an epoch transition.
        """
        return self._context.settings.has_vote and not self._incarnations.awaits_marks

    def confirm(self, nonce: bytes) -> EpochConfirmation:
        """Return this member's signed confirmation.

        A member confirms until it *enters* the next epoch, even after it has signed the handoff. Otherwise a member
        whose signature the handoff still needs could get neither a lease nor the transition.
        """
        settings = self._context.settings
        message = EpochConfirmation(
            settings.epoch, nonce, settings.own, self._serving.recent, b"", settings.first_schema
        )
        return replace(message, signature=self._sign(settings, message.covered(settings.domain)))

    def on_request(self, sender: ReplicaIndex, message: ConfirmEpoch) -> None:
        """Send an epoch confirmation to a peer, and forward the peer's nonce to the other members if requested."""
        context, settings = self._context, self._context.settings
        if sender == settings.own or not self.may_confirm:
            return
        context.emit(Send(sender, self.confirm(message.nonce), early=True))
        wants_relay = message.wants_relay and not settings.distrusts  # only crash-tolerant replicas need a lease
        if wants_relay and self._for_peers.admit(message.nonce, b"%d" % sender, sender, context.now):
            others = (peer for peer in settings.other_members if peer != sender)
            context.emit(*(Send(peer, ConfirmEpoch(message.nonce), early=True) for peer in others))

    def on_wanted(self, event: ConfirmationsWanted) -> None:
        """Collect epoch confirmations from all members on behalf of a client or an observer."""
        relay = self._for_observers if event.is_observer else self._for_clients
        if relay.admit(event.nonce, event.sender, event.requester, event.now):
            self._context.emit(Broadcast(ConfirmEpoch(event.nonce), early=True))
            if self.may_confirm:
                self._relay(self.confirm(event.nonce))

    def _relay(self, message: EpochConfirmation) -> None:
        emit, nonce, signer = self._context.emit, message.nonce, message.signer
        emit(*(Send(peer, message, early=True) for peer in self._for_peers.take_requesters(nonce, signer)))
        for relay in (self._for_observers, self._for_clients):
            emit(*(SendConfirmation(requester, message) for requester in relay.take_requesters(nonce, signer)))
