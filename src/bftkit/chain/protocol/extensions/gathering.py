"""Wait for the extensions of the last final block, ask for those that are missing, and choose those for `propose`.

Silence alone never ends the wait, because the correct validators are a quorum. A leader goes on without a quorum only
if some validator has an *excuse*: it has no extension, a refused one, or has left with that block. Byzantine validators
can give excuses too, so unless those rule a quorum out, the others get several timeouts first.

Under CometBFT's rules, an application may refuse every block without a quorum, and cannot judge an extension again once
it has committed that block. If it has refused a correct validator's data, which those rules forbid, the chain would
halt. Only if a leader has proof of that, and its block has failed, does it treat the refused extensions like late ones.

The leader timeout grows to three times what the leaders need (`leader/pace.py`), which includes these waits. So they
must stay below a third of it, or each would lengthen the next without end.
"""

from collections.abc import Collection
from dataclasses import dataclass

from bftkit.chain.formats.extensions import OVERHEAD_BYTES, ExtensionRules, Extensions
from bftkit.chain.formats.state import ChainState
from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.extensions.pool import ExtensionPool, Verdict
from bftkit.chain.protocol.finality.votes import Votes
from bftkit.chain.protocol.peers import Peers
from bftkit.chain.protocol.settings import TICKS_PER_TIMEOUT
from bftkit.chain.protocol.timers import Timer

PATIENT_TIMEOUTS = 3
"""For how many configured leader timeouts a chain waits for the other validators after an excuse."""

ANSWER_DIVISOR = 8
"""The fraction (1/N) of a grown leader timeout for which a node waits for answers. A leader may wait twice."""

PAYLOAD_DIVISOR = 2
"""The fraction (1/N) of the payload limit above which the longest extensions are left out, if a quorum remains."""


@dataclass(slots=True)
class _Wait:
    """This node's wait for the extensions of one block."""

    began_at: int | None = None
    """Since when it has lacked them."""
    ask_at: int = 0
    is_ask_due: bool = False
    view: int | None = None
    """The last view in which it has waited as the leader."""
    led_at: int = 0
    patient_until: int | None = None
    """All validators set this when the chain stalls, so that each new leader need not begin again."""
    held_at: int | None = None
    """Since when the block's commit has waited."""
    released_at: int = 0
    failures: int = 0
    """How many blocks of this leader have failed under CometBFT's rules."""
    needs_refused: bool = False
    """Whether refused extensions count, because a block of this leader has failed without a correct validator's."""


