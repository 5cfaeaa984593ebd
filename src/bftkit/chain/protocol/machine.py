"""The state machine of a validator or full node: one height at a time, from proposal to `finalize`.

A proposer sends its block to all validators. Each one validates the block and offers it to the engine. When the engine
has decided, each validator that accepts the decided block signs a finality vote, and votes from more than two thirds
of the power make the block final. Safety rests on these votes alone, whatever the engine does.

Invariants, each with its check in `bftkit.testing.simulator.checks`:

* `one_signature`: a key signs at most one proposal and one vote for each height, also across restarts. Each is durable
  before it is sent.
* `signs_accepted`: a key votes only for a block that its own application has accepted, on the state after the parent.
* `one_certificate`: at most one block has a certificate at each height. This follows from `one_signature`.
* `certified`: every block in `state`, and so every block that reaches `finalize`, has a certificate from the validators
  that its parent's epoch names.
* `in_order`: `result.height <= state.height`, and a block is durable before `finalize` gets it. `finalize` gets exactly
  the block after `result`, and only if that block confirms `result`.
* `one_epoch`: the engine belongs to `state.epoch`, and exists only if that epoch names this key.
* `restored`: a node continues from a snapshot only with the app hash and the consensus state that the chain has there.
* `bounded`: blocks, messages and records in memory and in the log do not grow with time.
"""

from collections import Counter, deque
from dataclasses import replace
from typing import cast

from bftkit.chain.protocol.application import Finalized, ProposalContext
from bftkit.chain.protocol.block import (
    Block,
    EngineChoice,
    FinalBlock,
    Header,
    SwapRequest,
    body_hashes,
    certificate_problem,
    signed_bytes,
)
from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.engines import check_usable
from bftkit.chain.protocol.events import (
    Admit,
    Answered,
    Call,
    Configured,
    Export,
    Finalize,
    Halt,
    Input,
    Install,
    Load,
    Loaded,
    Output,
    Propose,
    Prune,
    Received,
    Report,
    Restore,
    Send,
    Serve,
    Shelve,
    Store,
    Validate,
    Woken,
)
from bftkit.chain.protocol.height import Height
from bftkit.chain.protocol.mempool.gossip import Gossip
from bftkit.chain.protocol.mempool.intake import Intake
from bftkit.chain.protocol.mempool.pool import Admission
from bftkit.chain.protocol.messages import (
    BATCH_BYTES,
    CODEC,
    MAX_BLOCKS,
    MAX_TRANSACTIONS,
    OVERHEAD_BYTES,
    REPLY_BYTES,
    SMALL_BYTES,
    Accusation,
    Acknowledgement,
    Blocks,
    Chunk,
    EngineLog,
    EngineMessage,
    EpochMessage,
    Fetch,
    FetchBlocks,
    FetchProposal,
    FetchSnapshot,
    Message,
    Proposal,
    SnapshotOffer,
    Status,
    Transactions,
    Vote,
    has_type,
)
from bftkit.chain.protocol.ordering import Ordering
from bftkit.chain.protocol.peers import Peers
from bftkit.chain.protocol.records import LiveRecords
from bftkit.chain.protocol.state import ChainState, block_problem, result_problem
from bftkit.chain.protocol.state_sync import Download, Saved, Snapshot, lacks_state
from bftkit.chain.protocol.swap import SwapRequests
from bftkit.chain.protocol.turns import Turns
from bftkit.chain.protocol.validator_set import ValidatorSet
from bftkit.chain.protocol.votes import EvidencePool, Signatures
from bftkit.errors import ApplicationError, BftkitError, EngineError, MalformedMessage, StateDiverged, StorageError

MAX_EARLY_MESSAGES = 64
"""Maximum number of messages for the following height or epoch that are kept from each validator."""


_NOTHING = Saved()


