"""Maintain an observer's epoch lease, and relay lease requests for other observers.

With any engine, an observer accepts commits and snapshots only while it holds a lease (see `reconfig.lease`). Only a
lease proves that the observer knows all epochs, and therefore which keys it may still trust. An idle observer renews
its lease too, because it has no other evidence that it can still reach the members.
"""

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.ids import ReplicaIndex
from bftkit.core.merkle import MerkleRoot
from bftkit.protocol.reconfig.lease import ConfirmationRelay, EpochLease
from bftkit.replication.member.context import MemberContext
from bftkit.replication.member.gossip.messages import MAX_HOPS, FetchConfirmations
from bftkit.replication.member.gossip.relay_queue import RelayPath
from bftkit.replication.observer.chain import ObservedChain
from bftkit.replication.observer.evidence import FORGED
from bftkit.replication.observer.sources import VISIT_MS, Neighbour, ObserverEnvironment, Sources
from bftkit.replication.replica.messages import EpochConfirmation, snapshot_digest

RETRY_MS = 500
"""Initial delay between lease requests, which doubles after each failure up to `VISIT_MS`."""


class ObserverLease:
    """Collects signed confirmations of the newest known epoch through the neighbours."""

    def __init__(
        self, context: MemberContext, chain: ObservedChain, sources: Sources, world: ObserverEnvironment
    ) -> None:
        self._context = context
        self._chain = chain
        self._sources = sources
        self._draw = world.draw
        self._lease = EpochLease(world.secret, world.read_clock, chain.settings.tuning.lease_ms)
        self._relay = ConfirmationRelay[bytes]()
        self._enter_epoch()

    def _enter_epoch(self) -> None:
        self._config = self._chain.newest.config
        self._lease.enter_epoch(self._config.epoch, self._config.quorum.quorum)
        self._snapshots: dict[ReplicaIndex, tuple[bytes, ...]] = {}
        self._other_schema: set[ReplicaIndex] = set()
        self._asked: list[Neighbour] = []
        self._asked_at, self._attempts = self._context.now - VISIT_MS, 0

    @property
    def is_valid(self) -> bool:
        """Return whether a quorum has recently confirmed the newest known epoch."""
        return self._config is self._chain.newest.config and self._lease.is_valid(self._context.now)

    @property
    def has_other_schema(self) -> bool:
        """Return whether the observer is in its initial state and its schema differs from a correct member's."""
        return not self._chain.commits.position and len(self._other_schema) >= self._config.quorum.weak

    def confirms_snapshot(self, certificate: CheckpointCertificate, head: MerkleRoot) -> bool:
        """Return whether f + 1 members have listed a snapshot in their epoch confirmations.

        If too few have, this method also requests fresh confirmations.
        """
        digest = snapshot_digest(certificate, head)
        if sum(digest in listed for listed in self._snapshots.values()) >= self._config.quorum.weak:
            return True
        self._request()
        return False

    def update(self) -> list[tuple[bytes, EpochConfirmation]]:
        """Process the received epoch confirmations, and renew the lease if necessary.

        Returns:
            The confirmations to relay, each with the name of the observer that requested it.
        """
        if self._config is not self._chain.newest.config:
            self._enter_epoch()
        relayed, before = list[tuple[bytes, EpochConfirmation]](), self._lease.renew_at
        for neighbour, message in self._sources.take_confirmations():
            if message.epoch != self._config.epoch:
                continue
            if not self._chain.epochs.is_signed(message):
                self._sources.drop(neighbour, FORGED, is_fault=True)
            elif self._lease.is_own(message.nonce):
                known = self._lease.confirmed.get(message.signer)
                self._lease.add(message.signer, message.nonce)
                if self._lease.confirmed[message.signer] != known:
                    self._snapshots[message.signer] = message.snapshots
                if (own := self._chain.settings.first_schema) and message.first_schema not in (b"", own):
                    self._other_schema.add(message.signer)
            else:
                relayed += [(name, message) for name in self._relay.take_requesters(message.nonce, message.signer)]
        if self._lease.renew_at > before:
            self._attempts = 0
        if self._context.now >= self._lease.renew_at or not self.is_valid:
            self._request()
        return relayed

    def _request(self) -> None:
        """Request an epoch lease through the neighbour closest to the members.

        After a failed attempt, all neighbours are asked, including newly connected neighbours.
        """
        now, neighbours = self._context.now, sorted(self._sources.neighbours.values(), key=self._sources.distance)
        if neighbours and now >= self._asked_at + min(VISIT_MS, RETRY_MS << max(0, min(self._attempts - 1, 8))):
            receivers = neighbours if self._attempts else neighbours[:1]
            if self._attempts == 1:
                self._sources.hurry()
            self._asked_at, self._attempts = now, self._attempts + 1
        else:
            receivers = [each for each in neighbours if self._attempts and each not in self._asked]
        self._asked = neighbours
        for neighbour in receivers:
            self._sources.request_confirmations(neighbour, FetchConfirmations(self._lease.nonce(now)))

    def relay(self, path: RelayPath, nonce: bytes) -> None:
        """Forward another observer's lease request towards the members."""
        routes = [each for each in self._sources.neighbours.values() if each.connection.holder != path[0]]
        if routes and len(path) <= MAX_HOPS and self._relay.admit(nonce, path[0], path[0], self._context.now):
            # Not always the nearest: it may misreport its distance, or drop requests.
            route = min(routes, key=self._sources.distance) if self._draw(4) else routes[self._draw(len(routes))]
            self._sources.request_confirmations(route, FetchConfirmations(nonce, path))
