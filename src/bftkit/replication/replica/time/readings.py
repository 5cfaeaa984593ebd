"""Exchange signed readings of the members' wall clocks, on demand (decision 0073).

The time of a batch is the minimum of the f + 1 readings in its header, so f wrong clocks cannot move it ahead. An
origin waits for recent readings of a quorum and takes the f + 1 highest, so f Byzantine members cannot hold it back
either. Readings are not logged, and a member requests none unless it has recently made a batch.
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
"""Timer that repeats the request for clock readings while a batch is waiting for them or clients are active."""

FRESH_PERIODS = 2
"""Number of `Limits.clock_ms` periods for which readings stay fresh.

New readings are requested after one period.
"""

ACTIVE_PERIODS = 16
"""Number of `Limits.clock_ms` periods after a batch of commands during which its origin keeps the readings fresh."""

MAX_PAUSE_PERIODS = 4
"""Maximum interval between clock reading requests while peers' clocks lag the local clock, in `clock_ms` periods."""

SignBytes = Callable[[ReplicaSettings, bytes], bytes]
"""A function that signs bytes with this member's key for the given epoch."""

ReadClock = Callable[[], int]
"""A function that returns this member's wall-clock time in Unix milliseconds."""

_NEVER = 2**62


class ClockReadings:
    """Stores each member's latest clock reading.

    Names that end in `_ms` hold Unix time; names that end in `_at` hold monotonic time.
    """

    def __init__(self, context: ReplicaContext) -> None:
        self._context = context
        self.agreed_ms: int = 0
        """The agreed time of the executed state, in Unix milliseconds."""
        self.enter_epoch()

    def start(self, sign: SignBytes, read_clock: ReadClock) -> None:
        """Set this member's signing function and wall clock."""
        self._sign = sign
        self.read_clock: ReadClock = read_clock

    def on_executed(self, time_ms: int) -> None:
        """Update the agreed time after an execution or a snapshot installation."""
        self.agreed_ms = time_ms

    def enter_epoch(self) -> None:
        """Discard all clock readings, because their signatures are valid in only one epoch."""
        settings = self._context.settings
        self.period: int = settings.limits.clock_ms or Limits().clock_ms
        """Interval between clock reading requests, in milliseconds.

        The default applies if agreed time is off, because scheduled reconfigurations still need readings.
        """
        self._last: dict[ReplicaIndex, SignedReading] = {}
        self._arrived_at = [-_NEVER] * len(settings.membership)
        self._is_direct = [False] * len(settings.membership)
        """Whether each reading came directly from its signer.

        Only direct readings are relayed, to prevent loops.
        """
        self._heard_at = -_NEVER
        """Arrival time of the oldest clock reading in the most recent quorum of readings."""
        self._asked_at, self._asked_ms = -_NEVER, 0
        self._active_until = -_NEVER
        self.highest: tuple[SignedReading, ...] = ()
        """The f + 1 highest clock readings, sorted by signer as in a batch header.

        The tuple is empty until enough readings have arrived.
        """
        self.time_ms: int = 0
        """The timestamp that a new batch would have, which is the lowest reading in `highest`."""

    # -- what batches wait for ----------------------------------------------------------------------

    def keep_fresh(self, since: int) -> bool:
        """Call `refresh` for a batch of commands, and continue to request readings for the commands that may follow."""
        context = self._context
        if not context.settings.limits.clock_ms:
            return True
        if context.now >= self._active_until:
            context.arm(READINGS_TIMER, self.period)
        self._active_until = context.now + ACTIVE_PERIODS * self.period
        return context.now < self._heard_at + self.period or self.refresh(since)

    def on_timer(self) -> None:
        """Request readings once in each period while clients are active.

        A request does not wait for the previous answers, so readings arrive in each period however long the links are.
        """
        context = self._context
        if context.now < self._active_until:
            if context.now >= self._asked_at + self.period:
                self._ask(is_periodic=True)
            context.arm(READINGS_TIMER, self._asked_at + self.period - context.now)

    def refresh(self, since: int) -> bool:
        """Return whether the readings are fresh enough for a batch that started waiting at `since`.

        New readings are requested before the present ones are too old.
        """
        if self._context.now >= max(self._heard_at, self._asked_at) + self.period:
            self._ask()
        # From `since` and not from now: on slow links, the first answers could expire before the last ones arrive.
        if self._heard_at >= since - FRESH_PERIODS * self.period:
            return True
        self._context.arm(READINGS_TIMER, self.period)
        return False

    def reach(self, time_ms: int) -> bool:
        """Return whether the members' clock readings have reached `time_ms`.

        If only the local clock has reached that time, new readings are requested. The caller should try again when a
        reading arrives, or after the delay that `pause` returns.
        """
        is_early = self._asked_ms >= time_ms and self._context.now < self._asked_at + self.pause(time_ms)
        if self.time_ms < time_ms and not is_early and self.read_clock() >= time_ms:
            self._ask()
        return self.time_ms >= time_ms

    def pause(self, time_ms: int) -> int:
        """Return the delay, in milliseconds, between requests while waiting for the readings to reach `time_ms`."""
        if self._heard_at < self._asked_at:
            return self.period
        # A quorum has replied, so the local clock must be ahead.
        return min(max(time_ms - self.time_ms, 1 + self.period // 8), MAX_PAUSE_PERIODS * self.period)

    @property
    def silent(self) -> tuple[ReplicaIndex, ...]:
        """Return the members that have not answered the last clock reading request.

        The result is empty once a quorum has answered.
        """
        asked_at = self._asked_at if self._heard_at < self._asked_at else -_NEVER
        return tuple(member for member, arrived_at in enumerate(self._arrived_at) if arrived_at < asked_at)

    def behind(self, time_ms: int) -> tuple[ReplicaIndex, ...]:
        """Return the members whose latest clock reading is missing or earlier than `time_ms`."""
        members = range(len(self._arrived_at))
        return tuple(each for each in members if each not in self._last or self._last[each].time_ms < time_ms)

    # -- messages -----------------------------------------------------------------------------------

    def _ask(self, *, is_for_peer: bool = False, is_periodic: bool = False) -> None:
        # A request on behalf of a peer must not trigger more requests, or members without a quorum would loop.
        lacks_quorum = self._heard_at < self._asked_at and not is_for_peer
        message = replace(self._own_reading(asks=True), lacks_quorum=lacks_quorum, is_periodic=is_periodic)
        self._asked_at, self._asked_ms = self._context.now, message.time_ms
        # Early: a reading promises nothing that a crash could break.
        self._context.emit(Broadcast(message, early=True))

    def on_link_up(self, peer: ReplicaIndex) -> None:
        """Resend a pending clock reading request to a member that has just connected."""
        if peer in self.silent:
            self._context.emit(Send(peer, self._own_reading(asks=True), early=True))

    def on_reading(self, sender: ReplicaIndex, message: ClockReading) -> None:
        """Store another member's verified clock reading, and reply with a local reading if requested."""
        settings = self._context.settings
        if sender == settings.own or not settings.has_vote:
            return
        self._store(SignedReading(sender, message.time_ms, message.signature))
        # A Byzantine member could pass on old readings as recent ones.
        for other in () if settings.distrusts else message.others:
            if other.signer != settings.own and self._arrived_at[other.signer] <= self._context.now - self.period:
                self._store(other, is_direct=False)
        is_answered_soon = message.is_periodic and self._context.now + self.period < self._active_until
        if message.asks and (not is_answered_soon or (message.lacks_quorum and not settings.distrusts)):
            others = self._pass_on(sender) if message.lacks_quorum and not settings.distrusts else ()
            self._context.emit(Send(sender, replace(self._own_reading(asks=False), others=others), early=True))

    def _pass_on(self, peer: ReplicaIndex) -> tuple[SignedReading, ...]:
        """Return recent readings for a peer that cannot reach a quorum, and refresh them for its next attempt.

        This lets a Raft follower accept commands even if it can reach only the leader.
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
        # Keep the latest reading, not the highest: a clock that was ahead may have been corrected.
        self._last[reading.signer], self._arrived_at[reading.signer] = reading, self._context.now
        self._is_direct[reading.signer] = is_direct
        self._heard_at = sorted(self._arrived_at)[-quorum.quorum]
        if len(self._last) >= quorum.clocks:
            highest = sorted(self._last.values(), key=attrgetter("time_ms"))[-quorum.clocks :]
            self.highest, self.time_ms = tuple(sorted(highest, key=attrgetter("signer"))), highest[0].time_ms
