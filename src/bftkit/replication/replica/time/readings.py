"""Exchange signed readings of the members' wall clocks, on demand (decision 0073).

The time of a batch is the least of f + 1 readings in its header, so f wrong clocks cannot move it ahead. An origin
waits for recent readings of a quorum and takes the f + 1 highest, so f Byzantine members cannot hold it back either.
Readings are not logged, and members that make no batches send none.
"""

from collections.abc import Callable
from operator import attrgetter

from msgspec.structs import replace

from bftkit.core.batch import MAX_TIME_MS, SignedReading, reading_statement
from bftkit.core.epoch import Limits
from bftkit.core.ids import ReplicaIndex
from bftkit.core.outputs import Broadcast, Send
from bftkit.core.statement import statement_bytes
from bftkit.replication.replica.context import ReplicaContext
from bftkit.replication.replica.messages import ClockReading
from bftkit.replication.replica.settings import ReplicaSettings

READINGS_TIMER = "replica/readings"
"""Lets a batch that waits for readings request them again."""

FRESH_PERIODS = 2
"""Periods of `Limits.clock_ms` for which readings serve. They are requested again after the first one."""

LONGEST_PAUSE_PERIODS = 4
"""Most periods between two requests of a member whose clock has reached a time that the other clocks have not."""

SignBytes = Callable[[ReplicaSettings, bytes], bytes]
"""Returns the signature of some bytes, by the key that an epoch lists for this member."""

ReadClock = Callable[[], int]
"""Returns what the wall clock of this member shows, in Unix milliseconds."""

_NEVER = 2**62


