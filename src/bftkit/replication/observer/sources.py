"""Neighbour management for an observer: dial peers, claim serving slots, and replace bad sources.

An observer holds a slot at a few sources. Every few seconds it also *visits* (briefly connects to) another address;
every second visit goes to a member. If the visited node has blocks that no source delivers in time, the observer claims
a slot there. This single rule handles every kind of isolation: sources that withhold or delay blocks, and observers
that only follow each other.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol, TypeVar

import msgspec

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.fair_share import of_busiest_authority
from bftkit.core.merkle import MerkleRoot
from bftkit.core.quorum import Quorum
from bftkit.errors import MalformedMessage
from bftkit.protocol.reconfig.lease import RELAYED_PER_SECOND
from bftkit.replication.member.context import MemberContext, Verifier
from bftkit.replication.member.effects import Connection
from bftkit.replication.member.gossip.effects import CloseGossip, DialSource, SendGossip
from bftkit.replication.member.gossip.messages import (
    MAX_HOPS,
    TO_OBSERVER,
    BeginVisit,
    ClaimSlot,
    FetchConfirmations,
    FetchSupply,
    Have,
    Reached,
    Referral,
    SignedRoot,
    SlotState,
    Supply,
)
from bftkit.replication.member.history.backfill import Senders
from bftkit.replication.observer.chain import ObservedChain
from bftkit.replication.replica.messages import (
    EpochConfirmation,
    FetchHistory,
    FetchSnapshot,
    HistoryPage,
    SnapshotChunk,
)

SOURCES = 3
"""Number of sources that an observer keeps, of which at most one is a member.

The same number limits concurrent visits to other nodes.
"""

TICK_MS = 250
VISIT_MS = 4_000
"""Maximum interval between visits, which are brief connections to other potential sources.

The interval starts at `TICK_MS` and doubles while the current sources are healthy.
"""

DELIVERY_TIMEOUT_MS = 1_500
"""Timeout for the sources to deliver the blocks that a neighbour has announced."""

SILENCE_MS = 10_000
"""Timeout after which a neighbour is replaced if it is silent or has not answered a request."""

BACKOFF_MS = 1_000
MAX_BACKOFF_MS = 64_000
"""Maximum delay before an address is redialled.

The delay starts at `BACKOFF_MS` and doubles with each fault.
"""

MAX_UNSOLICITED = 4_096
"""Maximum burst of unsolicited messages from a neighbour, which may also send one per millisecond."""

MAX_REFERRERS = 16
"""Number of neighbours whose latest referrals are kept.

Each list is used equally often, so none can dominate.
"""

MAX_BACKOFF_ENTRIES = 1_024
"""Maximum number of entries in each backoff table: one for addresses and one for faulty neighbours."""

_K = TypeVar("_K")
_V = TypeVar("_V")


class SignedAddress(Protocol):
    """A verified address record."""

    @property
    def public_key(self) -> bytes:
        """Return the public key that signed the record."""

    @property
    def counter(self) -> int:
        """Return the sequence number that orders records signed by the same key."""

    @property
    def client_address(self) -> str:
        """Return the address that observers dial, or an empty string if the node has none."""


class ObserverEnvironment(msgspec.Struct, frozen=True, kw_only=True):
    """An observer's identity and seed addresses, and the functions that its driver provides."""

    verifier: Verifier
    draw: Callable[[int], int]
    """A function that, given `n`, returns a random integer in `range(n)`."""
    secret: bytes
    """Secret random bytes from which epoch lease nonces are derived."""
    read_clock: Callable[[], int]
    """Returns the wall clock in Unix milliseconds."""
    public_key: bytes
    record: bytes
    """The observer's encoded address record, or empty bytes if the observer accepts no gossip connections."""
    open_record: Callable[[bytes], SignedAddress | None]
    """A function that decodes an address record, or returns None if the record is malformed or forged."""
    seeds: tuple[str, ...]
    members: tuple[str, ...] = ()
    """Member addresses from the configuration."""
    discovers: bool = True
    """Whether the observer dials discovered addresses in addition to its seeds."""


