"""What a node knows about its peers: which of them it hears, how far they are, and what their clocks say."""

from dataclasses import dataclass

from msgspec.structs import replace

from bftkit.chain.formats.messages import KEY_PREFIX_BYTES, MAX_LAG_MS, Handicap, Status, has_type
from bftkit.chain.formats.protocol_number import PROTOCOL_NUMBER, mismatch, number_in_status
from bftkit.chain.formats.state import ChainState
from bftkit.chain.formats.validator_set import ValidatorSet, short
from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.timers import Clock
from bftkit.core.engine import EngineSpec
from bftkit.core.leader_schedule import PowerRotation

AWAY_AFTER_TICKS = 3
"""Number of status intervals without any bytes after which a peer counts as silent."""

FORGOTTEN_AFTER_TICKS = 8
"""Number of silent status intervals after which a peer that is not a validator is forgotten."""

CANNOT_LEAD = Handicap.KEY, Handicap.ENGINE, Handicap.LOST_LOG
"""The handicaps with which a validator can sign no block."""

MAX_OTHER_PEERS = 1_024
"""Maximum number of known peers that are not validators. A new one replaces the oldest."""


@dataclass(slots=True)
class Peer:
    """A validator, or another node that has sent its status."""

    heard: int
    """The tick of the peer's last bytes."""
    status: Status | None = None
    status_tick: int = 0
    clock_offset_ms: int | None = None
    """The peer's wall clock in that status, minus this node's monotonic clock."""
    echo_ms: int | None = None
    """The lag that the peer has measured for this node's statuses."""
    expected_height: int = 0
    """The height that a peer which keeps up had reached when it sent that status."""

    def lag_ms(self, clock: Clock) -> int | None:
        """Return the delay of the peer's last status, minus the lead of its clock."""
        if self.clock_offset_ms is None:
            return None
        return max(-MAX_LAG_MS, min(MAX_LAG_MS, clock.wall_ms - clock.now - self.clock_offset_ms))