class ClockReadings:
    """The last reading of each member. Times that end in `_ms` are Unix time, those in `_at` the monotonic clock."""

    def __init__(self, context: ReplicaContext) -> None:
        self._context = context
        self.agreed_ms: int = 0
        """The time of the executed state."""
        self.enter_epoch()

    def start(self, sign: SignBytes, read_clock: ReadClock) -> None:
        """Take the key and the wall clock of this member."""
        self._sign = sign
        self.read_clock: ReadClock = read_clock

    def on_executed(self, time_ms: int) -> None:
        """Take the time of a state that was executed or installed."""
        self.agreed_ms = time_ms

    def enter_epoch(self) -> None:
        """Forget all readings: they are signed for one epoch."""
        settings = self._context.settings
        self.period: int = settings.limits.clock_ms or Limits().clock_ms
        """Milliseconds between two requests. A scheduled change needs them also where applications have no time."""
        self._last: dict[ReplicaIndex, SignedReading] = {}
        self._arrived_at = [-_NEVER] * len(settings.membership)
        self._is_direct = [False] * len(settings.membership)
        """Whether a reading came from its signer. Others are not passed on: they could go round for ever."""
        self._heard_at = -_NEVER
        """The moment since which readings of a quorum have arrived."""
        self._asked_at, self._asked_ms = -_NEVER, 0
        self.refresh_at: int = -_NEVER if settings.limits.clock_ms else _NEVER
        """Before this moment a batch needs no call of `refresh`."""
        self.highest: tuple[SignedReading, ...] = ()
        """The f + 1 highest readings, as a header holds them; none until there are so many."""
        self.time_ms: int = 0
        """The least of them."""

    # -- what batches wait for ----------------------------------------------------------------------

    def refresh(self, since: int) -> bool:
        """Return whether the readings are recent enough for a batch that has waited since a moment.

        Request new ones before they are too old, so that no batch waits under steady load.
        """
        if self._context.now >= max(self._heard_at, self._asked_at) + self.period:
            self._ask()
        # From `since` and not from now: on slow links, the first answers could expire before the last ones arrive.
        if self._heard_at >= since - FRESH_PERIODS * self.period:
            return True
        self._context.arm(READINGS_TIMER, self.period)
        return False

    def reach(self, time_ms: int) -> bool:
        """Return whether the readings have reached a time; request new ones if only the own clock has.

        The caller tries again after `pause`, and when a reading arrives.
        """
        is_early = self._asked_ms >= time_ms and self._context.now < self._asked_at + self.pause(time_ms)
        if self.time_ms < time_ms and not is_early and self.read_clock() >= time_ms:
            self._ask()
        return self.time_ms >= time_ms

    def pause(self, time_ms: int) -> int:
        """Return the milliseconds between two requests for readings that should reach a time."""
        if self._heard_at < self._asked_at:
            return self.period
        # A quorum has answered, so it is the own clock that is ahead.
        return min(max(time_ms - self.time_ms, 1 + self.period // 8), LONGEST_PAUSE_PERIODS * self.period)

    @property
    def silent(self) -> tuple[ReplicaIndex, ...]:
        """Return the members that have not answered the last request; none once a quorum has."""
        asked_at = self._asked_at if self._heard_at < self._asked_at else -_NEVER
        return tuple(member for member, arrived_at in enumerate(self._arrived_at) if arrived_at < asked_at)

    def behind(self, time_ms: int) -> tuple[ReplicaIndex, ...]:
        """Return the members whose last reading has not reached a time."""
        members = range(len(self._arrived_at))
        return tuple(each for each in members if each not in self._last or self._last[each].time_ms < time_ms)

    # -- messages -----------------------------------------------------------------------------------

    def _ask(self, *, is_for_peer: bool = False) -> None:
        # Requests for a peer cause no further ones, or members without a quorum would keep each other busy.
        lacks_quorum = self._heard_at < self._asked_at and not is_for_peer
        message = replace(self._own_reading(asks=True), lacks_quorum=lacks_quorum)
        self._asked_at, self._asked_ms = self._context.now, message.time_ms
        # Early: a reading promises nothing that a crash could break.
        self._context.emit(Broadcast(message, early=True))

    def on_link_up(self, peer: ReplicaIndex) -> None:
        """Repeat a request that a member may have missed."""
        if peer in self.silent:
            self._context.emit(Send(peer, self._own_reading(asks=True), early=True))

    def on_reading(self, sender: ReplicaIndex, message: ClockReading) -> None:
        """Store the verified reading of another member, and answer it on request."""
        settings = self._context.settings
        if sender == settings.own or not settings.has_vote:
            return
        self._store(SignedReading(sender, message.time_ms, message.signature))
        # A Byzantine member could pass on old readings as recent ones.
        for other in () if settings.distrusts else message.others:
            if other.signer != settings.own and self._arrived_at[other.signer] <= self._context.now - self.period:
                self._store(other, is_direct=False)
        if message.asks:
            others = self._pass_on(sender) if message.lacks_quorum and not settings.distrusts else ()
            self._context.emit(Send(sender, replace(self._own_reading(asks=False), others=others), early=True))

    def _pass_on(self, peer: ReplicaIndex) -> tuple[SignedReading, ...]:
        """Return recent readings for a peer that hears no quorum, and request new ones for its next attempt.

        With Raft, a follower that reaches only the leader can take commands.
        """
        now, own = self._context.now, self._context.settings.own
        if now >= self._asked_at + self.period:
            self._ask(is_for_peer=True)
        since = now - FRESH_PERIODS * self.period
        recent = (each for each, at in enumerate(self._arrived_at) if at >= since and self._is_direct[each])
        return tuple(self._last[each] for each in recent if each not in (own, peer))

    def _own_reading(self, *, asks: bool) -> ClockReading:
        settings = self._context.settings
        time_ms = min(max(1, self.read_clock()), MAX_TIME_MS)
        signature = self._sign(settings, statement_bytes(settings.domain, reading_statement(time_ms)))
        self._store(SignedReading(settings.own, time_ms, signature))
        return ClockReading(time_ms, asks, signature)

    def _store(self, reading: SignedReading, *, is_direct: bool = True) -> None:
        settings = self._context.settings
        quorum = settings.membership.quorum
        # The last one and not the highest: a clock that was ahead may have been corrected.
        self._last[reading.signer], self._arrived_at[reading.signer] = reading, self._context.now
        self._is_direct[reading.signer] = is_direct
        self._heard_at = sorted(self._arrived_at)[-quorum.quorum]
        if settings.limits.clock_ms:
            self.refresh_at = self._heard_at + self.period
        if len(self._last) >= quorum.clocks:
            highest = sorted(self._last.values(), key=attrgetter("time_ms"))[-quorum.clocks :]
            self.highest, self.time_ms = tuple(sorted(highest, key=attrgetter("signer"))), highest[0].time_ms