@dataclass(eq=False)
class Neighbour:
    """A member or an observer that this observer has dialled.

    All times use the monotonic clock.
    """

    connection: Connection
    address: str
    heard_at: int | None = None
    """Time of the neighbour's last message, or None if that message arrived after the last tick."""
    root: SignedRoot | None = None
    """The last root certificate received, until it is verified."""
    page: HistoryPage | None = None
    """The last history page received, until it is verified."""
    owed_pages: int = 0
    have: Have | None = None
    has_slot: bool = False
    has_claimed: bool = False
    owes_referral: bool = True
    promised: Reached = field(default_factory=Reached)
    promised_at: int = 0
    """The time at which the neighbour's announced progress was recorded in `promised`."""
    is_ahead: bool = False
    """Whether the observer failed to reach the neighbour's announced progress in time."""
    useful_at: int = 0
    needed_until: int = 0
    """Time until which the connection stays open for requests in flight."""
    unsolicited: int = 0
    """Number of recent announcements and surplus confirmations."""
    request: FetchSupply | FetchSnapshot | None = None
    requested_at: int = 0
    announced_epoch: int = 0
    """The epoch that the neighbour had announced when `request` was sent."""
    answer: Supply | SnapshotChunk | None = None
    """The response to `request`, while it is awaiting verification."""
    owed_confirmations: int = 0
    """Number of epoch confirmations that the neighbour may still send.

    The number is limited because each confirmation costs a signature verification.
    """
    took_ms: int = 0
    waited_ms: int = 0
    """Decaying sum of the neighbour's recent response times.

    `took_ms` is the latest response time.
    """
    offer: tuple[CheckpointCertificate, MerkleRoot] | None = None
    """The snapshot that the neighbour offered instead of its log."""


def put_bounded(table: dict[_K, _V], key: _K, value: _V, most: int) -> None:
    """Insert `key` as the newest entry, and evict the oldest entry if the table exceeds `most` entries."""
    table.pop(key, None)
    table[key] = value
    if len(table) > most:
        del table[next(iter(table))]


