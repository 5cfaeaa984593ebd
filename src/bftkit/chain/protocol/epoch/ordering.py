"""Host one engine for one epoch, and read one block for each height from its log.

The engine orders references to blocks by position, and only some of them count (`references.py`). It asks before it
votes for one. To refuse a block is not to answer that request. A void block counts as validated, even if it is missing.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import Any, NamedTuple

import msgspec

from bftkit.chain.formats.block import Header
from bftkit.chain.formats.messages import CheckpointVote, EngineLog, EngineMessage, EpochMessage, FetchLog, Status
from bftkit.chain.formats.records import Decision, LiveRecords, Step
from bftkit.chain.formats.state import ChainState
from bftkit.chain.formats.validator_set import ValidatorSet, short
from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.epoch.checkpoints import Checkpoints
from bftkit.chain.protocol.epoch.decisions import Decisions
from bftkit.chain.protocol.epoch.engine_check import EngineCheck
from bftkit.chain.protocol.epoch.engines import require_version, set_up
from bftkit.chain.protocol.epoch.members import Members
from bftkit.chain.protocol.epoch.outbox import Outbox
from bftkit.chain.protocol.epoch.references import BlockId, follow, hash_of_reference, reference
from bftkit.chain.protocol.events import Write
from bftkit.chain.protocol.timers import Timer
from bftkit.core import inputs, outputs
from bftkit.core.checkpoint import INITIAL_CHECKPOINT, Checkpoint
from bftkit.core.codec import Codec
from bftkit.core.engine import ConsensusEngine, EngineStatus
from bftkit.core.ids import digest_of
from bftkit.core.log import BlockRef, Commit
from bftkit.core.signing_guard import SigningGuard, StepRecord
from bftkit.core.statement import SignedMessage
from bftkit.errors import BftkitError, EngineError, MalformedMessage

REQUESTS_PER_DEPTH = 8
"""How many of the engine's requests for validation are served at a time, for each unit of the depth."""

MAX_STEPS = 256
"""Number of logged steps after which the engine's records are compacted, even without a new checkpoint."""

SPARE_POSITIONS = 1_024
"""Number of decisions beyond the window that catch-up accepts. Engines may decide empty positions there."""

codec_of: Callable[[Any], Codec[Any]] = cache(Codec)
"""Return the codec for an engine's messages."""


class LogProgress(NamedTuple):
    """How far an engine's log has come."""

    position: int
    stable: int
    """The position of its stable checkpoint."""


