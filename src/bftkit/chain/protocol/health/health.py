"""Decide which trouble has lasted.

Time is counted in ticks, so that a pause of this node blames no peer. Trouble begins when it was found at every tick of
a *period*, and ends when it was absent for as long. A period is a leader timeout, or a second if that is longer.
A lost log is certain, so it counts at once.
"""

from collections import Counter, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

from bftkit.chain.formats.block import FinalBlock
from bftkit.chain.formats.messages import FAR, KEY_PREFIX_BYTES, MAX_LAGS, Handicap, Vitals
from bftkit.chain.formats.state import ChainState
from bftkit.chain.formats.validator_set import short
from bftkit.chain.protocol import events
from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.epoch.ordering import Ordering
from bftkit.chain.protocol.epoch.proposals import Proposals
from bftkit.chain.protocol.health import margin, symptoms
from bftkit.chain.protocol.health.saturation import Saturation
from bftkit.chain.protocol.health.stall import Stall
from bftkit.chain.protocol.health.trouble import BlockSummary, Trouble, TroubleCode
from bftkit.chain.protocol.leader.watchdog import Watchdog
from bftkit.chain.protocol.peers import CANNOT_LEAD, Peer, Peers
from bftkit.chain.protocol.settings import TICKS_PER_TIMEOUT
from bftkit.chain.protocol.spreading.arrivals import Arrivals

RECENT_BLOCKS = 16
"""Number of blocks that the status shows, and that a validator must miss in a row to be reported."""

MAX_FULL_NODES = 32
"""Number of peers without power that are examined."""

REPEATS = 3
"""How many refusals in a row, periods of one call, or multiples of the leader timeout are no accident."""

HUNG_KEY_TIMEOUTS = 8
"""After how many leader timeouts without an answer a key is not merely slow. Its validator is then skipped."""

PATIENT_PERIODS = 8
"""The most periods for which a connected peer may be silent or behind on slow links, which TCP shares unevenly."""

_ON_THE_WAY_OF_A_VOTE = events.Propose | events.Validate | events.Execute | events.Extend | events.Commit | events.Admit

_CERTAINLY_NO_VOTE = (
    TroubleCode.SILENT,
    TroubleCode.CUT_OFF,
    TroubleCode.CANNOT_SIGN,
    TroubleCode.NO_ENGINE,
    TroubleCode.RESTORED,
)
"""The trouble with which a validator will not vote. With any other, only the next block can show whether it does."""


@dataclass(slots=True)
class Observation:
    """What the machine knows about its own node at one instant."""

    state: ChainState
    height: int
    """The last block that the application has committed."""
    call: object
    """The application's outstanding call."""
    needs_snapshot: bool
    ordering: Ordering | None
    abstains: bool = False
    """Whether the key may not vote yet, because its log was lost."""
    is_kept_waiting: bool = False
    """Whether the engine is waiting for an answer from the peers or the signer."""
    awaits_block: bool = False
    """Whether the application has work for a block, or one is on its way to being committed."""
    is_split: bool = False
    """Whether the validators' results for the next block differ so much that none can get a certificate."""
    is_halted: bool = False
    """Whether the application has committed the block at the halt height."""


class Topic(NamedTuple):
    """What a trouble is about."""

    code: TroubleCode
    peer: bytes | None = None


class Diagnosis(NamedTuple):
    """The trouble as of now."""

    troubles: list[Trouble]
    is_catching_up: bool


