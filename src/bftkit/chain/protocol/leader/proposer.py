"""Call `propose`, and make a block of its payload.

The leader calls `propose` as soon as there is room for a block. Another validator calls it only when the leader has
been silent for a tick, to learn whether a block is due (`demand.py`), and discards the payload.

A leader's block passes through these phases. Each ends early if the view, the leader or the parent changes::

    Idle -> Calling -> [AwaitingSignature] -> Drafted -> Idle

Another validator's payload passes through `Calling` and perhaps `OnTrial`. `propose` is called again for the same block
only if a call yields no acceptable one, and the mempool has other transactions to select. That costs at most the view.
"""

from dataclasses import dataclass, field
from hashlib import sha256
from typing import NamedTuple

from msgspec import Struct

from bftkit.chain.application import ProposalContext
from bftkit.chain.formats.block import Block, Header, SwapRequest, body_hashes, proposal_bytes
from bftkit.chain.formats.messages import Proposal
from bftkit.chain.formats.state import ChainState
from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.epoch.epoch import Epoch
from bftkit.chain.protocol.epoch.ordering import Ordering
from bftkit.chain.protocol.events import Admit, Propose, Validate
from bftkit.chain.protocol.extensions.gathering import Gathering
from bftkit.chain.protocol.finality.evidence import EvidencePool
from bftkit.chain.protocol.finality.votes import Votes
from bftkit.chain.protocol.leader.demand import Demand
from bftkit.chain.protocol.leader.watchdog import Watchdog
from bftkit.chain.protocol.mempool.entry import Entry
from bftkit.chain.protocol.mempool.parts import MempoolParts
from bftkit.chain.protocol.mempool.selection import Selection
from bftkit.chain.protocol.peers import Peers
from bftkit.chain.protocol.spreading.deliveries import Deliveries
from bftkit.chain.protocol.swap import SwapRequests
from bftkit.chain.protocol.timers import Timer
from bftkit.errors import ApplicationError, NotReady

PROOF_DIVISOR = 8
"""How long a deferred result waits for a block with work before it gets an empty one, as 1/N of the leader timeout."""

MAX_REASON = 200
"""The most characters that are kept of why `propose` has refused a transaction."""

TIMERS = Timer.PROPOSE, Timer.PROOF, Timer.EMPTY_BLOCK, Timer.END_TERM
"""The timers that `next_call` may set."""


class _Place(Struct, frozen=True):
    """For whom, and on what, a block is built."""

    epoch: int
    view: int
    leader: bytes | None
    parent_hash: bytes

    def is_in_view(self, ordering: Ordering) -> bool:
        return self.epoch == ordering.epoch and self.view == ordering.view and self.leader == ordering.leader


def _place_of(ordering: Ordering) -> _Place:
    return _Place(ordering.epoch, ordering.view, ordering.leader, ordering.parent_hash)


@dataclass(slots=True)
class _Attempt:
    """A call of `propose`, and what has become of it."""

    place: _Place
    context: ProposalContext
    requests: tuple[SwapRequest, ...]
    selection: Selection
    started_at: int
    payload: bytes | None = None
    doubters: dict[bytes, None] = field(default_factory=dict)
    """The validators that have received the block, and have not accepted it within a tick."""


class Idle(NamedTuple):
    """No block is being made."""


class Calling(NamedTuple):
    """`propose` is running, and has not been cancelled."""

    attempt: _Attempt


class OnTrial(NamedTuple):
    """`validate` judges the payload of a validator that does not lead, before that counts as work."""

    attempt: _Attempt
    block: Block


class AwaitingSignature(NamedTuple):
    """The block waits for the key, until the watchdog ends the view or the key has failed for a while."""

    attempt: _Attempt
    block: Block


class Drafted(NamedTuple):
    """The block is the epoch's draft. It is sent once it is accepted, because an engine takes an offer for a vote."""

    attempt: _Attempt