class Ordering:
    """An engine with its log, its timers and its signing guard.

    Raises:
        EngineError: The engine is not installed, cannot run this epoch, has raised an exception, or has returned a
            value that breaks the contract's types.
    """

    def __init__(self, context: Context, state: ChainState, saved: LiveRecords) -> None:
        settings = context.settings
        handoff = state.handoff
        spec = settings.find_engine(handoff.engine.name)
        require_version(spec, state, saved)
        own = handoff.validators.indices[settings.key]
        self._settings = settings
        self._clock = context.clock
        self._outputs = context.outputs
        self._timers = context.timers
        self._pace = context.pace
        self._spec = spec
        self._setup = set_up(spec, handoff, own, settings.genesis.depth, settings.checkpoint_interval)
        self._has_collector = settings.is_large(handoff.validators)
        self.epoch: int = handoff.epoch
        self.validators: ValidatorSet = handoff.validators
        self.version: str = spec.version
        self.names_parents: bool = spec.extends is not None
        """Whether the engine says what its leader extends, because its leaders overlap their blocks."""
        self.domain: bytes = self._setup.domain
        self.codec: Codec[Any] = codec_of(spec.messages)

        self._members = Members(context, self.validators, self.domain)
        stable = saved.stable.checkpoint if saved.stable else INITIAL_CHECKPOINT
        self.log: Decisions = Decisions(context, self.epoch, handoff.result.block_hash, stable)
        self._checkpoints = Checkpoints(context, self.epoch, self._members, self.validators.quorum, self.log)
        self.outbox: Outbox = Outbox(context, self.epoch, self._members, spec.name, self.codec)
        self._check = self._guarded(EngineCheck, spec, len(self.validators.keys))
        self._guard = SigningGuard(spec.signing)

        self._inbox: deque[inputs.EngineInput] = deque()
        self._expiries: dict[str, int] = {}
        """The engine's own timers, by their names."""
        self._has_acted = False
        """Whether the engine has had an output, or another view or leader, since the last call of `absorb`."""
        self.last_step: int = max(saved.steps, default=0)
        """The number of the last step that was logged."""
        self._steps_since_compaction = len(saved.steps)
        self.voted_position: int | None = None
        """No vote for a block in this epoch has had a higher position. It is None if the engine does not say."""
        if spec.voted_position is not None:
            logged = saved.steps[self.last_step].voted_position if saved.steps else 0
            self.voted_position = stable.position + self._setup.window if logged is None else logged

        self._final = BlockId(state.height, state.certificate.block_hash)
        self.ordered: BlockId = self._final
        """The last block that is ordered, or final."""
        self.view: int = 0
        self.leader: bytes | None = None
        """The leader of the view, once a quorum has reached the view."""
        self.leaders: set[bytes | None] = set()
        """The leaders that this validator has seen in this epoch."""
        self.void_positions: int = 0
        """The positions that the engine has decided in this view since the last block that counts."""
        self._named: list[BlockRef] = []
        """The undecided blocks that the engine has last named as the ancestors of the next one."""
        self._is_closed = False
        """Whether the engine has named none since, because it expects no further proposal now."""
        self._offered: list[BlockRef] = []
        """This validator's own blocks of this view that are not ordered yet."""
        self._has_offered = False
        """Whether the engine may hold offers. It may still hold one that another leader has had ordered."""
        self._requests: dict[int, BlockRef] = {}
        """The blocks for which the engine wants to vote in this view, by position. Its window bounds them."""
        self._guarded(self._restore, saved)

    def _restore(self, saved: LiveRecords) -> None:
        """Build and start the engine, and report the decisions that this validator has logged."""
        spec = self._spec
        stable = self.log.stable
        steps = [step.record for step in saved.steps.values() if step.version == spec.version]  # each has its domain
        for step in steps:
            self._guard.restore(step)
        self._guard.stable(stable.position)
        records = [msgspec.msgpack.decode(record, type=spec.records) for step in steps for record in step.records]
        self.engine: ConsensusEngine = spec.build(self._setup, stable, records)
        """Only this class may give the engine an input. Checks may read its state."""
        is_new = not (records or stable.position)
        self._first_view = (self.engine if is_new else spec.build(self._setup, INITIAL_CHECKPOINT, ())).view
        """The engine's number for the view that the schedule counts as 0."""
        if stable.position:
            self._jump(stable, saved.decisions[stable.position].entry)
        self._catch_up([saved.decisions[position].entry for position in sorted(saved.decisions)])
        self._perform(self.engine.start(self._clock.now))  # only now, because it may commit the next position
        self._drain()

    def _guarded[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function that runs the plugin's code, and blame the plugin for an exception."""
        try:
            return function(*arguments)
        except BftkitError:
            raise
        except Exception as error:
            raise EngineError(f"engine {self._spec.name} failed: {type(error).__name__}: {error}") from error

    # --- What the validator asks -----------------------------------------------------------------------------------

    @property
    def progress(self) -> LogProgress:
        """What a status says about the log."""
        return LogProgress(self.log.position, self.log.stable.position)

    @property
    def is_leading(self) -> bool:
        """Whether this validator is the leader of the view."""
        return self.leader == self._settings.key

    @property
    def is_behind(self) -> bool:
        """Whether a block is final that the log has not decided."""
        return self.log.last_block.height < self._final.height

    @property
    def parent_hash(self) -> bytes:
        """The block on which this validator would build: its own last one of this view, or else the inherited one."""
        return follow(self.inherited if self.is_leading else self.ordered, self._offered).hash

    @property
    def inherited(self) -> BlockId:
        """The last block that the engine has named, or else the last ordered one.

        If the engine names none, a new leader does not know which blocks are still open, so its first ones may be void.
        """
        return follow(self.ordered, self._named) if self._named else self.ordered

    @property
    def takes_offer(self) -> bool:
        """Whether the engine could use another block. One that names its parents takes one at a time."""
        return not (self.names_parents and self.is_leading and (self._is_closed or self._offered))

    def requests(self) -> list[BlockRef]:
        """Return the blocks that the engine needs first. The others wait, so that a leader cannot fill the memory."""
        if not self._requests:
            return []
        first = sorted(self._requests)[: REQUESTS_PER_DEPTH * self._settings.genesis.depth]
        return [self._requests[position] for position in first]

    def leaders_since(self, view: int) -> list[bytes]:
        """List the scheduled leaders of the views that have ended since one began, at most one for each validator."""
        views = range(max(view, self.view - len(self.validators.keys)), self.view)
        return [self.scheduled_leader(each) for each in views]

    def recent_leaders(self) -> list[bytes | None]:
        """List the validators whose blocks may be on their way: the leader, and those whose blocks it inherits."""
        if not self.names_parents:
            return [self.leader]
        return [self.leader, *self.leaders_since(self.view - self._setup.depth)]

    def scheduled_leader(self, view: int) -> bytes:
        """Return the leader of a view, unless the engine elects its leaders."""
        return self.validators.keys[self._setup.leaders.leader(max(0, view - self._first_view))]

    def status(self) -> EngineStatus:
        """Return the engine's own report."""
        return self._guarded(self._check.status, self._guarded(self.engine.status))

    # --- What the validator reports --------------------------------------------------------------------------------

    def offer(self, header: Header) -> None:
        """Ask the engine to order this leader's accepted block."""
        block = reference(header)
        self._offered.append(block)
        self._has_offered = True
        self._inbox.append(inputs.BlockOffered(self._clock.now, block))

    def offer_fillers(self, fillers: Iterable[BlockRef]) -> None:
        """Ask the engine to order void references. This leader's blocks do not build on them."""
        self._has_offered = True
        self._inbox += [inputs.BlockOffered(self._clock.now, block) for block in fillers]

    def allow(self, blocks: Sequence[BlockRef]) -> None:
        """Let the engine vote for blocks that are accepted or void."""
        self._requests = {position: block for position, block in self._requests.items() if block not in blocks}
        self._inbox += [inputs.BlockValidated(self._clock.now, block) for block in dict.fromkeys(blocks)]

    def advance(self, state: ChainState) -> None:
        """Note that a further block is final."""
        self._final = BlockId(state.height, state.certificate.block_hash)
        self._settle_offers()

    def suspect(self) -> None:
        """Ask the engine to replace the leader."""
        if self.leader is not None:
            self._inbox.append(inputs.SuspectLeader(self._clock.now, self._pace.timeout_ms))

    def on_key_answered(self) -> None:
        """Send the messages and the checkpoint vote whose signatures have arrived, and ask for the others."""
        self._loop_back(self._guarded(self.outbox.on_key_answered))
        if not self._inbox:
            self._guarded(self._maintain_log)

    # --- The engine's inputs ---------------------------------------------------------------------------------------

    def run(self) -> bool:
        """Deliver all queued inputs or one expired timer. Return False if idle."""
        if not self._inbox and self._expiries:
            self._queue_expired_timer()  # only now, because any earlier input may cancel or restart the timer
        if not self._inbox:
            return False
        self._guarded(self._drain)
        return True

    def _queue_expired_timer(self) -> None:
        now = self._clock.now
        for name, expiry in self._expiries.items():
            if expiry <= now:
                self._cancel_timer(name)
                self._inbox.append(inputs.TimerFired(now, name, self._pace.timeout_ms))
                return

    def absorb(self) -> bool:
        """Deliver the queued inputs, and return whether the engine has only taken note of them."""
        self._has_acted = False
        self._guarded(self._drain)
        return not self._has_acted

    def _drain(self) -> None:
        while self._inbox:
            event = self._inbox.popleft()
            if type(event) is inputs.CheckpointStable:
                # No earlier: until the engine knows of the checkpoint, it may repeat votes below it.
                self._guard.stable(event.checkpoint.position)
                self._steps_since_compaction = MAX_STEPS
            self._perform(self.engine.step(event))
            if not self._inbox:
                self._maintain_log()

    def _loop_back(self, messages: Iterable[Any]) -> None:
        """Give the engine the messages that it has sent to itself."""
        for message in messages:
            self._inbox.append(inputs.Received(self._clock.now, self._members.own, message))

    def _discard_inputs(self, kind: type) -> None:
        self._inbox = deque(event for event in self._inbox if type(event) is not kind)

    # --- Messages --------------------------------------------------------------------------------------------------

    def receive(self, peer: bytes, message: EpochMessage) -> None:
        """Handle a message of this epoch from one of its validators."""
        match message:
            case EngineMessage():
                if problem := self._guarded(self._queue_message, peer, message.data):
                    self._outputs.reject(peer, problem)
            case CheckpointVote():
                self._on_counted(self._checkpoints.on_vote(peer, message))
            case FetchLog():
                self.log.serve(peer, message.position)
            case EngineLog():
                self._guarded(self._on_log, peer, message)

    def on_status(self, peer: bytes, status: Status) -> None:
        """Fetch the decisions that a validator of this epoch has, and repeat the checkpoint vote that it may lack."""
        if status.position > self.log.position or status.stable > self.log.stable.position:
            self.fetch_log([peer])
        self._checkpoints.repeat(peer, status.stable)

    def fetch_log(self, peers: Iterable[bytes]) -> None:
        """Ask validators for the decisions after this log."""
        self._outputs.send(peers, FetchLog(self.epoch, self.log.position))

    def _queue_message(self, peer: bytes, data: bytes) -> str | None:
        """Queue a member's message for the engine, or return why it is invalid."""
        spec = self._spec
        sender = self._members.indices[peer]
        try:
            message = self.codec.decode(data)
        except MalformedMessage as error:
            return str(error)
        if problem := spec.check(self._setup, sender, message):
            return problem
        if spec.is_redundant(self.engine, sender, message):
            return None
        if not self._members.have_signed(spec.claims(sender, message)):
            return "the engine's message has an invalid signature"
        self._inbox.append(inputs.Received(self._clock.now, sender, message))
        return None

    # --- The engine's outputs --------------------------------------------------------------------------------------

    def _perform(self, returned: list[outputs.EngineOutput]) -> None:
        """Perform the outputs of the engine's last step, which belong to the view that it is in afterwards."""
        self._follow_view()
        self._perform_outputs(returned)
        if self._spec.extends is not None:
            self._follow_named(self._spec.extends(self.engine))

    def _perform_outputs(self, returned: list[outputs.EngineOutput]) -> None:
        if not (checked := self._check.outputs(returned)):
            return
        self._has_acted = True
        refused = self._log_step(checked)
        for output in checked:
            match output:
                case outputs.Send() | outputs.Broadcast():
                    if not (refused and any(output is each for each in refused)):
                        self._loop_back(self.outbox.add(output, self.last_step))
                case outputs.SetTimer():
                    self._set_timer(output)
                case outputs.CancelTimer():
                    self._cancel_timer(output.timer)
                case outputs.Commit():
                    self._append(output)
                case outputs.ValidateBlock() if output.position > self.log.position:
                    self._requests[output.position] = output.block
                case outputs.Reject():
                    self._outputs.reject(self.validators.keys[output.sender], output.reason)
                case outputs.ReportEquivocation():
                    key = self.validators.keys[output.evidence.signer]
                    self._outputs.report("equivocation", f"{short(key)} signed conflicting engine messages", key)

    def _log_step(self, returned: list[outputs.EngineOutput]) -> list[outputs.EngineOutput]:
        """Log what a step persists and signs, and return the messages that the signing guard refuses."""
        records = [output.record for output in returned if isinstance(output, outputs.Persist)]
        signed = [output for output in returned if isinstance(getattr(output, "message", None), SignedMessage)]
        refused, new_slots = self._guard.admit_messages(signed)
        for _, problem in refused:
            self._outputs.report("unsigned", f"refused a signature for {self._spec.name}: {problem}")
        if self._spec.voted_position is not None:
            self.voted_position = max([self.voted_position or 0, *map(self._spec.voted_position, records)])
        if records or new_slots:
            self._write_step(self._guard.record_step(records, new_slots))
        return [output for output, _ in refused]

    def _write_step(self, record: StepRecord) -> None:
        self.last_step += 1
        self._steps_since_compaction = 0 if record.replaces_earlier else self._steps_since_compaction + 1
        step = Step(self.epoch, self.last_step, record, self._spec.version, self.voted_position)
        self._check.step(step)
        self._outputs.append(Write(step))

    def _set_timer(self, request: outputs.SetTimer) -> None:
        now = self._clock.now
        delay_ms = request.delay_ms
        if request.jitter_ms:
            delay_ms += int.from_bytes(digest_of("jitter", (self._settings.key, now))) % (request.jitter_ms + 1)
        self._expiries[request.timer] = now + max(1, delay_ms)
        self._timers.set(Timer.ENGINE, min(self._expiries.values()))

    def _cancel_timer(self, name: str) -> None:
        self._expiries.pop(name, None)
        if self._expiries:
            self._timers.set(Timer.ENGINE, min(self._expiries.values()))
        else:
            self._timers.cancel(Timer.ENGINE)

    # --- Views and offers ------------------------------------------------------------------------------------------

    def _follow_view(self) -> None:
        """Note the engine's view and leader. Offers and requests end with their view, or stale blocks would return."""
        view = self.engine.view
        index = self.engine.leader
        self._check.view(view, index)
        leader = None if index is None else self.validators.keys[index]
        if view == self.view and leader == self.leader:
            return
        if view != self.view:
            self._requests = {}
            if self.names_parents:  # the leaders of skipped views may have blocks that the next one inherits
                self.leaders.update(
                    self.scheduled_leader(each) for each in range(view)[-self._setup.depth - 1 :] if each > self.view
                )
        self.view = view
        self.leader = leader
        self.leaders.add(leader)
        self.void_positions = 0
        self._has_acted = True
        self._discard_inputs(inputs.SuspectLeader)
        self._withdraw_offers()
        if self._has_collector and leader is not None:
            self._checkpoints.repeat(leader)  # the last collector may have kept the vote

    def _follow_named(self, named: Sequence[BlockRef] | None) -> None:
        """Note on which blocks the next one builds. They stay needed, although their views have ended."""
        was_closed = self._is_closed
        self._is_closed = named is None
        is_news = named is not None and named != self._named
        if is_news:
            self._named = self._check.named(named)
        if is_news or self._is_closed != was_closed:
            self._has_acted = True
            self._settle_offers()

    def _withdraw_offers(self) -> None:
        if self._has_offered:
            self._offered = []
            self._has_offered = False
            self._discard_inputs(inputs.BlockOffered)
            self._inbox.appendleft(inputs.OffersWithdrawn(self._clock.now))

    def _settle_offers(self) -> None:
        """Note the last ordered block. Forget the offers up to the inherited one, or withdraw all if it is a rival."""
        decided = self.log.last_block
        self.ordered = decided if decided.height > self._final.height else self._final
        hashes = [hash_of_reference(block) for block in self._offered]
        inherited = self.inherited.hash
        if inherited in hashes:
            del self._offered[: hashes.index(inherited) + 1]
        elif hashes and not self._is_closed and self._offered[0].parent_hash != inherited:
            self._withdraw_offers()

    # --- The log ---------------------------------------------------------------------------------------------------

    def _append(self, entry: Commit) -> None:
        """Extend the log, unless catch-up has already supplied the position."""
        log = self.log
        if entry.position != log.position + 1:
            return
        height_before = log.last_block.height
        log.append(entry)
        if log.is_at_checkpoint:
            self._checkpoints.on_reached()
        self.void_positions = 0 if log.last_block.height > height_before else self.void_positions + 1
        self._follow_log()

    def _follow_log(self) -> None:
        self._settle_offers()
        self._requests = {at: block for at, block in self._requests.items() if at > self.log.position}

    def _jump(self, stable: Checkpoint, entry: Commit) -> None:
        self.log.jump(stable, entry)
        self._inbox.append(inputs.CaughtUp(self._clock.now, entry.position, entry.proof))
        self._follow_log()

    def _catch_up(self, entries: Sequence[Commit]) -> None:
        """Append trusted entries, and report the last one to the engine."""
        log = self.log
        position_before = log.position
        for entry in entries:
            self._append(entry)
        if log.position > position_before:
            self._inbox.append(inputs.CaughtUp(self._clock.now, log.position, log.entries[log.position].proof))

    def _on_log(self, peer: bytes, message: EngineLog) -> None:
        """Adopt a peer's stable checkpoint if it is newer, and append the decisions that follow this log."""
        log = self.log
        stable = message.stable
        if stable.position > log.stable.position and self._checkpoints.is_certified(stable):
            first = message.entries[0] if message.entries else None
            if first and log.position < stable.position == first.position and self._is_proved(peer, first):
                self._outputs.append(Write(Decision(self.epoch, first)))
                self._jump(stable, first)
            if stable.position <= log.position:
                self._stabilize(stable)
        highest = log.stable.position + self._setup.window + SPARE_POSITIONS
        entries: list[Commit] = []
        for entry in message.entries:
            is_next = entry.position == log.position + len(entries) + 1
            if is_next and entry.position <= highest:
                if not self._is_proved(peer, entry):
                    break
                entries.append(entry)
        self._catch_up(entries)

    def _is_proved(self, peer: bytes, entry: Commit) -> bool:
        spec = self._spec
        if spec.commit_problem(self._setup, entry) is None and self._members.have_signed(spec.proof_claims(entry)):
            return True
        self._outputs.reject(peer, f"the decision at position {entry.position} has no valid proof")
        return False

    def _maintain_log(self) -> None:
        """Vote for a checkpoint that the engine has reached, and keep the engine's records few."""
        if (vote := self._checkpoints.unsigned) is not None:
            receivers = [self.leader] if self._has_collector and self.leader else self.validators.keys
            self._on_counted(self._checkpoints.cast(vote, receivers))
        if self._steps_since_compaction >= MAX_STEPS:
            self._write_step(self._guard.compact(self.engine.compact()))

    def _on_counted(self, stable: Checkpoint | None) -> None:
        """Adopt the checkpoint, if any, that a vote has made stable. In a large set, the leader announces it."""
        if stable is None:
            return
        self._stabilize(stable)
        if self._has_collector and self.is_leading:
            self._outputs.send(self.validators.keys, EngineLog(self.epoch, stable, ()))

    def _stabilize(self, stable: Checkpoint) -> None:
        self.log.stabilize(stable)
        self._inbox.append(inputs.CheckpointStable(self._clock.now, stable))