class Health:
    """The trouble that a node can see. It acts only through `vitals`."""

    def __init__(
        self, context: Context, peers: Peers, arrivals: Arrivals, watchdog: Watchdog, state: ChainState, height: int
    ) -> None:
        self._settings = context.settings
        self._clock = context.clock
        self._signing = context.signing
        self._peers = peers
        self._watchdog = watchdog
        self._saturation = Saturation(context, arrivals)
        self._period = max(TICKS_PER_TIMEOUT, 1_000 // max(1, context.settings.tick_ms))
        self.stall: Stall = Stall(self._period, height)
        self.lacks_voters: bool = False
        """Whether so many validators certainly cannot vote that this validator expects no block."""
        self.troubles: dict[Topic, Trouble] = {}
        """The trouble that has lasted."""
        self._changing: dict[Topic, int] = {}
        """For how many ticks each finding has contradicted `troubles`."""
        self.vitals: Vitals = Vitals(
            context.settings.timeout_ms, FAR, lacks_code=not context.settings.can_code, distance_to_progress=FAR
        )
        """What this node's status says about it, as of the last tick."""
        self._has_joined = False
        """Whether the node has caught up since it started or was cut off."""
        self._chain_heights: deque[int] = deque(maxlen=self._period)
        """The chain's height at the last ticks, as long as this node has been in contact."""
        self._own_heights: deque[int] = deque(maxlen=self._period)
        self._call: object = None
        """The call that was outstanding at the last tick."""
        self._call_ticks = 0
        """The ticks since it was first seen."""
        self._refusals = 0
        """The final blocks that this validator has refused since it last accepted one."""
        self._blocks_seen = 0
        """The blocks whose votes this validator could have received."""
        self._voted: dict[bytes, int] = {}
        """That number at the last vote of each validator."""
        self.missed_votes: Counter[bytes] = Counter()
        self._counted_height = state.height - 1
        self.blocks: deque[BlockSummary] = deque(maxlen=RECENT_BLOCKS)
        """The last blocks of this run."""

    # --- Observations ------------------------------------------------------------------------------------------------

    def recall_pace(self, gaps_ms: Sequence[int]) -> None:
        """Note how much later than the block interval the last stored blocks have followed their parents."""
        self.stall.recall([gap_ms // self._settings.tick_ms for gap_ms in gaps_ms])

    def on_new_epoch(self, state: ChainState) -> None:
        """Forget the validators that have left."""
        for key in [key for key in self.missed_votes if key not in state.validators]:
            del self.missed_votes[key]

    def on_vote(self, key: bytes) -> None:
        """Note a peer's vote, however late it is."""
        if key in self._voted:
            self._voted[key] = self._blocks_seen

    def on_final(self, blocks: Sequence[FinalBlock], before: ChainState, proposals: Proposals | None) -> None:
        """Note the blocks that follow a state, and who has voted for them."""
        self.blocks.extend(map(BlockSummary.of, blocks[-RECENT_BLOCKS:]))
        first = blocks[0]
        agreed = first.block.last_certificate
        if len(blocks) == 1 and agreed.votes and agreed.height > self._counted_height:
            self._counted_height = agreed.height
            signers = dict(agreed.votes)
            self.missed_votes.update(key for key in before.handoff.signers_of(agreed.height).keys if key not in signers)
        candidate = None if proposals is None else proposals.candidates.get(first.block.hash)
        if candidate is None:
            return
        if candidate.is_accepted:
            self._refusals = 0
        elif candidate.was_refused:
            self._refusals += 1
        self._blocks_seen += 1
        self._voted.update(dict.fromkeys(agreed.signers + first.certificate.signers, self._blocks_seen))

    def tick(self, node: Observation, receivers: Sequence[bytes] | None) -> None:
        """Look for trouble, and prepare the vitals for a status to some peers or to all."""
        talking = self._peers.talking(self._patient_ticks)
        heard = self._without_strangers(talking, node.state)
        self._count_tick(node)
        distance = self._distance(node, heard)
        height = self.chain_height(node, heard)
        handicap = self._handicap(node)
        if distance < FAR:
            self._chain_heights.append(height)
        else:
            self._chain_heights.clear()
            handicap = handicap or Handicap.CUT_OFF
        found = [*self._of_node(node, height, handicap, distance), *self._of_peers(node, heard, distance)]
        self._confirm({Topic(each.code, each.peer): each for each in found})
        if distance < FAR and not self._lags(node, height):
            self._has_joined = True
        elif Topic(TroubleCode.CUT_OFF) in self.troubles:
            self._has_joined = False
        self.lacks_voters = self._lacks_voters(node, found)
        follows_chain = self._has_joined and not self._is_behind and not node.needs_snapshot
        is_validator = self._settings.key in node.state.validators
        # A list that is not full tells each peer that it omits that it is not heard.
        keys = heard | talking if receivers is None else receivers
        lags = ((key[:KEY_PREFIX_BYTES], lag) for key in keys if (lag := self._peers.lag_ms(key)) is not None)
        self.vitals = Vitals(
            timeout_ms=self._settings.timeout_ms,
            distance=distance if follows_chain else FAR,
            backlog=max(0, node.state.height - node.height),
            handicap=handicap,
            lags=tuple(islice(lags, MAX_LAGS)),
            lacks_code=not self._settings.can_code,
            unheard=self._unheard(node.state, heard),
            sentries=tuple(key[:KEY_PREFIX_BYTES] for key in self._peers.sentries),
            is_stuck=is_validator and self._is_stuck(node),
            distance_to_progress=self._distance_to_progress(node, heard) if follows_chain else FAR,
            only_source=None if is_validator else symptoms.only_source(heard, node.state.validators),
        )

    def _lacks_voters(self, node: Observation, found: Sequence[Trouble]) -> bool:
        own = self._settings.key
        validators = node.state.validators
        lasting = (each for each in found if Topic(each.code, each.peer) in self.troubles)
        unable = {each.peer or own for each in lasting if each.code in _CERTAINLY_NO_VOTE}
        if not unable or own not in validators or self.stall.is_moving(node.height):
            return False
        engine = self._settings.installed(node.state.engine.name)
        return not validators.can_make_blocks([key for key in validators.keys if key not in unable], engine)

    def _is_stuck(self, node: Observation) -> bool:
        return node.is_split or node.is_halted or self.lacks_voters or self.stall.is_stalled(node.height)

    def _distance_to_progress(self, node: Observation, heard: dict[bytes, Peer]) -> int:
        if self.hears_of_stall(node, heard):
            return FAR
        if self._settings.key in node.state.validators:
            return FAR if self._is_stuck(node) else 0
        return min(FAR - 1, symptoms.distance_to_progress(heard))

    def hears_of_stall(self, node: Observation, heard: dict[bytes, Peer]) -> bool:
        """Return whether peers credibly expect no next block. A node without work of its own cannot see that."""
        return not self.stall.is_moving(node.height) and symptoms.report_a_stall(self._settings, heard, node.state)

    def _unheard(self, state: ChainState, heard: dict[bytes, Peer]) -> tuple[bytes, ...]:
        if self._settings.key not in state.validators:
            return ()
        silent = {each.peer for each in self.troubles if each.code is TroubleCode.SILENT}
        return tuple(key[:KEY_PREFIX_BYTES] for key in state.validators.keys if key in silent and key not in heard)

    def _count_tick(self, node: Observation) -> None:
        self._call_ticks = self._call_ticks + 1 if node.call is self._call else 0
        self._call = node.call
        has_long_call = node.call is not None and self._call_ticks >= self._period and not node.needs_snapshot
        interval_ticks = node.state.parameters.block_interval_ms // self._settings.tick_ms
        has_work = node.awaits_block or has_long_call
        self.stall.tick(node.height, interval_ticks, has_work=has_work, has_joined=self._has_joined)
        self._voted = {key: self._voted.get(key, self._blocks_seen) for key in node.state.validators.keys}
        self._own_heights.append(node.state.height)
        self._peers.expect_height(self._own_heights[0])

    def _confirm(self, found: dict[Topic, Trouble]) -> None:
        """Let trouble begin or end once the findings have said so for a period."""
        before = self._changing
        self._changing = {}
        for topic in self.troubles | found:
            is_changing = (topic in found) != (topic in self.troubles)
            ticks = before.get(topic, 0) + 1
            needed = self._ticks_to_begin(topic.code) if topic in found else self._period
            if is_changing and ticks < needed:
                self._changing[topic] = ticks
            elif topic in found:
                self.troubles[topic] = found[topic]
            else:
                del self.troubles[topic]

    def _ticks_to_begin(self, code: TroubleCode) -> int:
        if code is TroubleCode.RESTORED:
            return 1  # it is certain, and a full margin would tell the operator to stop the next validator
        if code is TroubleCode.BEHIND:
            return max(self._period, self._patient_ticks, self.stall.usual_ticks)
        return self._period

    @property
    def _patient_ticks(self) -> int:
        """How long the links can explain a silence or a lag, or 0 if they are fast."""
        most = PATIENT_PERIODS * self._period
        if self._saturation.is_saturated:
            return most
        return min(most, (self._watchdog.timeout_ms - self._settings.timeout_ms) // self._settings.tick_ms)

    @property
    def cannot_lead(self) -> bool:
        """Whether this node's status tells the other validators to skip its turns."""
        return self.vitals.handicap in CANNOT_LEAD or self._is_behind

    @property
    def _is_behind(self) -> bool:
        return Topic(TroubleCode.BEHIND) in self.troubles

    # --- The node and the chain --------------------------------------------------------------------------------------

    def heard(self, state: ChainState) -> dict[bytes, Peer]:
        """Return the validators that this node hears, and then some full nodes that are not strangers."""
        return self._without_strangers(self._peers.talking(self._patient_ticks), state)

    def _without_strangers(self, heard: dict[bytes, Peer], state: ChainState) -> dict[bytes, Peer]:
        others = (key for key in heard if key not in state.validators and key in self._peers.named)
        keys = [*(key for key in state.validators.keys if key in heard), *islice(others, MAX_FULL_NODES)]
        return {key: heard[key] for key in keys}

    def _distance(self, node: Observation, heard: dict[bytes, Peer]) -> int:
        """Return the number of links to a validator that is in contact with a quorum, or `FAR`."""
        own = self._settings.key
        validators = node.state.validators
        # A peer lists this node only at its next tick, so a node that starts takes a link to work in both directions.
        mutual = {key: peer for key, peer in heard.items() if Topic(TroubleCode.ONE_WAY, key) not in self.troubles}
        if own in validators:
            engine = self._settings.installed(node.state.engine.name)
            return 0 if validators.can_make_blocks([own, *mutual], engine) else FAR
        return min([FAR - 1, *symptoms.distances(mutual, validators).values()]) + 1

    def chain_height(self, node: Observation, heard: dict[bytes, Peer]) -> int:
        """Return the highest block that is credibly final."""
        validators = node.state.validators
        height = max(node.state.height, symptoms.height_of_validators(self._peers.heights(), validators))
        if self._settings.key in validators or validators.is_quorum(heard):
            return height
        return max(height, symptoms.height_of_sources(self._settings.key, heard, validators))

    def _due_height(self, height: int) -> int:
        """Return the part of the chain's height that has been known for a period, or since the contact began."""
        return min(height, self._chain_heights[0]) if self._chain_heights else height

    def _lags(self, node: Observation, height: int) -> bool:
        return node.needs_snapshot or node.height + self._settings.genesis.depth < self._due_height(height)

    def diagnose(self, node: Observation, heard: dict[bytes, Peer]) -> Diagnosis:
        """Return the trouble as of now, and whether the node is catching up. A start needs no tick to be ready."""
        troubles = list(self.troubles.values())
        is_lost = node.abstains and self._settings.key in node.state.validators
        if is_lost and Topic(TroubleCode.RESTORED) not in self.troubles:  # no tick has found it yet
            troubles.append(symptoms.of_own_handicap(Handicap.LOST_LOG))
        if self._has_joined and not node.needs_snapshot:
            return Diagnosis(troubles, self._is_behind)
        height = self.chain_height(node, heard)
        lags = self._lags(node, height)
        is_joining = lags or self._distance(node, heard) == FAR
        if is_joining and not any(each.prevents_readiness for each in troubles):
            what = f"is catching up, at height {node.height} of {height}" if lags else "is looking for its peers"
            text = f"this node {what}"
            costs_votes = lags and self._settings.key in node.state.validators
            troubles.append(Trouble(TroubleCode.JOINING, text, costs_votes=costs_votes, prevents_readiness=True))
        return Diagnosis(troubles, self._is_behind or lags)

    def _handicap(self, node: Observation) -> Handicap:
        if self._settings.key not in node.state.validators or node.needs_snapshot:
            return Handicap.NONE
        if node.ordering is None and not node.is_kept_waiting:
            return Handicap.LOST_LOG if node.abstains else Handicap.ENGINE
        if self._signing.problem:
            is_only_slow = self._signing.is_only_slow(HUNG_KEY_TIMEOUTS * self._watchdog.timeout_ms)
            return Handicap.SLOW_KEY if is_only_slow else Handicap.KEY
        is_unusual = self._call_ticks > max(self._watchdog.timeout_ms // self._settings.tick_ms, self.stall.usual_ticks)
        if isinstance(node.call, events.Call) and self._call_ticks > REPEATS * self._period and is_unusual:
            return Handicap.APPLICATION
        return Handicap.REFUSALS if self._refusals >= REPEATS else Handicap.NONE

    def _of_node(self, node: Observation, height: int, handicap: Handicap, distance: int) -> Iterator[Trouble]:
        settings = self._settings
        state = node.state
        has_power = settings.key in state.validators
        if distance == FAR:
            what = "validators with a quorum of the power" if has_power else "a peer that follows the chain"
            yield Trouble(TroubleCode.CUT_OFF, f"this node is not in contact with {what}", prevents_readiness=True)
        if node.needs_snapshot or node.height < self._due_height(height):
            what = "and needs a snapshot" if node.needs_snapshot else f"at height {node.height} of {height}"
            text = f"this node is behind, {what}"
            yield Trouble(TroubleCode.BEHIND, text, costs_votes=has_power, prevents_readiness=True)
        took_ms = self._call_ticks * settings.tick_ms
        if isinstance(node.call, _ON_THE_WAY_OF_A_VOTE) and took_ms > self._watchdog.timeout_ms - settings.timeout_ms:
            name = node.call.__struct_config__.tag
            yield Trouble(TroubleCode.SLOW_APPLICATION, f"the application's {name} takes more than {took_ms:,} ms")
        if handicap in symptoms.HANDICAPS:
            yield symptoms.of_own_handicap(handicap)
        lead_ms = state.time_ms - self._clock.wall_ms
        if lead_ms > settings.drift_ms and state.certificate.votes:
            text = f"the clock of this node is {lead_ms:,} ms behind the time of the last block"
            is_too_late = lead_ms > settings.drift_ms + settings.timeout_ms
            yield Trouble(TroubleCode.CLOCK, text, costs_votes=has_power and is_too_late)
        if node.ordering is not None and self._watchdog.is_stalled:
            wait_ms = max(self._watchdog.timeout_ms, node.ordering.status().back_off_ms)
            if wait_ms >= REPEATS * settings.timeout_ms:
                text = f"leaders have failed, so this node waits {wait_ms:,} ms instead of {settings.timeout_ms:,}"
                yield Trouble(TroubleCode.BACKED_OFF, text)

    # --- The peers ---------------------------------------------------------------------------------------------------

    def _of_peers(self, node: Observation, heard: dict[bytes, Peer], distance: int) -> Iterator[Trouble]:
        settings = self._settings
        validators = node.state.validators
        yield from self._of_silent_validators(node, heard)
        # In a large set only the collector gets the votes, and only a pause lets the late ones into a block.
        is_large = settings.is_large(validators)
        sees_votes = not is_large or node.state.parameters.block_interval_ms > 0
        failing: set[bytes] = set()
        for key, peer in heard.items():
            found = list(symptoms.of_peer(settings, key, peer, validators))
            yield from found
            if key not in validators or any(each.costs_votes for each in found):
                failing.add(key)
                self._voted[key] = self._blocks_seen
                continue
            missed = self._blocks_seen - self._voted[key]
            is_cut_off = peer.status is not None and peer.status.vitals.handicap is Handicap.CUT_OFF
            if is_cut_off and distance == 0:
                text = f"{short(key)} is heard, but is not in contact with a quorum"
                failing.add(key)
                yield Trouble(TroubleCode.CUT_OFF, text, key, costs_votes=True)
            elif sees_votes and missed > RECENT_BLOCKS:
                text = f"{short(key)} has not voted for the last {missed:,} blocks"
                yield Trouble(TroubleCode.MISSES_VOTES, text, key, costs_votes=not is_large)
        if settings.key in validators:
            able = {key: peer for key, peer in heard.items() if key in validators and key not in failing}
            yield from margin.of_links(able)
        if saturated := self._saturation.tick(validators, self._watchdog.timeout_ms):
            yield saturated  # the round trips then only measure the queues
        else:
            yield from symptoms.of_round_trips(self._clock, heard, self._watchdog.timeout_ms)
        yield from symptoms.of_clocks(settings, self._clock, heard, validators)

    def _of_silent_validators(self, node: Observation, heard: dict[bytes, Peer]) -> Iterator[Trouble]:
        """Yield the validators that this node should hear, and does not. A full node expects only connected ones."""
        own = self._settings.key
        validators = node.state.validators
        connected = self._peers.connected
        for key in validators.keys:
            is_expected = key != own and (own in validators or key in connected)
            if is_expected and key not in heard:
                self._voted[key] = self._blocks_seen
                text = "is connected, but sends nothing" if key in connected else "is not connected"
                yield Trouble(TroubleCode.SILENT, f"the validator {short(key)} {text}", key, costs_votes=True)
