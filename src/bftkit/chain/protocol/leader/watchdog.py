"""When a leader is replaced, under every engine.

Normally a leader leaves by itself: once its term is over, its next block ends the epoch, and the next epoch has another
leader. Otherwise a validator *suspects* the leader, and the engine replaces a leader that enough validators suspect.
There are two reasons:

1. **It is late.** A clock runs while a block is due (`demand.py`), and the leader is late when that clock reaches the
   timeout (`pace.py`). Within the term, each ordered block that counts sets the clock back. After the term, nothing
   does, so a turn ends about one timeout after the term. Each leader starts at zero.
2. **It is absent.** It abstains, or it is disconnected or unable to lead while a block may be needed. To wait would be
   pointless. If leaders change with each block, one that has fallen silent counts too.

The chain's state keeps no record of absent leaders. It would have to expire, and a proposer on an idle chain could mark
all others as absent.
"""

from collections import Counter
from collections.abc import Sequence

from msgspec import Struct

from bftkit.chain.formats.block import Block, FinalBlock
from bftkit.chain.formats.state import ChainState
from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.epoch.epoch import Epoch
from bftkit.chain.protocol.epoch.ordering import Ordering
from bftkit.chain.protocol.leader.block_size import BlockSize
from bftkit.chain.protocol.leader.demand import Demand
from bftkit.chain.protocol.leader.stopwatch import Stopwatch, Wait
from bftkit.chain.protocol.peers import Peers
from bftkit.chain.protocol.spreading.arrivals import Arrivals
from bftkit.chain.protocol.spreading.route import Route
from bftkit.chain.protocol.timers import Timer

MAX_SKIPPED_VIEW = 1_000_000
"""The view from which a disconnected leader gets the timeout too. Otherwise an attacker that cuts links could end one
view in each round trip, until the engine has no numbers left and its last leader cannot be replaced."""


class _Turn(Struct, frozen=True):
    """One leader's time in one term. It outlasts an epoch that ends within the term."""

    serial: int
    view: int
    leader: bytes | None