class Peers:
    """The peers by public key. Time is counted in ticks, so that a pause of this node makes no peer look silent."""

    def __init__(self, context: Context, validators: ValidatorSet) -> None:
        self._settings = context.settings
        self._clock = context.clock
        self._outputs = context.outputs
        self._own = context.settings.key
        self._peers: dict[bytes, Peer] = {}
        self._tick = 0
        self.connected: dict[bytes, None] = {}
        """The peers to which the transport is connected."""
        self.named: frozenset[bytes] = frozenset()
        """Those that are not strangers."""
        self.sentries: tuple[bytes, ...] = ()
        """Those through which this node reaches all others, if it is hidden."""
        self.is_online: bool = True
        """Whether a peer could connect."""
        self._foreign: dict[bytes, None] = {}
        """The connected peers whose last status had another protocol number."""
        self.expected_height: int = 0
        """A height that this node has had for long enough that its peers should have it."""
        self.is_isolated: bool = False
        """Whether they are known to be too few for a certificate. No leader can then be judged, or succeed."""
        self.reconnected_at: int | None = None
        """When this node has last stopped being isolated."""
        self._quorum_ticks = 0
        """The ticks for which they have been a quorum. A node that starts or returns finds its peers one by one."""
        self.highest: int = 0
        """An upper bound on the heights that the peers claim."""
        self.set_validators(validators)

    def __len__(self) -> int:
        return len(self._peers)

    def __contains__(self, key: bytes) -> bool:
        return key in self._peers

    def set_validators(self, validators: ValidatorSet) -> None:
        """Track the validators of a new epoch."""
        self._validators = validators
        self._first_epochs: dict[bytes, int] = {}
        """The epoch for which each validator that has lost its log is waiting."""
        if self.connected or self.is_isolated:
            self._note_quorum()
        for key in validators.keys:
            if key not in self._peers and key != self._own:
                self._peers[key] = Peer(self._tick)

    def tick(self) -> None:
        """Count a status interval."""
        self._tick += 1
        if self.connected and not self.is_isolated:
            self._quorum_ticks += 1
        oldest = self._tick - FORGOTTEN_AFTER_TICKS
        self._peers = {
            key: each
            for key, each in self._peers.items()
            if each.heard > oldest or key in self._validators or self._is_on_time(key, each)
        }
        self.highest = max((peer.status.height for peer in self._peers.values() if peer.status), default=0)

    def on_status(self, key: bytes, status: Status) -> None:
        """Note a peer's status."""
        peers = self._peers
        if key not in peers and len(peers) >= MAX_OTHER_PEERS + len(self._validators.keys):
            del peers[self.outside(self._validators)[0]]
        peer = peers.setdefault(key, Peer(self._tick))
        peer.status = status
        peer.heard = self._tick
        peer.status_tick = self._tick
        self.highest = max(self.highest, status.height)
        peer.clock_offset_ms = status.time_ms - self._clock.now if status.time_ms else None
        echo_ms = dict(status.vitals.lags or ()).get(self._own[:KEY_PREFIX_BYTES])
        lists_all_peers = not self._settings.is_large(self._validators)
        if echo_ms is not None or lists_all_peers:
            peer.echo_ms = echo_ms
        peer.expected_height = self.expected_height
        self._first_epochs.pop(key, None)
        if status.first_epoch and key in self._validators:
            self._first_epochs[key] = status.first_epoch

    def on_bytes(self, key: bytes) -> None:
        """Note that a peer lives, although its status may be waiting behind other data."""
        if peer := self._peers.get(key):
            peer.heard = self._tick

    def speaks_other_protocol(self, key: bytes, data: bytes) -> bool:
        """Return whether to ignore a peer's bytes, because they, or its last status, belong to another protocol."""
        number = number_in_status(data) if has_type(data, Status) else None
        if number is None:
            return key in self._foreign
        self._foreign.pop(key, None)
        if number == PROTOCOL_NUMBER:
            return False
        self._outputs.report("other-protocol", f"{short(key)} {mismatch(number)}")
        if key in self.connected:
            self._foreign[key] = None
        return True

    def abstaining(self, state: ChainState) -> list[bytes]:
        """List the validators that claim to abstain now, and to vote again if the next block ends the epoch."""
        return [key for key, first in self._first_epochs.items() if state.epoch < first <= state.height + 1]

    def takes_part(self, key: bytes, state: ChainState) -> bool:
        """Return whether a peer has sent a status, and does not abstain now according to its last one."""
        peer = self._peers.get(key)
        return peer is not None and peer.status is not None and peer.status.first_epoch <= state.epoch

    def expect_height(self, height: int) -> None:
        """Note a height that the peers should have by their next statuses."""
        self.expected_height = height

    def on_height(self, key: bytes, height: int) -> None:
        """Note that another message shows a peer to have reached a height, so that catch-up need not await a status."""
        peer = self._peers.get(key)
        if peer is not None and peer.status is not None and peer.status.height < height:
            peer.status = replace(peer.status, height=height)
            self.highest = max(self.highest, height)

    def on_connected(self, keys: tuple[bytes, ...], strangers: frozenset[bytes] = frozenset()) -> list[bytes]:
        """Note the connected peers, and return the new ones."""
        before = self.connected
        self.connected = dict.fromkeys(keys)
        self.named = frozenset(keys) - strangers
        self._foreign = {key: None for key in self._foreign if key in self.connected}
        self._note_quorum()
        return [key for key in self.connected if key not in before]

    def _note_quorum(self) -> None:
        was_isolated = self.is_isolated
        self.is_isolated = not self._validators.is_quorum([self._own, *self.connected])
        if was_isolated and not self.is_isolated:
            self.reconnected_at = self._clock.now
        if self.is_isolated:
            self._quorum_ticks = 0

    def is_present(self, key: bytes) -> bool:
        """Return whether a peer is connected or, if the transport lists no peers, known."""
        return key in (self.connected or self._peers)

    def lacks_code(self, key: bytes) -> bool:
        """Return whether a peer has said that it cannot take shards."""
        peer = self._peers.get(key)
        return peer is not None and peer.status is not None and peer.status.vitals.lacks_code

    def is_far_behind(self, key: bytes) -> bool:
        """Return whether a peer's recent status shows that it would drop the next blocks, as too far ahead."""
        status = self._recent_status(key)
        return status is not None and self._is_behind(key, status.height)

    def _recent_status(self, key: bytes) -> Status | None:
        peer = self._peers.get(key)
        return peer.status if peer is not None and peer.status_tick > self._tick - AWAY_AFTER_TICKS else None

    def _is_behind(self, key: bytes, height: int) -> bool:
        lead = self._settings.genesis.depth + 1  # a status may be on its way while that many blocks become final
        return height + lead < self._peers[key].expected_height

    def is_cut_off(self, key: bytes) -> bool:
        """Return whether another validator is disconnected, although this node has reached a quorum for a while."""
        return key != self._own and key not in self.connected and self._quorum_ticks > 1

    def is_frozen(self, key: bytes, engine: EngineSpec | None) -> bool:
        """Return whether another validator has fallen silent, while those that talk could make blocks without it."""
        peer = self._peers.get(key)
        if peer is None or peer.heard > self._tick - AWAY_AFTER_TICKS:
            return False
        talking = self.talking(0)
        return key not in talking and self._validators.can_make_blocks([self._own, *talking], engine)

    def cannot_lead(self, key: bytes) -> bool:
        """Return whether a validator's recent status says so, while the others could make a block without it."""
        if not self._says_it_cannot_lead(key):
            return False
        able = [each for each in self.connected if not self._says_it_cannot_lead(each)]
        return self._validators.is_quorum([self._own, *able])

    def _says_it_cannot_lead(self, key: bytes) -> bool:
        status = self._recent_status(key)
        if status is None:
            return False
        return self._is_behind(key, status.height - status.vitals.backlog) or status.vitals.handicap in CANNOT_LEAD

    def status_receivers(self) -> tuple[bytes, ...] | None:
        """Return the peers for this tick's status, or None for all.

        In a large set, two of the connected validators get it. One is next in turn, so that each hears from each. The
        other is chosen by power, so that any number of light keys cannot keep a status from the validators that matter.
        """
        validators = self._validators
        own_index = validators.indices.get(self._own)
        if own_index is None or not self._settings.is_large(validators):
            return None
        others = [*validators.keys[own_index + 1 :], *validators.keys[:own_index]]
        reachable = [key for key in others if key in self.connected]
        if not reachable:
            return None
        powers = [validators.powers[key] for key in reachable]
        in_turn = reachable[self._tick % len(reachable)]
        by_power = reachable[PowerRotation.of(powers, own_index).leader(self._tick)]
        return *dict.fromkeys([in_turn, by_power]), *(key for key in self.connected if key not in validators)

    def hears_quorum(self) -> bool:
        """Return whether this node hears enough validators for a certificate."""
        return self._validators.is_quorum([self._own, *self.heard()])

    def silent(self) -> list[bytes]:
        """List the other validators that this node does not hear."""
        heard = {self._own, *self.heard()}
        return [key for key in self._validators.keys if key not in heard]

    def is_latest(self, height: int) -> bool:
        """Return whether a quorum has recently reported no higher block.

        A validator that is a quorum by itself may have lost its blocks, so it believes any peer that is not a stranger.
        """
        ahead = set(self.reaching(height + 1))
        if not ahead.isdisjoint(self.named) and self._validators.is_quorum([self._own]):
            return False
        return self._validators.is_quorum([self._own, *(key for key in self.heard() if key not in ahead)])

    def first_block(self, key: bytes) -> int:
        """Return the lowest block that a peer claims to keep, or 0 without its status."""
        peer = self._peers.get(key)
        return peer.status.first_block if peer and peer.status else 0

    def time_ms(self) -> int:
        """Return the wall clock, but not much more than a correct validator is known to have.

        A block from a clock that runs ahead is not lost harmlessly: it would stay in the log of a Raft leader.
        """
        validators = self._validators
        wall_ms = self._clock.wall_ms
        clocks = [self._clock_of(key) for key in validators.keys]
        quorum = validators.quorum
        reached = quorum.reached_by_quorum(clocks) if validators.majority else quorum.reached_by_correct(clocks)
        return min(wall_ms, reached + self._settings.drift_ms // 2) if reached else wall_ms

    def _clock_of(self, validator: bytes) -> int:
        """Return what a validator's wall clock shows now, or 0 if that is unknown."""
        if validator == self._own:
            return self._clock.wall_ms
        offset_ms = self._peers[validator].clock_offset_ms
        return 0 if offset_ms is None else self._clock.now + offset_ms

    def heard(self) -> tuple[bytes, ...]:
        """List the peers that have sent a status and are not silent, and in a large set the connected validators."""
        validators = self._validators
        oldest = self._tick - AWAY_AFTER_TICKS
        are_statuses_rare = self._own in validators and self._settings.is_large(validators)
        rare = self.connected if are_statuses_rare else ()
        return tuple(
            key
            for key, peer in self._peers.items()
            if (peer.status and peer.heard > oldest) or (key in rare and key in validators)
        )

    def talking(self, patient_ticks: int) -> dict[bytes, Peer]:
        """Return the heard peers, and the connected ones whose leader timeouts or slow links explain their silence."""
        heard = dict.fromkeys(self.heard())
        return {
            key: peer for key, peer in self._peers.items() if key in heard or self._is_on_time(key, peer, patient_ticks)
        }

    def _is_on_time(self, key: bytes, peer: Peer, patient_ticks: int = 0) -> bool:
        if peer.status is None or key not in self.connected:
            return False
        silent_ticks = self._tick - peer.heard - patient_ticks
        return silent_ticks * self._settings.timeout_ms < AWAY_AFTER_TICKS * peer.status.vitals.timeout_ms

    def get(self, key: bytes) -> Peer | None:
        """Return what is known about a peer."""
        return self._peers.get(key)

    def lag_ms(self, key: bytes) -> int | None:
        """Return the lag of a peer's last status, if there is one."""
        return self._peers[key].lag_ms(self._clock) if key in self._peers else None

    def heights(self) -> dict[bytes, int]:
        """Return the height that each validator has last claimed."""
        return {key: each.status.height for key, each in self._peers.items() if each.status and key in self._validators}

    def outside(self, validators: ValidatorSet) -> list[bytes]:
        """List the known peers that are not among these validators."""
        return [key for key in self._peers if key not in validators]

    # --- Catch-up ----------------------------------------------------------------------------------------------------

    def reaching(self, height: int) -> list[bytes]:
        """List the peers that claim to have reached a height."""
        return [key for key, peer in self._peers.items() if peer.status and peer.status.height >= height]

    def keeps(self, key: bytes, height: int) -> bool:
        """Return whether a peer has not pruned a block."""
        status = self._peers[key].status
        return status is not None and status.first_block <= height

    def holders(self, height: int, lead: int = 1) -> list[bytes]:
        """List the peers that claim to have a block, and to have reached the `lead`-th block from it."""
        keys = [key for key in self.reaching(height + lead - 1) if self.keeps(key, height)]
        # A reply costs this node much, so other peers cannot supply one while the validators say that it is up to date.
        if any(key not in self._validators for key in keys) and self.is_latest(height - 1):
            return [key for key in keys if key in self._validators]
        return keys
