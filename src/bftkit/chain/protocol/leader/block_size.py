"""How many bytes a leader should offer.

Its blocks that are not ordered yet should take as long to send as `pace.py` advises. It assumes the rate of the recent
leaders, unless its own blocks have shown another. After each timeout of a stall it offers half.
"""

from typing import NamedTuple

from bftkit.chain.formats.slices import WHOLE_BYTES
from bftkit.chain.formats.state import ChainState
from bftkit.chain.protocol.leader.pace import Pace
from bftkit.chain.protocol.settings import Settings
from bftkit.chain.protocol.spreading.route import Route

TIMED_BYTES = 2 * WHOLE_BYTES
"""The least that is wanted outside a stall. The transfer of a much shorter block cannot be timed."""

MAX_HALVINGS = 4
"""How often the timeouts of a stall halve what is wanted."""

MAX_GROWTH = 4
"""By which factor a fast block lets the next one exceed it."""

SAFE_SHARE = 0.45
"""The part of the timeout that a block may take. After the term, two blocks must fit."""


class _OwnBlock(NamedTuple):
    size: int
    """The bytes that were open with it."""
    took_ms: int
    is_of_this_turn: bool


class BlockSize:
    """What one validator wants to offer when it leads."""

    def __init__(self, settings: Settings, pace: Pace, route: Route) -> None:
        self._settings = settings
        self._pace = pace
        self._route = route
        self._last: _OwnBlock | None = None
        self._missed_timeout_ms = 0
        """The timeout that a long block of this leader has missed, until one has been fast again."""
        self._timeouts = 0
        """The number of leaders that have been late since the last ordered block."""

    def _open_blocks(self, state: ChainState) -> int:
        """Return how many blocks share a leader's uplink. If the leader changes with each block, that is only one."""
        engine = self._settings.installed(state.engine.name)
        return self._settings.genesis.depth if engine is None or engine.extends is None else 1

    def open_bytes(self, state: ChainState) -> int:
        """Return the total of its payloads that may be unordered at a time."""
        pace = self._pace
        most = self._open_blocks(state) * state.parameters.max_payload_bytes
        fitting = self._route.fitting_bytes(pace.transfer_ms, state) if pace.ms_per_byte else most
        if self._last is not None:
            fitting = self._corrected(fitting, self._last)
        return max(TIMED_BYTES, min(most, int(fitting)))

    def _corrected(self, usual_bytes: float, last: _OwnBlock) -> float:
        """Return more than usual if this turn's last block was fast, and less if this leader is slower than others."""
        pace = self._pace
        transfer_ms = max(1, last.took_ms - pace.fixed_ms)
        if last.is_of_this_turn:  # the link may have become slower since an earlier one
            usual_bytes = max(usual_bytes, last.size * min(MAX_GROWTH, pace.transfer_ms / transfer_ms))
        if pace.timeout_ms >= 2 * self._missed_timeout_ms:
            return usual_bytes  # it has not been late, or the others have needed more time too
        return min(usual_bytes, last.size * (SAFE_SHARE * pace.timeout_ms - pace.fixed_ms) / transfer_ms)

    def wanted_bytes(self, state: ChainState) -> int:
        """Return the length that its next payload should have."""
        share = max(TIMED_BYTES, self.open_bytes(state) // self._open_blocks(state))
        return max(1, min(share, state.parameters.max_payload_bytes) >> min(self._timeouts, MAX_HALVINGS))

    def is_full(self, length: int, state: ChainState) -> bool:
        """Return whether a payload is about as long as this validator would make it."""
        return 5 * length >= 3 * self.wanted_bytes(state)

    def on_block(self) -> None:
        """End a stall."""
        self._timeouts = 0

    def on_timeout(self) -> None:
        """Note that a leader has been late."""
        self._timeouts += 1

    def on_own_block(self, size: int, took_ms: int, *, was_late: bool = False) -> None:
        """Note how long an own block has needed, given the bytes that were open with it."""
        if size <= WHOLE_BYTES:
            return
        self._last = _OwnBlock(size, took_ms, is_of_this_turn=True)
        if was_late:
            self._missed_timeout_ms = self._pace.timeout_ms
        elif MAX_GROWTH * (took_ms - self._pace.fixed_ms) <= self._pace.transfer_ms:
            self._missed_timeout_ms = 0

    def on_turn_ended(self) -> None:
        """Note that another validator may lead."""
        if self._last is not None and self._last.is_of_this_turn:
            self._last = self._last._replace(is_of_this_turn=False)