class Watchdog:
    """Judges the leaders for one validator."""

    def __init__(
        self, context: Context, state: ChainState, peers: Peers, arrivals: Arrivals, route: Route, demand: Demand
    ) -> None:
        self._settings = context.settings
        self._clock = context.clock
        self._timers = context.timers
        self._peers = peers
        self._demand = demand
        self._stopwatch = Stopwatch(context, arrivals, route)
        self._pace = context.pace
        self.size: BlockSize = self._stopwatch.size
        self._term_serial = state.handoff.serial
        self._term_began_at = self._clock.now
        self._turn = _Turn(state.handoff.serial, 0, None)
        self._overtime_ms = 0
        """How long the clock has run after the term, for the earlier blocks of this turn."""
        self._height = state.height
        """The last block that is ordered. The *wait* for the next one ends with that block, or with the turn."""
        self._wait_began_at = self._clock.now
        self._last_ended_at = self._clock.now
        """When the last wait has ended with a block, or with a timeout."""
        self._due_since: int | None = None
        """Since when this validator has known that the block is due."""
        self._started_at = self._clock.now
        """Since when the clock counts in that case."""
        self._asked_at: int | None = None
        """When this validator has begun to call `propose` for that block, as the leader has had to."""
        self._suspected_at: int | None = None
        """When the engine was last told in this wait."""
        self.is_stalled: bool = False
        """Whether the timeout has expired for the block that is due, in this view or in an earlier one."""
        self.suspected: Counter[bytes] = Counter()
        """The number of times that each validator has been suspected."""

    @property
    def timeout_ms(self) -> int:
        """How long a leader may take now."""
        return self._pace.timeout_ms

    @property
    def is_running(self) -> bool:
        """Whether a block is due from a leader."""
        return self._due_since is not None

    # --- The term ----------------------------------------------------------------------------------------------------

    def on_new_epoch(self, state: ChainState) -> None:
        """Begin a new term, unless the last epoch has ended within its term."""
        for key in [key for key in self.suspected if key not in state.validators]:
            del self.suspected[key]
        if self._term_serial != state.handoff.serial:
            self._term_serial = state.handoff.serial
            self._term_began_at = self._clock.now

    def is_term_over(self) -> bool:
        """Return whether the leader's next block should end its term, by this node's monotonic clock."""
        return self._clock.now - self._term_began_at >= self._settings.genesis.term_ms

    def is_grace_over(self, state: ChainState) -> bool:
        """Return whether a block that does not end the term comes too late: a timeout after it, or if it is 0."""
        if self._settings.genesis.term_ms == 0:
            return True
        return self._clock.now >= self._term_ends_at(state) + self.timeout_ms

    def _term_ends_at(self, state: ChainState) -> int:
        """Return the latest time at which a correct leader's term ends."""
        began_at = self._term_began_at
        if state.height < self._settings.genesis.initial_height and self._peers.reconnected_at:
            began_at = max(began_at, self._peers.reconnected_at)  # a new chain waits for a quorum to start
        return began_at + self._settings.genesis.term_ms

    # --- The two reasons ---------------------------------------------------------------------------------------------

    def watch(self, state: ChainState, epoch: Epoch, *, can_take_block: bool) -> bool:
        """Suspect the leader if there is a reason, and return whether the engine has been told.

        Args:
            state: The state after the last final block.
            epoch: The running epoch.
            can_take_block: Whether this validator's application has caught up. Otherwise the delay may be its own.
        """
        ordering = epoch.ordering
        if ordering.ordered.height != self._height:
            candidate = epoch.proposals.candidates.get(ordering.ordered.hash)
            self._on_block(state, epoch, ordering.ordered.height, None if candidate is None else candidate.block)
        turn = _Turn(state.handoff.serial, ordering.view, ordering.leader)
        if turn != self._turn:
            self._begin_turn(state, epoch, turn)
        due_at = self._demand.schedule_due_block(state, epoch)
        if not can_take_block:
            due_at = None
        self._timers.cancel(Timer.LEADER, Timer.SUSPICION)
        if ordering.leader is None:
            return False  # a view that no quorum has reached cannot fail, or one validator could stay a view ahead
        is_late = self._time_leader(state, due_at)
        if is_late or self.is_absent(state, ordering, is_block_due=due_at is not None):
            return self._suspect(ordering, ordering.leader)
        return False

    def _time_leader(self, state: ChainState, due_at: int | None) -> bool:
        """Return whether the leader is late, given the earliest time at which it could have proposed a due block."""
        now = self._clock.now
        if due_at is None:
            self._due_since = None
            self.is_stalled = False
            return False
        if self._due_since is None:
            self._due_since = now
            self._asked_at = self._demand.asked_at
        self._due_since = max(self._due_since, due_at)
        # A validator notices work only after a tick, which the leader must not gain again and again after its term.
        is_backdated = not self._demand.was_idle and due_at >= self._term_ends_at(state) - self._settings.tick_ms
        self._started_at = max(due_at, self._due_since - self._settings.tick_ms) if is_backdated else self._due_since
        late_at = self._started_at + self.allowance_ms()
        self._timers.set(Timer.LEADER, late_at)
        if now >= late_at:
            self.is_stalled = True
        return now >= late_at

    def allowance_ms(self) -> int:
        """Return how long the clock may run for the block that is due."""
        return self.timeout_ms - self._overtime_ms

    def has_little_time_left(self, block: Block) -> bool:
        """Return whether the leader has nearly used up its turn, and so must not delay a block's certificate too."""
        ticks = 1 if block.header.ends_term else 2
        return self.allowance_ms() < ticks * self._settings.tick_ms

    def on_certificate_delayed(self, delay_ms: int, state: ChainState) -> None:
        """Count the wait for the leader as the collector of the votes, as far as it came after the term."""
        self._overtime_ms += max(0, min(delay_ms, self._clock.now - self._term_ends_at(state)))

    def is_absent(self, state: ChainState, ordering: Ordering, *, is_block_due: bool) -> bool:
        """Return whether the leader is known to be unable to propose, although a block may be needed."""
        if ordering.leader is None or ordering.view >= MAX_SKIPPED_VIEW:
            return False
        abstaining = self._peers.abstaining(state)
        if ordering.leader in abstaining:
            return True
        may_have_work = self._demand.may_have_work and ordering.ordered.height == state.height
        if not (is_block_due or may_have_work or abstaining):
            return False
        is_away = self._peers.is_cut_off(ordering.leader) or self._peers.cannot_lead(ordering.leader)
        if not is_away and ordering.names_parents:  # it would cost a timeout in every few blocks
            is_away = self._peers.is_frozen(ordering.leader, self._settings.installed(state.engine.name))
        return is_away

    def _suspect(self, ordering: Ordering, leader: bytes) -> bool:
        """Tell the engine, at most once in a tick, and return whether it has been told."""
        if self._suspected_at is None:
            self.suspected[leader] += 1
        elif self._clock.now < (again_at := self._suspected_at + self._settings.tick_ms):
            self._timers.set(Timer.SUSPICION, again_at)
            return False
        self._suspected_at = self._clock.now
        ordering.suspect()
        return True

    # --- The end of a wait -------------------------------------------------------------------------------------------

    def on_final(self, blocks: Sequence[FinalBlock], before: ChainState, epoch: Epoch | None) -> None:
        """End the wait for a block that has become final before it was ordered here. The epoch may end with it."""
        last = blocks[-1].block
        if epoch is not None and last.height > self._height:
            self._on_block(before, epoch, last.height, last)

    def _on_block(self, state: ChainState, epoch: Epoch, height: int, block: Block | None) -> None:
        now = self._clock.now
        if self._due_since is not None:
            self._overtime_ms += max(0, now - max(self._started_at, self._term_ends_at(state)))
            if block is not None:
                self._stopwatch.on_ordered(block, self._wait(epoch, block), state, epoch)
        self._height = height
        self._last_ended_at = now
        self.is_stalled = False
        self.size.on_block()
        self._begin_wait()

    def _begin_turn(self, state: ChainState, epoch: Epoch, turn: _Turn) -> None:
        if self._due_since is not None:
            # The others' clocks may have expired just before this one.
            has_timed_out = 2 * (self._clock.now - self._started_at) >= self.allowance_ms()
            if has_timed_out or self._suspected_at is None:  # an absent leader has shown nothing
                wait = self._wait(epoch, None)
                self._stopwatch.on_view_ended(self._turn.view, wait, state, epoch, has_timed_out=has_timed_out)
            if has_timed_out:
                self.size.on_timeout()
                self._last_ended_at = self._clock.now
        self._stopwatch.begin_turn(turn.leader, state)
        self._turn = turn
        self._overtime_ms = 0
        self._begin_wait()

    def _begin_wait(self) -> None:
        self._wait_began_at = self._clock.now
        self._due_since = None
        self._suspected_at = None

    def _wait(self, epoch: Epoch, block: Block | None) -> Wait:
        """Return how long the leader has had for a block, also for its `propose` and in its pipeline."""
        began_at = self._clock.now if self._due_since is None else self._due_since
        if self._asked_at is not None:
            began_at = min(began_at, max(self._asked_at, self._wait_began_at))
        candidate = None if block is None else epoch.proposals.candidates.get(block.hash)
        if candidate is not None and candidate.view == self._turn.view:
            began_at = min(began_at, candidate.arrived_at)
        leader_ms = max(0, self._clock.now - began_at)
        cycle_ms = None if self._demand.was_idle else self._clock.now - self._last_ended_at
        return Wait(leader_ms, cycle_ms, self._overtime_ms)