type Phase = Idle | Calling | OnTrial | AwaitingSignature | Drafted

_IDLE = Idle()


class Proposer:
    """Makes the blocks of one validator."""

    def __init__(  # noqa: PLR0913, PLR0917 - a block has something from each of these parts
        self,
        context: Context,
        state: ChainState,
        peers: Peers,
        votes: Votes,
        evidence: EvidencePool,
        swaps: SwapRequests,
        demand: Demand,
        watchdog: Watchdog,
        deliveries: Deliveries,
        mempool: MempoolParts | None,
        gathering: Gathering | None,
    ) -> None:
        self._context = context
        self._settings = context.settings
        self._clock = context.clock
        self._timers = context.timers
        self._outputs = context.outputs
        self._peers = peers
        self._votes = votes
        self._evidence = evidence
        self._swaps = swaps
        self._demand = demand
        self._watchdog = watchdog
        self._mempool = mempool
        self._gathering = gathering
        self._deliveries = deliveries
        self._phase: Phase = _IDLE
        self._begun: _Place | None = None
        """The block for which the calls have begun, and not ended."""
        self._published: dict[bytes, _Attempt] = {}
        """This leader's blocks that are not ordered, by their hashes."""
        self.is_resuming: bool = state.height >= self._settings.genesis.initial_height
        """Whether this node has restarted, and has seen no term end since. It ends a term whose age it cannot know."""
        self.failure: str = ""
        """Why `propose` has given no usable answer, since it last gave one."""
        self._pace_ms = 0
        """The shortest time between two blocks that overlap."""
        self._retry_at = self._clock.now
        self._proof_at: int | None = None
        """Until when a deferred result waits."""

    def on_certified(self, block: Block, took_ms: int) -> None:
        """Note a block that this node has seen from its arrival to its certificate.

        The blocks are spread over the time that one takes, or they would come in bursts.
        """
        self._pace_ms = min(took_ms, self._watchdog.timeout_ms) // self._settings.genesis.depth
        self._deliveries.on_final(block.hash)
        if self._mempool is not None:
            self._mempool.linger.on_certified(self._clock.now - took_ms, is_own=block.proposer == self._settings.key)
        if block.header.ends_term:
            self.is_resuming = False

    def on_committed(self, *, is_deferred: bool) -> None:
        """Let a deferred result wait a little for a block with work."""
        self._proof_at = self._clock.now + self._settings.timeout_ms // PROOF_DIVISOR if is_deferred else None

    # --- Calling `propose` -----------------------------------------------------------------------------------------

    def next_call(self, state: ChainState, epoch: Epoch, executed: int) -> Propose | Admit | Validate | None:
        """Return `propose`, or the check before or after it, or else set the timers for those.

        Args:
            state: The state after the last final block.
            epoch: The running epoch.
            executed: The height of the last block that the application has executed.
        """
        if self._published:
            self._review_published(state, epoch.ordering)
        if self._proof_at is not None:
            self._await_proof(self._proof_at)
        ancestors = self._await_room(state, epoch)
        if ancestors is None:
            return None
        if ancestors and epoch.ordering.is_leading:
            self._demand.on_open_parent(epoch.proposals.candidates[ancestors[-1].hash].arrived_at)
        pending = ancestors[executed - state.height :]
        match self._phase:
            case OnTrial(attempt, block) if not self._is_obsolete(attempt, epoch):
                return Validate(block, pending)
            case AwaitingSignature(attempt) if not self._is_obsolete(attempt, epoch):
                return None
        self._phase = _IDLE
        is_required = self._schedule_required_block(state, epoch.ordering, ancestors)
        call_at = self._call_at(state, epoch, ancestors, is_required=is_required)
        if call_at is None:
            return None
        if self._clock.now >= call_at:
            call_at = self._context.timely_at(state.earliest_time_ms(ancestors))
        if self._clock.now < call_at:
            self._timers.set(Timer.PROPOSE, call_at)
            return None
        gathering = self._gathering if epoch.ordering.is_leading else None
        if gathering is not None and not gathering.await_quorum(state, epoch.ordering.view):
            return None
        return self._begin_call(state, epoch.ordering, ancestors, pending, is_required=is_required)

    def _await_proof(self, proof_at: int) -> None:
        self._timers.set(Timer.PROOF, proof_at)
        if self._clock.now >= proof_at:
            self._proof_at = None
            self._demand.wake()

    def _await_room(self, state: ChainState, epoch: Epoch) -> tuple[Block, ...] | None:
        """Return the open ancestors of the next block, or None if it is too early. Set the timer if time can help."""
        demand = self._demand
        if not epoch.ordering.is_leading and not isinstance(self._phase, (OnTrial, AwaitingSignature)):
            if not demand.may_have_work:
                return None
            if self._clock.now < demand.ask_at:
                self._timers.set(Timer.PROPOSE, demand.ask_at)
                return None
        if epoch.proposals.draft is not None or not epoch.ordering.takes_offer:
            return None
        ancestors = demand.open_ancestors(epoch.proposals, epoch.ordering.parent_hash)
        if ancestors is None:
            return None
        if ancestors and epoch.proposals.offered_bytes() >= self._watchdog.size.open_bytes(state):
            return None
        opens_at = demand.opens_at(state, ancestors)
        if self._clock.now < opens_at:
            self._timers.set(Timer.PROPOSE, opens_at)
            return None
        return ancestors

    def _schedule_required_block(self, state: ChainState, ordering: Ordering, ancestors: tuple[Block, ...]) -> bool:
        """Return whether a block is needed even without work, and set the timers that would make it so."""
        demand = self._demand
        if (empty_block_at := demand.empty_block_at(state)) is not None:
            self._timers.set(Timer.EMPTY_BLOCK, empty_block_at)
        if demand.is_required(state, ancestors):
            return True
        if ordering.is_leading and self._watchdog.is_term_over() and self._peers.abstaining(state):
            # A term may last 0 ms, and a false claim to abstain must not cause a stream of blocks.
            end_term_at = demand.committed_at + self._settings.timeout_ms
            self._timers.set(Timer.END_TERM, end_term_at)
            return self._clock.now >= end_term_at
        return False

    def _call_at(
        self, state: ChainState, epoch: Epoch, ancestors: tuple[Block, ...], *, is_required: bool
    ) -> int | None:
        """Return the earliest time for `propose`, or None if there is no reason to call it."""
        demand = self._demand
        if not epoch.ordering.is_leading:
            if is_required or not demand.may_have_work or epoch.proposals.is_proposed():
                return None
            return max(demand.ask_at, demand.next_block_at(state) + self._settings.tick_ms)
        if not (is_required or demand.may_have_work) or not self.knows_time(state):
            return None
        interval_ms = state.parameters.block_interval_ms
        pace_ms = self._pace_ms if ancestors else 0  # the last block may have spanned an outage
        call_at = max(self._retry_at, demand.built_at + max(pace_ms, interval_ms))
        call_at = max(call_at, (demand.parent_at if ancestors else demand.committed_at) + interval_ms)
        if self._mempool is None or self._clock.now < call_at or is_required:
            return call_at
        return self._mempool.linger.await_callers(self._watchdog.size.wanted_bytes(state))

    def knows_time(self, state: ChainState) -> bool:
        """Return whether the leader may choose a block's time. A majority cannot drop a block from the future."""
        return not state.validators.majority or self._peers.hears_quorum()

    def _begin_call(
        self,
        state: ChainState,
        ordering: Ordering,
        ancestors: tuple[Block, ...],
        pending: tuple[Block, ...],
        *,
        is_required: bool,
    ) -> Propose | Admit:
        place = _place_of(ordering)
        wanted_bytes = self._watchdog.size.wanted_bytes(state)
        if self._begun != place:
            self._begun = place
            self._demand.on_first_call()
            if self._mempool is not None:
                self._mempool.intake.selector.begin(wanted_bytes, leads=ordering.is_leading, is_required=is_required)
        selection = Selection() if self._mempool is None else self._mempool.intake.select(pending)
        if isinstance(selection, Admit):
            return selection
        context = ProposalContext(
            height=state.height + len(ancestors) + 1,
            time_ms=max(self._peers.time_ms(), state.earliest_time_ms(ancestors)),
            proposer=self._settings.key,
            last_certificate=self._votes.last_certificate(),
            evidence=self._evidence.for_block(ancestors),
            max_payload_bytes=state.parameters.max_payload_bytes,
            required=is_required,
            transactions=tuple([entry.data for entry in selection.entries]),
            pending=pending,
            needs_block=lambda result: (
                self._proof_at is None and not state.is_certified(self._settings.genesis, result)
            ),
            leads=ordering.is_leading,
            wanted_payload_bytes=wanted_bytes,
            extensions=self._gathering.chosen(state) if self._gathering and ordering.is_leading else None,
        )
        requests = self._swaps.granted(state, ancestors)
        self._phase = Calling(_Attempt(place, context, requests, selection, self._clock.now))
        return Propose(context)

    def _is_obsolete(self, attempt: _Attempt, epoch: Epoch) -> bool:
        if attempt.place != _place_of(epoch.ordering):
            return True
        return not epoch.ordering.is_leading and epoch.proposals.is_proposed()

    def give_up_call(self, epoch: Epoch | None, limit_ms: int) -> bool:
        """Give up a running `propose` that is no longer needed, or has reached its limit, and return whether so."""
        if not isinstance(self._phase, Calling):
            return False
        attempt = self._phase.attempt
        took_ms = self._clock.now - attempt.started_at
        problem = f"propose has not returned in {took_ms:,} ms"
        if epoch is None or self._is_obsolete(attempt, epoch):
            if attempt.context.leads and 2 * took_ms >= self._settings.timeout_ms:
                self._outputs.report("slow-proposal", f"{problem}, and this leader has lost its turn")
                self._lose_view(attempt, problem)
        elif took_ms >= limit_ms:
            self._outputs.report("slow-proposal", problem)
            self._lose_view(attempt, problem)
            self._note_work(epoch.ordering, attempt.selection.entries)
        else:
            return False
        self._phase = _IDLE
        return True

    # --- Its outcome -----------------------------------------------------------------------------------------------

    def on_payload(
        self, state: ChainState, epoch: Epoch | None, payload: object, error: ApplicationError | None
    ) -> None:
        """Take what `propose` has returned or raised."""
        if not isinstance(self._phase, Calling):
            return  # the call was given up
        attempt = self._phase.attempt
        self._phase = _IDLE
        if error is not None and isinstance(error.__cause__, NotReady):
            self.failure = str(error)
            self._drop_refused(attempt.context, set())
            self._retry_after(self._settings.tick_ms)
            self._begun = None
            return
        contents = str(error) if error else self._contents(attempt, payload)
        self._drop_refused(attempt.context, contents if isinstance(contents, set) else set())
        if isinstance(contents, str):
            self._outputs.report("proposal-failed", contents)
            self._fail(attempt, contents)
            return
        if epoch is None or self._is_obsolete(attempt, epoch):
            return
        attempt.payload = payload if isinstance(payload, bytes) else None
        attempt.selection.note_contents(contents)
        if self._mempool is not None and self._mempool.intake.selector.needs_verdict(attempt.selection):
            self._phase = OnTrial(attempt, self._block(state, epoch.ordering, attempt))
        else:
            self._conclude(state, epoch, attempt)

    def _drop_refused(self, context: ProposalContext, contents: set[bytes]) -> None:
        """Drop the selected transactions that `propose` has refused by name, unless its payload has them after all."""
        if self._mempool is None or not context.refused:
            return
        for transaction in context.transactions:
            if transaction in context.refused and transaction not in contents:
                reason = context.refused[transaction][:MAX_REASON]
                self._mempool.intake.remove([sha256(transaction).digest()], reason)

    def _contents(self, attempt: _Attempt, payload: object) -> set[bytes] | str | None:
        """Return the transactions in what `propose` has returned, or why that is unusable."""
        if payload is None:
            return None
        if type(payload) is not bytes:
            return f"propose must return bytes or None, not {type(payload).__name__}"
        if len(payload) > (limit := attempt.context.max_payload_bytes):
            return f"propose returned {len(payload):,} bytes, but max_payload_bytes is {limit:,}"
        if self._mempool is None or not attempt.selection.entries:
            return set()
        contents = self._mempool.intake.payloads.contents(payload)
        return contents if isinstance(contents, str) else set(contents)

    def on_verdict(self, state: ChainState, epoch: Epoch, block: Block, problem: str | None) -> None:
        """Take what `validate` has said. Transactions that no leader can propose must not make a block due."""
        if not isinstance(self._phase, OnTrial) or block is not self._phase.block:
            return
        attempt = self._phase.attempt
        self._phase = _IDLE
        if problem is not None:
            self._fail(attempt, problem)
        elif not self._is_obsolete(attempt, epoch):
            self._conclude(state, epoch, attempt)

    def _conclude(self, state: ChainState, epoch: Epoch, attempt: _Attempt) -> None:
        """Use the payload, unless the mempool has another selection for this block."""
        self.failure = ""
        selector = self._mempool.intake.selector if self._mempool else None
        if selector is not None and not selector.on_outcome(attempt.selection):
            return  # the next call comes before the pool admits anything, so no stream of junk keeps ahead of it
        if attempt.payload is not None or attempt.context.required:
            self._note_work(epoch.ordering, attempt.selection.taken)
            if attempt.context.leads:
                self._sign(epoch, attempt, self._block(state, epoch.ordering, attempt))
                return
        elif selector is not None and selector.was_cut_short:
            self._retry_after(1)  # the other calls come first
        else:
            self._demand.on_no_work()
        self._begun = None

    def _fail(self, attempt: _Attempt, problem: str) -> None:
        """Try again: at once with other transactions, or else after a tick."""
        self.failure = problem
        self._note_failed_block(attempt)
        attempt.selection.note_problem(problem)
        if self._mempool is not None and not self._mempool.intake.selector.on_outcome(attempt.selection):
            self._retry_after(0)
        else:
            self._retry_after(self._settings.tick_ms)
            self._begun = None

    def _note_failed_block(self, attempt: _Attempt) -> None:
        if self._gathering is not None and attempt.context.leads:
            self._gathering.on_block_failed(attempt.context.last_certificate.height)

    def _retry_after(self, delay_ms: int) -> None:
        self._retry_at = self._clock.now + delay_ms
        self._demand.ask_again_at(self._retry_at)

    def _lose_view(self, attempt: _Attempt, problem: str) -> None:
        self._begun = None
        if self._mempool is not None:
            self._mempool.intake.selector.on_lost_view(attempt.selection, problem)

    def _note_work(self, ordering: Ordering, entries: list[Entry]) -> None:
        """Make a block due, and make sure that the leader knows the transactions, and later all validators."""
        demand = self._demand
        demand.on_work(ordering)
        if not ordering.is_leading and demand.is_unheard(ordering):
            text = "this validator has work that no leader proposes; the other validators must know the work too"
            self._outputs.report("work-not-proposed", text)
        if self._mempool is not None and ordering.leader is not None:
            is_alone = demand.waited_ms(ordering) >= self._watchdog.timeout_ms  # the others have kept the leader
            self._mempool.gossip.remind(self._peers.heard() if is_alone else [ordering.leader], entries)

    # --- The leader's block ----------------------------------------------------------------------------------------

    def _block(self, state: ChainState, ordering: Ordering, attempt: _Attempt) -> Block:
        context = attempt.context
        payload = attempt.payload or b""
        piece_hashes, consensus_hash = body_hashes(
            payload, context.last_certificate, context.evidence, attempt.requests
        )
        header = Header(
            chain_id=self._settings.genesis.chain_id,
            height=context.height,
            time_ms=context.time_ms,
            proposer=context.proposer,
            parent_hash=attempt.place.parent_hash,
            piece_hashes=piece_hashes,
            consensus_hash=consensus_hash,
            epoch=state.epoch,
            validators_hash=state.validators.hash,
            engine=state.engine,
            engine_version=ordering.version,
            ends_term=bool(attempt.requests) or self.is_resuming or self._watchdog.is_term_over(),
        )
        return Block(header, payload, context.last_certificate, context.evidence, attempt.requests)

    def _sign(self, epoch: Epoch, attempt: _Attempt, block: Block) -> None:
        data = proposal_bytes(self._settings.genesis.hash, block.height, block.hash)
        signature = self._context.signing.signature(data)
        if signature is None:
            self._phase = AwaitingSignature(attempt, block)
        else:
            self._phase = Drafted(attempt)
            epoch.proposals.add_draft(Proposal(block, signature))

    def on_key_answered(self, epoch: Epoch) -> None:
        """Sign the block that is waiting for the key, unless it is obsolete, or has grown old while the key failed."""
        if isinstance(self._phase, AwaitingSignature):
            attempt, block = self._phase
            self._phase = _IDLE
            if self._context.signing.has_failed and self._clock.now >= attempt.started_at + self._settings.timeout_ms:
                self._begun = None
            elif not self._is_obsolete(attempt, epoch):
                self._sign(epoch, attempt, block)

    def publish(self, state: ChainState, epoch: Epoch) -> bool:
        """Send and offer the draft once it is accepted, or give it up. Return whether either was done."""
        proposals = epoch.proposals
        if proposals.draft is None or not isinstance(self._phase, Drafted):
            return False
        attempt = self._phase.attempt
        candidate = proposals.candidates.get(proposals.draft)
        if candidate is not None and attempt.place == _place_of(epoch.ordering):
            if candidate.is_accepted:
                if not self._deliveries.send(state, epoch, candidate):
                    return False
                epoch.ordering.offer(candidate.block.header)
                self._on_published(attempt, candidate.block.hash, candidate.arrived_at)
            elif candidate.judged_at is None:
                return False
            else:
                self._fail(attempt, epoch.acceptance.refusal or "validate has refused it")
        proposals.end_draft()
        self._phase = _IDLE
        return True

    def _on_published(self, attempt: _Attempt, block_hash: bytes, built_at: int) -> None:
        self._published[block_hash] = attempt
        self._begun = None
        self._demand.on_published(built_at)
        if self._mempool is not None:
            self._mempool.intake.selector.on_published(attempt.selection)

    def on_doubt(self, peer: bytes, block_hash: bytes) -> None:
        """Note that a validator has asked who accepts a block, which it does only if it does not."""
        if attempt := self._published.get(block_hash):
            attempt.doubters[peer] = None

    def _review_published(self, state: ChainState, ordering: Ordering) -> None:
        """Forget the published blocks that are settled. One has failed if a correct validator has not accepted it."""
        unordered = {
            key: each for key, each in self._published.items() if each.context.height > ordering.ordered.height
        }
        self._published = {key: each for key, each in unordered.items() if each.place.is_in_view(ordering)}
        for key, attempt in unordered.items():
            is_abandoned = key not in self._published and attempt.place.epoch == state.epoch
            if is_abandoned and state.validators.includes_correct(attempt.doubters):
                self._note_failed_block(attempt)
                self._lose_view(attempt, "the other validators have not accepted it")
                break  # the later blocks have only failed with this one