class Sources:
    """Manages an observer's outgoing connections and known peer addresses."""

    def __init__(self, context: MemberContext, chain: ObservedChain, world: ObserverEnvironment) -> None:
        self._context = context
        self._chain = chain
        self._world = world
        self.neighbours: dict[Connection, Neighbour] = {}
        self.faults: int = 0
        """Number of times that a neighbour was dropped for sending invalid data or withholding data."""
        self.was_in_sync: bool = False
        """Whether the observer has ever caught up with a neighbour, not counting empty and isolated observers."""
        self._keeps_guests_until = 0
        self._confirmations: list[tuple[Neighbour, EpochConfirmation]] = []
        self._referred: dict[bytes, dict[bytes, SignedAddress]] = {}
        """The address records in each neighbour's latest referral, keyed by their encoding."""
        self._members: dict[bytes, tuple[SignedAddress, bytes]] = {}
        """The newest address record for each member and its encoded form, by public key."""
        self._redial_at: dict[str, int] = {}
        self._banned: dict[bytes, tuple[int, int]] = {}
        """The expiry time and duration of the ban on each faulty neighbour, by `identity`."""
        self._pause_ms, self._visit_at, self._visits_member = TICK_MS, context.now, False
        self._settled = self._settling = self._settles_at = 0
        """The executed positions one and two periods ago.

        A source below `_settled` is lagging or withholding.
        """

    # -- accessors --------------------------------------------------------------------------------

    @property
    def placed(self) -> list[Neighbour]:
        """Return the neighbours that serve this observer."""
        return [each for each in self.neighbours.values() if each.has_slot]

    @property
    def names(self) -> list[str]:
        """Return the names of the neighbours that serve this observer."""
        return [each.connection.holder.decode() for each in self.placed]

    @property
    def known(self) -> list[str]:
        """Return the addresses of the members and the sources, which can serve as seeds after a restart."""
        return list(dict.fromkeys((*self._member_addresses(), *(each.address for each in self.placed))))

    @property
    def member_records(self) -> list[bytes]:
        """Return the encoded address records of the members."""
        return [encoded for _, encoded in self._members.values()]

    def _member_addresses(self) -> list[str]:
        return list(filter(None, (*(each.client_address for each, _ in self._members.values()), *self._world.members)))

    def _is_member_key(self, key: bytes) -> bool:
        return any(member.public_key == key for member in self._chain.newest.config.members)

    def is_member(self, neighbour: Neighbour) -> bool:
        """Return whether a neighbour is a member of the newest known epoch."""
        return self._is_member_key(neighbour.connection.public_key)

    def identity(self, connection: Connection) -> bytes:
        """Return a stable identity for the node at the other end of a connection.

        A member is identified by its public key. An observer is identified by the name in its certificate, because it
        can generate new keys at will.
        """
        return connection.public_key if self._is_member_key(connection.public_key) else connection.holder

    @property
    def is_behind(self) -> bool:
        """Return whether the observer lags behind its neighbours.

        Announcements may be false, so they count only if they are backed by a certificate, f + 1 members or all
        sources.
        """
        chain, placed = self._chain, self.placed
        members = sum(each.is_ahead and self.is_member(each) for each in self.neighbours.values())
        sources = sum(each.is_ahead for each in placed)
        config = chain.newest.config
        is_certified = max(chain.checkpoints.newest, chain.newest.start.position) > chain.commits.executing
        is_vouched = members >= Quorum.of(config.fault_model, len(config.members)).weak
        return bool(members or sources) and (is_certified or is_vouched or sources == len(placed))

    def distance(self, neighbour: Neighbour) -> int:
        """Return the number of observer hops to a member through `neighbour`, as reported by that neighbour."""
        return 0 if self.is_member(neighbour) else MAX_HOPS if neighbour.have is None else max(1, neighbour.have.hops)

    # -- connections ------------------------------------------------------------------------------

    def connect(self, connection: Connection, address: str) -> None:
        """Register a connection that was opened for a `DialSource` effect."""
        who = self.identity(connection)
        is_banned = who in self._banned and self._context.now < self._banned[who][0]
        if is_banned or connection.public_key == self._world.public_key or who in map(self.identity, self.neighbours):
            self._context.effects.append(CloseGossip(connection, "the connection is not needed"))
            return
        guests = [each for each in self.neighbours.values() if not each.has_slot]
        # A pending claim at a member does not count as a visit, because that member may never grant a slot.
        visited = [each for each in guests if not (each.has_claimed and self.is_member(each))]
        self.neighbours[connection] = added = Neighbour(connection, address)
        self.send(added, BeginVisit(self._world.record))
        if len(visited) >= SOURCES:
            self.drop(visited[0], "the visit is over")

    def disconnect(self, connection: Connection) -> None:
        """Unregister a closed connection."""
        neighbour = self.neighbours.pop(connection, None)
        if neighbour is not None and neighbour.has_slot:
            self.hurry()

    def drop(self, neighbour: Neighbour, reason: str, *, is_fault: bool = False) -> None:
        """Close the connection to a neighbour, and ban the neighbour temporarily if `is_fault` is set."""
        connection, now = neighbour.connection, self._context.now
        if connection in self.neighbours:
            self.disconnect(connection)
            self._context.effects.append(CloseGossip(connection, reason, is_fault))
        if is_fault:
            until, backoff_ms = self._banned.get(self.identity(connection), (now, BACKOFF_MS))
            backoff_ms = min(MAX_BACKOFF_MS, 2 * (backoff_ms if now < until + MAX_BACKOFF_MS else BACKOFF_MS))
            put_bounded(self._banned, self.identity(connection), (now + backoff_ms, backoff_ms), MAX_BACKOFF_ENTRIES)
            put_bounded(self._redial_at, neighbour.address, now + backoff_ms, MAX_BACKOFF_ENTRIES)
            self.faults += 1

    def send(self, neighbour: Neighbour, message: Any) -> None:
        """Send a message to a neighbour."""
        self._context.effects.append(SendGossip(neighbour.connection, message))

    def request_confirmations(self, neighbour: Neighbour, request: FetchConfirmations) -> None:
        """Request epoch confirmations through a neighbour, and stay connected for the responses."""
        members = len(self._chain.newest.config.members)
        neighbour.owed_confirmations = min(neighbour.owed_confirmations + members, members * RELAYED_PER_SECOND)
        if not request.via:
            neighbour.needed_until = max(neighbour.needed_until, self._context.now + DELIVERY_TIMEOUT_MS)
        self.send(neighbour, request)

    def history_sources(self) -> Senders:
        """Return all neighbours, so that the regular visits also find the nodes that retain old blocks."""
        return {self.identity(link): partial(self._request_history, each) for link, each in self.neighbours.items()}

    def _request_history(self, neighbour: Neighbour, request: FetchHistory) -> None:
        neighbour.owed_pages += 1
        neighbour.needed_until = max(neighbour.needed_until, self._context.now + SILENCE_MS)
        self.send(neighbour, request)

    def take_confirmations(self) -> list[tuple[Neighbour, EpochConfirmation]]:
        """Remove and return the unverified epoch confirmations, each with the neighbour that sent it."""
        taken, self._confirmations = self._confirmations, []
        return taken

    def receive(self, connection: Connection, payloads: Iterable[bytes | memoryview]) -> None:
        """Decode and handle a neighbour's messages.

        Fetch responses are only stored here, and `Fetcher` verifies them later.
        """
        for payload in payloads:
            neighbour = self.neighbours.get(connection)
            if neighbour is None:
                return
            neighbour.heard_at = None
            try:
                self._take(neighbour, TO_OBSERVER.decode(payload))
            except MalformedMessage as error:
                self.drop(neighbour, f"malformed message: {error}", is_fault=True)

    def _take(self, neighbour: Neighbour, message: object) -> None:
        is_surplus = isinstance(message, EpochConfirmation) and not neighbour.owed_confirmations
        neighbour.unsolicited += is_surplus or isinstance(message, Have | SignedRoot)
        match message:
            case _ if neighbour.unsolicited > MAX_UNSOLICITED:
                self.drop(neighbour, "the neighbour exceeded its rate limit", is_fault=True)
            case Have():
                self._on_have(neighbour, message)
            case HistoryPage() if neighbour.owed_pages:
                neighbour.owed_pages -= 1
                neighbour.page = message
            case SignedRoot():
                neighbour.root = message
            case EpochConfirmation():
                if neighbour.owed_confirmations:  # a surplus is not a fault: a later epoch may have more members
                    neighbour.owed_confirmations -= 1
                    self._confirmations.append((neighbour, message))
            case Referral(records) if neighbour.owes_referral:
                self._on_referral(neighbour, records)
            case Supply() | SnapshotChunk() if neighbour.request is not None and neighbour.answer is None:
                neighbour.answer = message
            case _:
                self.drop(neighbour, "unsolicited response", is_fault=True)

    def _on_referral(self, neighbour: Neighbour, records: Sequence[bytes]) -> None:
        neighbour.owes_referral, valid = False, {}
        known = {encoded: record for some in self._referred.values() for encoded, record in some.items()}
        for encoded in records:
            record = known.get(encoded) or self._world.open_record(encoded)
            if record is not None and record.public_key != self._world.public_key:
                valid[encoded], held = record, self._members.get(record.public_key)
                if held is None or held[0].counter < record.counter:
                    self._members[record.public_key] = record, encoded
        self._members = {key: held for key, held in self._members.items() if self._is_member_key(key)}
        self._referred.pop(neighbour.connection.holder, None)
        self._referred[neighbour.connection.holder] = valid
        if len(self._referred) > MAX_REFERRERS:
            del self._referred[of_busiest_authority({name: name for name in self._referred})[0]]

    # -- serving slots ----------------------------------------------------------------------------

    def _on_have(self, neighbour: Neighbour, have: Have) -> None:
        if neighbour.have is None:
            neighbour.promised, neighbour.promised_at = have.reached, self._context.now
        neighbour.have = have
        if neighbour.has_slot:
            return
        others = self.placed
        # A new member replaces the current member source; a new observer replaces the least useful source.
        rivals = list(filter(self.is_member, others)) if self.is_member(neighbour) else None
        if have.slot is SlotState.YOURS and neighbour.has_claimed:
            neighbour.has_slot, neighbour.useful_at = True, self._context.now
            if rivals or len(others) >= SOURCES:
                worst = min(rivals or others, key=lambda each: (self.is_member(each), each.useful_at))
                self.drop(worst, "replaced by another source")
        elif have.slot is SlotState.FREE and have.reached.position >= self._settled:
            has_room = len(others) < SOURCES if rivals is None else not rivals
            if has_room:
                self._claim(neighbour)

    def _claim(self, neighbour: Neighbour) -> None:
        if not neighbour.has_claimed:
            neighbour.has_claimed, neighbour.needed_until = True, self._context.now + BACKOFF_MS
            self.send(neighbour, ClaimSlot())

    def tick(self, *, is_busy: bool) -> None:
        """Evaluate all neighbours, and visit another potential source if a visit is due.

        If `is_busy` is true, the observer is causing its own lag, so the lag triggers no claim for a serving slot.
        """
        now = self._context.now
        if now >= self._settles_at:
            self._settles_at = now + VISIT_MS
            self._settled, self._settling = self._settling, self._chain.commits.executed
        if self._chain.why_unavailable():
            self._settled = self._settling = 0  # those positions may be invalid
        for neighbour in list(self.neighbours.values()):
            self._judge(neighbour, is_busy=is_busy)
        if not self.neighbours:
            self.hurry()
        if now >= self._visit_at:
            self._visit()
            self._visit_at = now + self._pause_ms // 2 + self._world.draw(self._pause_ms)
            self._pause_ms = min(VISIT_MS, 2 * self._pause_ms)

    def _judge(self, neighbour: Neighbour, *, is_busy: bool) -> None:
        now, have, reached = self._context.now, neighbour.have, self._chain.reached
        neighbour.waited_ms = neighbour.waited_ms * 7 // 8
        neighbour.unsolicited = max(0, neighbour.unsolicited - TICK_MS)
        if neighbour.heard_at is None:
            neighbour.heard_at = now
        is_awaited = neighbour.request is not None and neighbour.answer is None
        if now - (neighbour.requested_at if is_awaited else neighbour.heard_at) > SILENCE_MS:
            self.drop(neighbour, "the neighbour is not responding", is_fault=True)
        elif have is None:
            return
        elif neighbour.has_slot and have.reached.position < self._settled and not have.reached.exceeds(reached):
            self.drop(neighbour, "the source is lagging or withholding blocks")
        elif not neighbour.promised.exceeds(reached):
            neighbour.is_ahead = now - neighbour.promised_at > DELIVERY_TIMEOUT_MS
            self.was_in_sync |= neighbour.promised.position > 0 or self.distance(neighbour) < MAX_HOPS
            neighbour.promised, neighbour.promised_at = have.reached, now
            is_needed = now < max(neighbour.needed_until, self._keeps_guests_until) or not self.placed
            if not (neighbour.has_slot or neighbour.is_ahead or is_needed):
                self.drop(neighbour, "the visit is over")
        elif now - neighbour.promised_at > DELIVERY_TIMEOUT_MS:
            neighbour.is_ahead = True
            if not is_busy:
                self._claim(neighbour)

    # -- visits -----------------------------------------------------------------------------------

    def hurry(self) -> None:
        """Speed up the search for alternative block sources, starting with a member."""
        if self._pause_ms == VISIT_MS:
            self._visits_member = False
        self._pause_ms, self._visit_at = TICK_MS, min(self._visit_at, self._context.now + TICK_MS)

    def keep_guests(self, for_ms: int) -> None:
        """Keep visited neighbours connected for `for_ms` milliseconds, as alternative routes for client requests."""
        self._keeps_guests_until = self._context.now + for_ms

    def _visit(self) -> None:
        world, now = self._world, self._context.now
        self._visits_member = not self._visits_member
        connected = {each.address for each in self.neighbours.values()}

        def usable(addresses: Iterable[str]) -> list[str]:
            return [one for one in addresses if one and one not in connected and self._redial_at.get(one, now) <= now]

        lists = [usable(world.seeds)]
        if world.discovers:
            members = usable(self._member_addresses())
            lists += [usable(record.client_address for record in some.values()) for some in self._referred.values()]
            is_first = not self._redial_at  # the seed comes first: the members may be out of reach
            lists = [members] if members and ((self._visits_member and not is_first) or not any(lists)) else lists
            if referrers := [each for each in self.neighbours.values() if not each.owes_referral]:
                referrer = referrers[world.draw(len(referrers))]
                referrer.owes_referral = True
                self.send(referrer, BeginVisit(world.record))
        if lists := list(filter(None, lists)):
            addresses = lists[world.draw(len(lists))]
            address = addresses[world.draw(len(addresses))]
            put_bounded(self._redial_at, address, now + BACKOFF_MS, MAX_BACKOFF_ENTRIES)
            self._context.effects.append(DialSource(address))