class Machine:
    """One node of a chain. `step` is its only entry point.

    Args:
        context: The settings, the key and the clocks, which must have their first readings.
        state: The state after the last block in the block store.
        saved: The records in the write-ahead log.
        tip: What `Application.tip` has returned. It is not used if the node `lacks_state`.
        first_block: The lowest height that the block store has not pruned.
        downloaded: What an earlier run has left of its state sync.

    Raises:
        ApplicationError: The tip is invalid, or is outside the block store.
        EngineError: This node is a validator, and the engine in the genesis cannot run.
        StorageError: The write-ahead log is ahead of the block store.
    """

    def __init__(
        self,
        context: Context,
        state: ChainState,
        saved: LiveRecords,
        tip: object,
        first_block: int,
        downloaded: Saved = _NOTHING,
    ) -> None:
        _check_log(state, saved)
        self.context: Context = context
        self.state: ChainState = state
        self._saved = saved
        self.peers: Peers = Peers(context, state.validators, state.height)
        settings = context.state_sync
        self.syncing: Download | None = None
        """The download, while the application has no usable state. The node then does nothing else."""
        if settings is not None and lacks_state(settings, state, downloaded):
            self.syncing, tip = (
                Download(context, settings, self.peers, state, saved.height, downloaded),
                Finalized(state.height),
            )
        self._next_export = context.now
        self._wants_export = False
        self.intake: Intake | None = Intake(context, context.mempool) if context.mempool else None
        self._gossip = Gossip(context, self.intake.pool) if self.intake else None
        self.result: Finalized = self._after_restart(_checked_tip(tip, first_block - 1, state.height))
        """The application's last result."""
        self.first_block: int = first_block
        self.missed_votes: Counter[bytes] = Counter()
        self.missed_proposals: Counter[bytes] = Counter()
        self._is_level = False
        """Whether this node has been level with the chain. A restored directory lacks what it signed further on."""
        self.backlog: deque[FinalBlock] = deque()
        """The stored blocks that follow `result`, as far as they are in memory: at most one reply of a peer."""
        self.evidence: EvidencePool = EvidencePool(context, state)
        self.swaps: SwapRequests = SwapRequests(context, self.peers, saved.preference)
        self.early: dict[bytes, list[tuple[int, Message]]] = {}
        """Each validator's messages for the following height or epoch, with their sizes."""
        self._replays: deque[tuple[bytes, int, Message]] = deque()
        self.call: Call | Load | None = None
        self._swap: tuple[SwapRequest, ...] = ()
        """The requests that go into the block for which `propose` is running."""
        self._next_tick = context.now
        self._parent_votes = Signatures("vote", state.height, state.last_validators, self.evidence)
        self._check_changes()
        self.engine_error: EngineError | None = None
        """Why this validator has no engine. It goes on as a full node, so that the last blocks reach all nodes."""
        self.ordering: Ordering | None = self._start_engine()
        self._prune()
        self.height: Height = self._next_height()
        self.height.restore(list(saved.proposals.values()), saved.vote)

    def step(self, event: Input, now: int, wall_ms: int) -> list[Output]:
        """Handle one input, given the monotonic and the wall clock in milliseconds, and return the outputs.

        Afterwards `context.deadline` is the time for the next `Tick`.
        """
        context = self.context
        context.now, context.wall_ms = now, wall_ms
        try:
            try:
                self._handle(event)
            except EngineError as error:
                self.engine_error, self.ordering = error, None
                self.height.lose_engine()
                self._tick()
                self._settle()
        except BftkitError as error:
            context.outputs.append(Halt(error))
        outputs, context.outputs = context.outputs, []
        return outputs

    def _handle(self, event: Input) -> None:
        if isinstance(event, Received):
            self._on_bytes(event.peer, event.data)
        elif isinstance(event, Answered):
            self._on_answer(event.value, event.error)
        elif isinstance(event, Loaded):
            self.call = None
            self.backlog.extend(event.blocks)
        elif isinstance(event, Woken):
            self.height.turns.has_work = True
        elif isinstance(event, Configured):
            self.swaps.configure(event.engine)
            self.swaps.advance(self.state)
            self.context.send(self.state.validators.keys, self._status())
        if self.context.now >= self._next_tick:
            self._tick()
        self._settle()

    def _settle(self) -> None:
        """Apply the rules until none applies. Each rule that waits for a time lowers the deadline."""
        if self.syncing is not None:
            self.context.deadline = self._next_tick
            if self.call is None and self.syncing.is_complete and self.syncing.current is not None:
                self.syncing.hand_over()
                self._ask(Restore(self.syncing.current.state.height))
            return
        while True:
            self.context.deadline = self._next_tick
            if self.ordering is not None and self.ordering.run():
                continue
            if self.height.advance():
                continue
            # A verdict that is about to come may still put this validator's vote into the next block.
            if not self.backlog and not self._is_validating_final() and (final := self.height.final()):
                self._extend([final], self.state.after(final, self.context.genesis))
            elif self._replays:
                self._dispatch(*self._replays.popleft())
            elif self.call is not None or not self._call_application():
                break
        if not self.backlog and self.result.height + 1 >= self.state.height:
            # A validator that is one block behind has probably only not received the last votes yet.
            self.peers.fetch(self.state.height, 1 if self.ordering is None else 2)
        if self._gossip is not None:
            self._gossip.send()

    def _is_validating_final(self) -> bool:
        call, certificate = self.call, self.height.certificate
        return certificate is not None and isinstance(call, Validate) and call.block.hash == certificate.block_hash

    def _tick(self) -> None:
        """Send the status to all peers, and repair what was lost."""
        context, state = self.context, self.state
        self._next_tick = context.now + context.timeout_ms // 2
        self.peers.tick(state.height)
        self.swaps.advance(state)
        context.outputs.append(Send(None, CODEC.encode(self._status())))
        if self.syncing is not None:
            self.syncing.tick()
            return
        self.height.repair()
        if self.intake is not None and self._gossip is not None:
            self._gossip.tick(self.peers.heard(), state.validators.indices, is_validator=self.ordering is not None)
            self.intake.expire()
        if self.first_block > context.genesis.initial_height:
            context.outputs.append(Prune(self.first_block, is_overdue=True))
        if self.engine_error is not None:
            context.outputs.append(Report("engine-failed", f"this validator cannot vote: {self.engine_error}"))
        if self.ordering is not None:
            self.evidence.gossip()
            self.ordering.set_away(filter(self.peers.is_away, state.validators.keys))
        if not self.backlog and self.result.height + 1 >= state.height:
            self.peers.fetch(state.height, 1)

    def _status(self) -> Status:
        height = self.height
        position, stable = self.ordering.progress if self.ordering else (0, 0)
        offered, request = height.offered.hash if height.offered else None, self.swaps.requests.get(self.context.key)
        epoch, time_ms = self.state.epoch.number, self.context.wall_ms
        return Status(
            self.state.height,
            offered,
            height.turns.has_passed or self.ordering is None,
            epoch,
            position,
            stable,
            request,
            time_ms,
            self.first_block,
        )

    # --- Messages --------------------------------------------------------------------------------------------------

    def _on_bytes(self, peer: bytes, data: bytes) -> None:
        context = self.context
        if peer == context.key:
            return
        if not self.would_decode(peer, data):
            return  # the sender may be a validator that this node does not know yet
        try:
            if len(data) > context.genesis.max_payload_bytes + OVERHEAD_BYTES:
                raise MalformedMessage(f"it has {len(data):,} bytes")
            message = CODEC.decode(data)
        except MalformedMessage as error:
            context.reject(peer, str(error))
        else:
            if self.syncing is None or isinstance(message, Status | SnapshotOffer | Chunk):
                self._dispatch(peer, len(data), message)

    def has_power(self, peer: bytes) -> bool:
        """Return whether a peer is a validator of the next block, or is about to become one."""
        return peer in self.state.validators or peer in (self.coming_validators or ())

    @property
    def coming_validators(self) -> ValidatorSet | None:
        """The validators that the application has returned last or, during state sync, the trusted ones."""
        return self.result.validator_set if self.syncing is None else self.syncing.validators

    def would_decode(self, peer: bytes, data: bytes) -> bool:
        """Return False for a long message that the peer may not send unasked."""
        if len(data) <= SMALL_BYTES:
            return True
        if has_type(data, Blocks):
            return self.peers.is_asked(peer)
        if has_type(data, SnapshotOffer, Chunk):
            return self.syncing is not None and self.syncing.is_asked(peer)
        if has_type(data, Transactions):
            return len(data) <= BATCH_BYTES + 8 * MAX_TRANSACTIONS
        return self.has_power(peer) and has_type(data, Proposal, EngineMessage, EngineLog)

    def _dispatch(self, peer: bytes, size: int, message: Message) -> None:
        state, height = self.state, self.height
        is_validator = peer in state.validators
        if isinstance(message, EpochMessage):
            if message.epoch == height.number:
                self._keep_early(peer, size, message)
            elif message.epoch == state.epoch.number and is_validator and self.ordering is not None:
                self.ordering.receive(peer, message)
        elif isinstance(message, Vote):
            self._on_vote(peer, size, message)
        elif isinstance(message, Proposal):
            if message.block.height == height.number and is_validator:
                height.on_proposal(peer, message)
            elif message.block.height == height.number + 1 and self._keep_early(peer, size, message):
                height.on_certificate(peer, message.block.parent_certificate)
        elif isinstance(message, Status):
            self._on_status(peer, message)
        elif isinstance(message, Transactions | Acknowledgement):
            self._on_gossip(peer, message)
        elif isinstance(message, SnapshotOffer) and self.syncing is not None:
            self.syncing.on_offer(peer, message)
        elif isinstance(message, Chunk) and self.syncing is not None:
            self.syncing.on_chunk(peer, message)
        elif isinstance(message, Fetch):
            self._on_fetch(peer, message)
        elif isinstance(message, Blocks):
            if self.peers.is_asked(peer):
                self._on_blocks(peer, message.blocks)
        elif isinstance(message, FetchProposal):
            if is_validator:
                height.on_fetch(peer, message.block_hash)
        elif isinstance(message, Accusation) and is_validator:
            self.evidence.add(message.evidence)

    def _on_gossip(self, peer: bytes, message: Transactions | Acknowledgement) -> None:
        if isinstance(message, Acknowledgement):
            if self._gossip is not None:
                self._gossip.on_acknowledgement(peer, message.number)
        elif self.intake is not None:
            self.intake.on_batch(peer, message, has_power=self.has_power(peer))
        else:
            self.context.send([peer], Acknowledgement(message.number))

    def _on_fetch(self, peer: bytes, request: Fetch) -> None:
        context = self.context
        if (
            self.first_block <= request.first <= self.state.height
            if isinstance(request, FetchBlocks)
            else context.can_export
        ):
            context.outputs.append(Serve(peer, request, peer in self.state.validators))
            self._wants_export |= isinstance(request, FetchSnapshot) and context.now >= self._next_export

    def _keep_early(self, peer: bytes, size: int, message: Message) -> bool:
        """Keep a message from a validator that is one block ahead, and return whether there was room."""
        if not self.has_power(peer):
            return False
        kept = self.early.setdefault(peer, [])
        room = self.context.genesis.max_payload_bytes + OVERHEAD_BYTES - sum(size for size, _ in kept)
        if len(kept) == MAX_EARLY_MESSAGES or size > room:
            return False
        kept.append((size, message))
        return True

    def _on_vote(self, peer: bytes, size: int, vote: Vote) -> None:
        context, height = self.context, self.height
        if vote.height == height.number + 1:
            self._keep_early(peer, size, vote)
            return
        votes = height.votes if vote.height == height.number else self._parent_votes
        if vote.height != votes.height or peer not in votes.validators:
            return
        data = signed_bytes("vote", context.genesis.chain_id, vote.height, vote.block_hash)
        if not context.verify(peer, data, vote.signature):
            context.reject(peer, "a vote has an invalid signature")
            return
        self.peers.on_progress(peer, vote.height)
        if votes is height.votes:
            height.on_vote(peer, vote)
        elif vote.height >= context.genesis.initial_height:
            votes.add(peer, vote.block_hash, vote.signature)

    def _on_status(self, peer: bytes, status: Status) -> None:
        state = self.state
        self.peers.on_status(peer, status)
        if peer not in state.validators or self.syncing is not None:
            return
        self.swaps.receive(peer, status.request)
        if self.swaps.is_undated and self.swaps.advance(state):
            self.context.send(state.validators.keys, self._status())
        if status.height == state.height and status.offered:
            self.height.on_announcement(peer, status.offered)
        if status.epoch == state.epoch.number and self.ordering is not None:
            self.ordering.on_status(peer, status)

    def _on_blocks(self, peer: bytes, blocks: tuple[FinalBlock, ...]) -> None:
        """Take the certified blocks that continue the chain."""
        context, state, taken, problem = self.context, self.state, [], None
        for final in blocks:
            block, certificate = final.block, final.certificate
            if block.height <= self.state.height:
                continue
            if (block.height, block.header.parent_hash) != (state.height + 1, state.certificate.block_hash):
                problem = "it does not continue this chain, so the peer may have another genesis"
            elif (certificate.height, certificate.block_hash) != (block.height, block.hash):
                problem = "its certificate is for another block"
            elif not block.matches_header():
                problem = "it does not match its header"
            else:
                problem = certificate_problem(certificate, context.genesis.chain_id, state.validators, context.verify)
            if problem is not None:
                context.reject(peer, f"block {block.height} is not final: {problem}")
                break
            taken.append(final)
            state = state.after(final, context.genesis)
        is_full = len(taken) == MAX_BLOCKS or 2 * sum(len(final.block.payload) for final in taken) >= REPLY_BYTES
        # A reply without a new block is correct only if the chain has grown since it was requested.
        is_correct = problem is None and (bool(taken) or self.peers.was_overtaken(peer, self.state.height))
        self.peers.on_reply(peer, is_correct=is_correct, is_full=is_full)
        if taken:
            self._extend(taken, state)

    # --- From one height to the next -------------------------------------------------------------------------------

    def _extend(self, blocks: list[FinalBlock], state: ChainState) -> None:
        """Store certified blocks, and begin the height after them."""
        context, before = self.context, self.state
        context.outputs.append(Store(tuple(blocks), state))
        if self.result.height + isinstance(self.call, Finalize) == before.height:
            self.backlog.extend(blocks)  # otherwise they are loaded when the application has got that far
        if len(blocks) == 1 and blocks[0].block.parent_certificate.votes:
            self._count_absences(blocks[0].block)
        self.height.votes.add_all(blocks[0].certificate)
        self._parent_votes = self.height.votes
        if len(blocks) > 1:
            self._parent_votes = Signatures("vote", state.height, state.last_validators, self.evidence)
        self.state = state
        self.evidence.advance(state)
        if state.epoch.number != before.epoch.number:
            # The old engine is dropped. A validator that still runs it fetches the blocks.
            self.peers.set_validators(state.validators)
            for counts in (self.missed_votes, self.missed_proposals):
                for key in [key for key in counts if key not in state.validators]:
                    del counts[key]
            self.ordering = self._start_engine()
        elif self.ordering is not None:
            self.ordering.finalized(state.height)
        self.height = self._next_height()
        self._replays.extend((peer, *each) for peer, kept in self.early.items() for each in kept)
        self.early = {}
        # Only the validators of a block have seen its votes.
        receivers = self.peers.outside(state.last_validators)
        if self.swaps.advance(state):
            receivers += state.last_validators.keys
        if receivers:
            context.send(receivers, self._status())

    def _count_absences(self, block: Block) -> None:
        validators, signers = self.state.validators, dict(block.parent_certificate.votes)
        self.missed_votes.update(
            key for key in self.state.last_validators.keys if key in validators and key not in signers
        )
        if self.ordering is not None:  # a full node may not hear the passes
            self.missed_proposals.update(self.height.turns.missed(block.proposer))

    def _start_engine(self) -> Ordering | None:
        validators, self.engine_error = self.state.validators, None
        if self.context.key not in validators or self.syncing is not None:
            return None
        saved = self._saved if self._saved.epoch == self.state.epoch.number else LiveRecords()
        try:
            ordering = Ordering(self.context, self.state, saved)
        except EngineError as error:
            if self.state.height < self.context.genesis.initial_height:
                raise
            self.engine_error = error
            return None
        ordering.set_away(filter(self.peers.is_away, validators.keys))
        return ordering

    def _next_height(self) -> Height:
        return Height(
            self.context, self.state, self.ordering, Turns(self.context, self.state, self.peers), self.evidence
        )

    # --- State sync ------------------------------------------------------------------------------------------------

    def _on_restored(
        self, download: Download, snapshot: Snapshot, result: object, error: ApplicationError | None
    ) -> None:
        """Continue from a snapshot if the application's result is the certified one."""
        state = snapshot.state
        if error is not None:
            return download.give_up(str(error))
        if not isinstance(result, Finalized):
            raise ApplicationError(f"restore must return a Finalized, not {result!r:.200}")
        if result.height != state.height:
            return download.give_up(f"restore has returned height {result.height}")
        result = self._after_restart(result)
        if problem := result_problem(snapshot.offer.header, result, has_requests=result.engine is None):
            return download.give_up(f"the certified {problem}")
        self.context.outputs.append(Install(state))
        self.state, self.result, self.first_block, self.syncing = state, result, state.height + 1, None
        self._parent_votes = Signatures("vote", state.height, state.last_validators, self.evidence)
        self.evidence.advance(state)
        self.peers.set_validators(state.validators)
        self.ordering = self._start_engine()
        self.height = self._next_height()
        return None

    def _on_exported(self, value: object, highest: int, error: ApplicationError | None) -> None:
        """Serve a snapshot. Any peer can cause the call, so a fault of it must not stop the node."""
        match value:
            case (int(height), file) if height <= highest and hasattr(file, "seek"):
                if not hasattr(file, "encoding") and not getattr(file, "closed", False):
                    return self.context.outputs.append(Shelve(height, file))
        if value is not None or error is not None:
            text = f"export must return None, or a height up to {highest} and an open binary file, not {value!r:.200}"
            self.context.outputs.append(Report("export-failed", str(error or text)))
        return None

    # --- The application -------------------------------------------------------------------------------------------

    def _ask(self, call: Call | Load) -> None:
        self.call = call
        self.context.outputs.append(call)

    def _call_application(self) -> bool:
        """Make the next call, if one is needed. Return True if a block was refused without a call."""
        height = self.height
        if self.backlog:
            final = self.backlog.popleft()
            if problem := result_problem(final.block.header, self.result, has_requests=bool(final.block.swap_requests)):
                raise StateDiverged(f"this node has diverged from the chain: the certified {problem}")
            self._ask(Finalize(final.block, final.certificate))
        elif self.result.height < self.state.height:
            self._ask(Load(self.result.height + 1))
        elif block := height.unjudged():
            if problem := self._block_problem(block):
                height.judge(block, problem)
                return True
            self._parent_votes.add_all(block.parent_certificate)
            self._ask(Validate(block))
        elif self.intake is not None and self.intake.is_stale and (call := self.intake.next_call()):
            self._ask(call)
        elif height.is_open:
            self._is_level = self._is_level or self.peers.is_level(self.state.height, 0)
            if self._is_level:
                self._ask_for_payload()
        if self.call is None and self._wants_export:
            self._wants_export, self._next_export = False, self.context.now + self.context.timeout_ms
            self._ask(Export(self.state.height - 1))
        if self.call is None and self.intake is not None and (call := self.intake.next_call()):
            self._ask(call)
        return False

    def _block_problem(self, block: Block) -> str | None:
        context, header = self.context, block.header
        problem = block_problem(block, self.state, context.genesis, context.verify)
        problem = problem or result_problem(header, self.result, has_requests=bool(block.swap_requests))
        if problem is None and header.engine_version != self._version(header.next_engine):
            return "it names a version of the engine that is not installed here"
        if problem is None and block.swap_requests:
            return self.swaps.problem(block.swap_requests[0].engine, header.next_validators or self.state.validators)
        return problem

    def _version(self, next_engine: EngineChoice | None) -> str | None:
        """Return the installed version of the engine that follows a block, or None if it is not installed."""
        try:
            return self.context.find_engine((next_engine or self.state.epoch.engine).name).version
        except EngineError:
            return None

    def _ask_for_payload(self) -> None:
        context, state, turns = self.context, self.state, self.height.turns
        validators, engine = state.changes(self.result)
        swap = self.swaps.granted(state) if self.result.engine is None else ()
        if swap and (
            swap[0].version != self._version(swap[0].engine)
            or self.swaps.problem(swap[0].engine, validators or state.validators)
        ):
            swap = ()
        # A new chain's first app hash is not a change, but that of a halted chain's last block may be.
        is_certified = (
            not context.genesis.parent_hash if state.app_hash is None else state.app_hash == self.result.app_hash
        )
        required = bool(
            context.genesis.empty_blocks or not is_certified or validators or engine or swap or self.evidence
        )
        if (required or turns.has_work) and turns.is_own_turn():
            turns.has_work, self._swap = False, swap
            time_ms = max(self.peers.time_ms(), state.earliest_time_ms(context.genesis))
            parent, evidence = self._parent_votes.completed(state.certificate), self.evidence.for_block()
            limit = context.genesis.max_payload_bytes
            best = tuple(entry.data for entry in self.intake.pool.best(limit)) if self.intake else ()
            self._ask(
                Propose(
                    ProposalContext(state.height + 1, time_ms, context.key, parent, evidence, limit, required, best)
                )
            )

    def _on_answer(self, value: object, error: ApplicationError | None) -> None:
        call, self.call = self.call, None
        if self.syncing is not None and self.syncing.current is not None:
            self._on_restored(self.syncing, self.syncing.current, value, error)
        elif isinstance(call, Export):
            self._on_exported(value, call.highest, error)
        elif error is not None:
            if not isinstance(call, Validate) or call.block.proposer == self.context.key:
                raise error
            # Otherwise one malformed payload would stop every node whose application does not expect it.
            if call.block.hash in self.height.candidates:
                self.height.judge(call.block, str(error), is_certain=False)
        elif isinstance(call, Finalize):
            if not isinstance(value, Finalized) or value.height != call.block.height:
                raise ApplicationError(f"finalize must return Finalized({call.block.height}, ...), not {value!r:.200}")
            self.result = self._after_restart(value)
            self._check_changes()
            self._prune()
            self.height.turns.begin()
            if self.intake is not None:
                if value.transactions is None and call.block.payload:
                    raise ApplicationError("with a mempool, finalize must return Finalized(..., transactions=[...])")
                self.intake.on_finalized(value.height, value.transactions or ())
        elif isinstance(call, Admit) and self.intake is not None:
            if self.intake.is_rechecking:  # a Byzantine proposer skips the check, and must not gain a turn by that
                self.height.turns.begin()
            self.height.turns.has_work |= self.intake.on_admissions(cast("list[Admission | str]", value))
        elif isinstance(call, Validate):
            if type(value) is not bool:
                raise ApplicationError(f"validate must return True or False, not {value!r:.200}")
            if call.block.height == self.height.number:
                self._on_verdict(call.block, is_valid=value)
        elif isinstance(call, Propose):
            limit = call.context.max_payload_bytes
            if value is not None and type(value) is not bytes:
                raise ApplicationError(f"propose must return bytes or None, not {type(value).__name__}")
            if value is not None and len(value) > limit:
                raise ApplicationError(f"propose returned {len(value):,} bytes, but max_payload_bytes is {limit:,}")
            if call.context.height == self.height.number and self.height.is_open:
                self._on_payload(call.context, value)

    def _prune(self) -> None:
        if self.result.retain_height > self.first_block:
            self.first_block = self.result.retain_height
            self.context.outputs.append(Prune(self.first_block))

    def _on_payload(self, draft: ProposalContext, payload: bytes | None) -> None:
        """Build this validator's block. It is validated before it is signed, because a validator proposes only once."""
        if payload is None and not draft.required:
            self._pass(retry=False)
            return
        state, body = self.state, (payload or b"", draft.parent_certificate, draft.evidence, self._swap)
        validators, engine = state.changes(self.result)
        header = Header(
            self.context.genesis.chain_id,
            draft.height,
            draft.time_ms,
            draft.proposer,
            state.certificate.block_hash,
            *body_hashes(*body),
            self.result.app_hash,
            state.validators.hash,
            state.hash(),
            state.epoch.engine,
            self._version(self._swap[0].engine if self._swap else engine) or "",
            validators,
            self._swap[0].engine if self._swap else engine,
        )
        self._ask(Validate(Block(header, *body)))

    def _on_verdict(self, block: Block, *, is_valid: bool) -> None:
        height = self.height
        if block.hash in height.candidates:
            height.judge(block, None if is_valid else "the application does not accept it")
        elif not is_valid:
            text = f"the application refused its own payload of {len(block.payload):,} bytes for height {block.height}"
            self.context.outputs.append(Report("refused-own-block", text))
            self._pass(retry=True)
        elif height.is_open:
            height.propose(block)

    def _pass(self, *, retry: bool) -> None:
        turns = self.height.turns
        is_news = not turns.has_passed
        turns.pass_turn(retry=retry)
        if is_news:
            self.context.send(self.state.validators.keys, self._status())

    def _after_restart(self, result: Finalized) -> Finalized:
        """Keep a result from bringing back the engine or the validators that have halted the previous chain."""
        genesis = self.context.genesis
        if genesis.parent_hash and result.height < genesis.initial_height:
            result = replace(result, engine=None, engine_options=None)
        excluded, validators = genesis.excluded, result.validator_set
        if not excluded or validators is None:
            return result
        return replace(result, validators={key: power for key, power in validators.stakes if key not in excluded})

    def _check_changes(self) -> None:
        """Stop before an unusable set of validators or engine gets into a block, while the application can be fixed."""
        state, key = self.state, self.context.key
        if self.result.height < state.height:
            return
        validators, engine = state.changes(self.result)
        # A node that lacks the running engine follows the chain, and reports that when it would have to vote.
        is_change = engine or (validators and state.engine_version in ("", self._version(None)))
        if is_change and (key in state.validators or key in (validators or ())):
            choice = engine or state.epoch.engine
            try:
                check_usable(self.context.find_engine(choice.name), choice, validators or state.validators)
            except EngineError as error:
                raise ApplicationError(f"the result for height {state.height} is unusable: {error}") from error


def _checked_tip(tip: object, lowest: int, highest: int) -> Finalized:
    if not isinstance(tip, Finalized):
        raise ApplicationError(f"tip must return a Finalized, not {tip!r:.200}")
    if tip.height < lowest:
        raise ApplicationError(
            f"tip returned height {tip.height}, but the first block of this node is {lowest + 1}; "
            f"the application needs its state from height {lowest} or later, or state_sync with a trusted_height "
            f"above {highest}"
        )
    if tip.height > highest:
        raise ApplicationError(
            f"the application is at height {tip.height}, but the validator's data ends at height {highest}; "
            "use the data directory that belongs to this application"
        )
    return tip


def _check_log(state: ChainState, saved: LiveRecords) -> None:
    """Refuse a block store that has lost blocks, because the validator would vote again at their heights."""
    if (highest := saved.height) > state.height + 1:
        raise StorageError(f"the log has reached height {highest}, but the block store ends at height {state.height}")