class Gathering:
    """What a leader does about extensions that it lacks."""

    def __init__(
        self, context: Context, rules: ExtensionRules, pool: ExtensionPool, peers: Peers, votes: Votes
    ) -> None:
        self._settings = context.settings
        self._clock = context.clock
        self._timers = context.timers
        self._outputs = context.outputs
        self._pace = context.pace
        self._rules = rules
        self._pool = pool
        self._peers = peers
        self._votes = votes
        self._wait = _Wait()
        self._silent: dict[bytes, int] = {}
        """The validators for which this node has waited in vain as a leader, and that have sent no extension since.

        Each has the last block that its application had committed then.
        """

    def advance(self) -> None:
        """Note that another block is final."""
        self._wait = _Wait()
        self._timers.cancel(Timer.EXTENSIONS)

    def on_heard(self, key: bytes) -> None:
        """Note that a validator has sent an extension, even a late one, so that it is worth patience again."""
        self._silent.pop(key, None)

    def on_block_failed(self, last_height: int) -> None:
        """Note that this leader has made no acceptable block with the extensions that it had for a height."""
        if self._rules.as_cometbft and last_height == self._pool.last.height:
            self._wait.failures += 1
            self._wait.needs_refused = self._has_refused_correct()

    def _has_refused_correct(self) -> bool:
        """Return whether the application has refused more data than Byzantine validators can send.

        An empty extension proves nothing, because a correct validator sends one if it has no acceptable data.
        """
        table = self._pool.last
        return table.validators.includes_correct(
            key for key in table.having(Verdict.REFUSED) if table.entries[key].data
        )

    def _progress(self, key: bytes) -> tuple[int, int]:
        """Return the last block that a peer's application has committed, and how many final ones it lacks."""
        peer = self._peers.get(key)
        if peer is None or peer.status is None:
            return 0, 0
        return peer.status.height - peer.status.vitals.backlog, peer.status.vitals.backlog

    def _stays_silent(self, key: bytes) -> bool:
        """Return whether patience is wasted on a validator. One that catches up can extend only if the chain waits."""
        if key not in self._silent:
            return False
        committed, backlog = self._progress(key)
        return not backlog or committed <= self._silent[key]

    def _applies(self, state: ChainState) -> bool:
        return state.height >= self._settings.genesis.initial_height and self._rules.applies(state.height)

    # --- What is there ------------------------------------------------------------------------------------------------

    @property
    def _counting(self) -> tuple[Verdict, ...]:
        """The verdicts with which an extension counts towards a quorum."""
        usual = Verdict.ACCEPTED, Verdict.LATE
        return (*usual, Verdict.REFUSED) if self._wait.needs_refused else usual

    def _excused(self) -> list[bytes]:
        table = self._pool.last
        return table.having(Verdict.UNUSABLE) + ([] if self._wait.needs_refused else table.having(Verdict.REFUSED))

    def _usable(self, *verdicts: Verdict) -> list[bytes]:
        keys = self._pool.last.having(*verdicts)
        if not self._rules.as_cometbft:
            return keys
        voters = set(self._votes.last_certificate().signers)
        return [key for key in keys if key in voters]

    def missing(self) -> list[bytes]:
        """List the validators whose extension, or the vote that it needs, may still come."""
        answered = {*self._usable(Verdict.PENDING, *self._counting), *self._excused()}
        return [key for key in self._pool.last.validators.keys if key not in answered]

    def _is_enough(self, keys: Collection[bytes]) -> bool:
        return self._pool.last.validators.is_quorum(keys)

    @property
    def is_waiting(self) -> bool:
        """Whether this node has needed extensions, and still has too few."""
        return self._wait.began_at is not None and not self._is_enough(self._usable(*self._counting))

    @property
    def needs_suspects(self) -> bool:
        """Whether the other validators' extensions cannot be enough, or have been too few for a tick."""
        if not self._pool.last.pending:
            return False
        accepted = self._usable(Verdict.ACCEPTED)
        if self._is_enough(accepted):
            return False
        coming = [key for key in self.missing() if self._is_present(key) and not self._pool.costs.is_suspect(key)]
        began_at = self._wait.began_at
        is_overdue = began_at is not None and self._clock.now >= began_at + self._settings.tick_ms
        return is_overdue or not self._is_enough([*accepted, *coming])

    def _is_present(self, key: bytes) -> bool:
        return key == self._settings.key or self._peers.is_present(key)

    def chosen(self, state: ChainState) -> Extensions | None:
        """Return the extensions for `propose`."""
        if not self._applies(state):
            return None
        choices = self._choices(state.parameters.max_payload_bytes // PAYLOAD_DIVISOR)
        keys = choices[self._wait.failures % len(choices)]
        if not (self._is_enough(keys) or self._rules.as_cometbft):
            return None
        table, block_hash = self._pool.last, state.certificate.block_hash
        return Extensions(table.validators, tuple(table.extension(key, block_hash) for key in sorted(keys)))

    def _choices(self, room: int) -> list[list[bytes]]:
        """List the sets that a leader tries in turn while its blocks fail.

        It cannot tell why they fail: the shortest unverified extensions may be junk, and all may be too long.
        """
        verified = self._fitting(self._usable(Verdict.ACCEPTED), room)
        if self._is_enough(verified) and self._length(verified) <= room:
            return [verified]
        keys = self._usable(Verdict.ACCEPTED, Verdict.LATE)
        if not self._is_enough(keys) and self._is_enough(with_refused := self._usable(*self._counting)):
            keys = with_refused
        unverified = [self._fitting(keys, room), keys]
        return [verified, *unverified] if self._is_enough(verified) else unverified

    def _fitting(self, keys: list[bytes], room: int) -> list[bytes]:
        """Leave out extensions while they are too long together, so that no payload fails for them.

        The longest go first, or else those that are longest for their power: many light keys could otherwise take the
        place of a heavy one. What remains is at most one extension longer than the shortest quorum, or fits.
        """
        if self._length(keys) <= room:
            return keys
        table = self._pool.last
        powers = dict(table.validators.stakes)
        by_length = sorted(keys, key=lambda key: len(table.entries[key].data), reverse=True)
        by_share = sorted(keys, key=lambda key: len(table.entries[key].data) / powers[key], reverse=True)
        rests = self._without_first(by_length, room), self._without_first(by_share, room)
        return min(rests, key=lambda rest: max(room, self._length(rest)))

    def _without_first(self, keys: list[bytes], room: int) -> list[bytes]:
        """Leave out extensions in their order until the rest fit, except for those that the quorum needs."""
        excess = self._length(keys) - room
        kept = keys
        for first in keys:
            if excess > 0 and self._is_enough(rest := [key for key in kept if key != first]):
                kept = rest
                excess -= len(self._pool.last.entries[first].data)
        return kept

    def _length(self, keys: Collection[bytes]) -> int:
        table = self._pool.last
        return OVERHEAD_BYTES * len(table.validators.keys) + sum(len(table.entries[key].data) for key in keys)

    # --- Waiting ------------------------------------------------------------------------------------------------------

    @property
    def _answer_ms(self) -> int:
        return max(self._settings.timeout_ms // 2, self._pace.timeout_ms // ANSWER_DIVISOR)

    def on_stall(self) -> None:
        """Note that the next block is overdue."""
        if self._wait.patient_until is None:
            self._wait.patient_until = self._clock.now + PATIENT_TIMEOUTS * self._settings.timeout_ms

    def await_quorum(self, state: ChainState, view: int) -> bool:
        """Return whether the leader may call `propose`, or else set the timer."""
        if not self._applies(state):
            return True
        wait = self._wait
        keys = self._usable(*self._counting)
        has_quorum = self._is_enough(keys)
        if has_quorum and not self._may_get_shorter(keys, state.parameters.max_payload_bytes):
            wait.patient_until = None
            if wait.failures or not self._is_enough(self._usable(Verdict.ACCEPTED)):
                self._schedule_ask(None)  # these may include junk or be too long, so the application may need the rest
            return True
        if wait.view != view:
            wait.view, wait.led_at = view, self._clock.now
        ends_at = wait.led_at + self._settings.tick_ms if has_quorum else self._give_up_at(state)
        if ends_at is None or self._clock.now < ends_at:
            self._schedule_ask(ends_at)
            return False
        if not has_quorum:
            self._silent = {key: self._progress(key)[0] for key in self.missing() if key != self._settings.key}
            text = f"too few validators have a usable extension for block {state.height}, so propose gets no quorum"
            self._outputs.report("few-extensions", text)
        return True

    def _may_get_shorter(self, keys: list[bytes], limit: int) -> bool:
        """Return whether a quorum's extensions fit into no payload, while others may come that would."""
        if OVERHEAD_BYTES * len(self._pool.last.validators.keys) > limit:
            return False
        return self._length(self._fitting(keys, limit)) > limit and any(map(self._is_present, self.missing()))

    def _give_up_at(self, state: ChainState) -> int | None:
        self.on_stall()
        table = self._pool.last
        unusable = self._excused()
        if not self._is_enough([key for key in table.validators.keys if key not in unusable]):
            return self._clock.now
        missing = self.missing()
        if not unusable and all(key in state.validators for key in missing):
            return None
        answered_at = self._wait.led_at + self._answer_ms
        hopeful = [key for key in table.validators.keys if key not in unusable and not self._stays_silent(key)]
        if not self._is_enough(hopeful):
            return answered_at
        return max(answered_at, self._wait.patient_until or 0)

    def await_others(self) -> bool:
        """Return whether the last final block can do without this validator's extension, or else set the timer."""
        if self._is_enough(self._usable(Verdict.ACCEPTED)):
            return True
        self._schedule_ask(None)
        return False

    @property
    def held_ms(self) -> int:
        """How long the last final block's commit has waited. That counts towards the block interval."""
        return 0 if self._wait.held_at is None else self._wait.released_at - self._wait.held_at

    def await_verdicts(self, state: ChainState, *, leads: bool) -> bool:
        """Return whether to commit the last final block, after which none can be judged, or else set the timer."""
        wait = self._wait
        if wait.held_at is None:
            wait.held_at = self._clock.now
        ends_at = wait.held_at + self._hold_ms(state, leads=leads)
        wait.released_at = self._clock.now
        if self._clock.now >= ends_at:
            return True
        self._schedule_ask(ends_at)
        return False

    def _hold_ms(self, state: ChainState, *, leads: bool) -> int:
        table = self._pool.last
        if not (leads or not self._settings.is_large(table.validators)) or not self._applies(state):
            return 0
        missing = self.missing()
        if not self._is_enough(self._usable(Verdict.ACCEPTED)):
            may_come = bool(missing or table.pending) and self._peers.is_latest(state.height)
            return self._answer_ms if may_come else 0
        is_expected = any(key in self._pool.before.entries for key in missing)
        return min(state.parameters.block_interval_ms, self._settings.tick_ms) if leads and is_expected else 0

    def _schedule_ask(self, ends_at: int | None) -> None:
        """Ask at once if nothing seems to be on its way, and otherwise only after a while."""
        wait, now = self._wait, self._clock.now
        interval_ms = self._pace.timeout_ms // TICKS_PER_TIMEOUT
        if wait.began_at is None:
            wait.began_at = now
            unprompted = {self._settings.key, *self._pool.before.having(Verdict.UNUSABLE, Verdict.REFUSED)}
            is_on_its_way = unprompted.isdisjoint(self.missing()) and len(self._pool.last.entries) > 1
            wait.ask_at = now + interval_ms if is_on_its_way else now
        if now >= wait.ask_at:
            wait.is_ask_due = True
            wait.ask_at = now + interval_ms
        self._timers.set(Timer.EXTENSIONS, min(wait.ask_at, ends_at or wait.ask_at))

    def take_asked(self) -> list[bytes]:
        """Return the validators that are to be asked now. This node may be among them."""
        is_due, self._wait.is_ask_due = self._wait.is_ask_due, False
        return self.missing() if is_due else []
