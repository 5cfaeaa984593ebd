"""Host one engine for one epoch, and read one block hash for each height from its log.

An engine orders references by position. A reference names a block's height, its parent and its header. It *counts* if
it is a child of the last one that counted. All others are *void*: rivals, their descendants, and blocks of past
heights. What counts depends on the log alone, never on how far this validator has committed.

To refuse a block is not to report it as available. A void block is available without a body.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import Any, TypeVar

import msgspec

from bftkit.chain.protocol.block import Header, block_hash_of
from bftkit.chain.protocol.consensus.engines import checkpoint_of, set_up
from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.events import Report, Write
from bftkit.chain.protocol.messages import (
    MAX_ENTRIES,
    REPLY_BYTES,
    CheckpointVote,
    EngineLog,
    EngineMessage,
    EpochMessage,
    FetchLog,
    Status,
)
from bftkit.chain.protocol.records import Decision, LiveRecords, Stable, Step
from bftkit.chain.protocol.state import ChainState
from bftkit.chain.protocol.validator_set import short
from bftkit.core import inputs, outputs
from bftkit.core.batch import BatchRef
from bftkit.core.certificate import QuorumCertificate, certificate_problem
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.codec import Codec
from bftkit.core.engine import EngineStatus
from bftkit.core.ids import canonical, digest_of
from bftkit.core.log import CommitEntry
from bftkit.core.quorum import FaultModel
from bftkit.core.signing_guard import SigningGuard
from bftkit.core.statement import MemberSignature, SignedMessage, Statement, statement_bytes
from bftkit.errors import BftkitError, EngineError, MalformedMessage

REQUESTS_PER_DEPTH = 8
"""How many of the engine's requests are kept, for each unit of the depth. The engine repeats the others."""

MAX_STEPS = 256
"""Number of logged steps after which the engine must compact its records, even without a new checkpoint."""

SPARE_POSITIONS = 1_024
"""Number of decisions beyond the engine's window that catch-up accepts. Engines may decide empty positions there."""

LOG_REPLIES_PER_TIMEOUT = 16
"""How often one validator gets the engine's decisions, because a short request has a long reply."""

_T = TypeVar("_T")
codec_of: Callable[[Any], Codec[Any]] = cache(Codec)
"""Return the codec for an engine's messages."""


def reference(header: Header) -> BatchRef:
    """Return the one reference by which engines order a block. Its digest is the block's hash."""
    return _reference(header.height, header.parent_hash, header.fields_hash)


def _reference(height: int, parent_hash: bytes, header_hash: bytes) -> BatchRef:
    digest = block_hash_of(height, parent_hash, header_hash)
    return BatchRef(digest, 0, 1, 1, number=height, content=header_hash, parent=parent_hash)


def _is_reference(ref: BatchRef) -> bool:
    """Engines compare only digests, so a leader must not be able to give a block another height or parent."""
    return ref == _reference(ref.number, ref.parent, ref.content)


def follow(height: int, block_hash: bytes, refs: Iterable[BatchRef]) -> tuple[int, bytes]:
    """Return the height and the hash of the last of these references that counts after a block."""
    for ref in refs:
        if (ref.number, ref.parent) == (height + 1, block_hash):
            height, block_hash = ref.number, ref.digest
    return height, block_hash


class Request(msgspec.Struct):
    """The engine's request for a block."""

    source: bytes | None
    """The validator to ask first."""
    view: int


class Ordering:
    """An engine with its log, checkpoints, timers and signing guard.

    Raises:
        EngineError: The engine is not installed, cannot run this epoch, or has raised an exception.
    """

    def __init__(self, context: Context, state: ChainState, saved: LiveRecords) -> None:
        self._context, epoch = context, state.epoch
        self.epoch: int = epoch.number
        self._keys, self._indices = epoch.validators.keys, epoch.validators.indices
        self._spec = spec = context.find_engine(epoch.engine.name)
        # Until the engine has decided something, validators with different versions must be able to agree on one.
        logged = saved.steps[max(saved.steps)].version if saved.steps and (saved.decisions or saved.stable) else ""
        if (other := state.engine_version or logged) and other != spec.version:
            raise EngineError(
                f"the chain runs version {other} of {spec.name}, but version {spec.version} is installed; "
                "reinstall the old one, and swap to another engine before you upgrade this one"
            )
        own = self._indices[context.key]
        self._setup, genesis = set_up(spec, context.genesis, state, own, context.checkpoint_interval)
        self.version: str = spec.version
        self._has_collector = context.is_large(epoch.validators)
        self.domain: bytes = self._setup.domain
        self.codec: Codec[Any] = codec_of(spec.messages)
        self._inbox: deque[inputs.EngineInput] = deque()
        self._timers: dict[str, int] = {}
        self._serves_again_at: dict[bytes, int] = {}
        self._final = state.height, state.certificate.block_hash
        self.view: int = 0
        self.leader: bytes | None = None
        """The leader of the view, once a quorum has reached the view."""
        self.leaders: set[bytes | None] = set()
        """The leaders that this validator has seen in this epoch."""
        self.void_positions: int = 0
        """The positions that the engine has decided in this view since the last block that counts."""
        self._offered: list[BatchRef] = []
        """This validator's own blocks of this view that are not ordered yet."""
        self.requests: dict[BatchRef, Request] = {}
        """The blocks for which the engine wants to vote in this view."""
        self._log: dict[int, CommitEntry] = {}
        """The decisions after the stable checkpoint."""
        self._checkpoint_votes: dict[int, CheckpointVote] = {}
        """Each validator's latest vote for a checkpoint."""
        self._stable = saved.stable.checkpoint if saved.stable else CheckpointCertificate(genesis.start, None)
        self._tip = self._stable.checkpoint
        """The log's last position, with the last block that the log has decided."""
        self._unsigned: CheckpointVote | None = None
        self._guard = SigningGuard(spec.signing)
        self._last_step = max(saved.steps, default=0)
        self._steps_since_compaction = len(saved.steps)
        steps = [step for step in saved.steps.values() if step.version == spec.version]  # each has its own domain
        for step in steps:
            self._guard.restore(step.record)
        self._guard.stable(self._stable.position)
        encoded = [record for step in steps for record in step.record.records]
        records = self._guarded(lambda: [msgspec.msgpack.decode(record, type=spec.records) for record in encoded])
        self._engine = self._guarded(spec.build, self._setup, genesis, self._stable, records)
        self._guarded(lambda: self._perform(self._engine.start(context.now)))
        if anchor := saved.decisions.get(self._stable.position):
            # An engine that chains its blocks builds on this one. Its own record of the block follows the checkpoint
            # in the log, so a power failure can lose that record on all validators.
            self._inbox.append(inputs.CaughtUp(context.now, anchor.entry.position, (), anchor.entry.proof))
        self._catch_up([decision.entry for decision in saved.decisions.values()])
        self._guarded(self._drain)

    def _guarded(self, function: Callable[..., _T], *arguments: Any) -> _T:
        """Call a function that runs the plugin's code, and blame the plugin for an exception."""
        try:
            return function(*arguments)
        except BftkitError:
            raise
        except Exception as error:
            raise EngineError(f"engine {self._spec.name} failed: {type(error).__name__}: {error}") from error

    # --- What the validator asks -----------------------------------------------------------------------------------

    @property
    def progress(self) -> tuple[int, int]:
        """The log's last position, and the position of its stable checkpoint."""
        return self._tip.position, self._stable.position

    @property
    def ordered(self) -> tuple[int, bytes]:
        """The height and the hash of the last block that is ordered, or final."""
        return (self._tip.height, self._tip.log_root) if self._tip.height > self._final[0] else self._final

    @property
    def parent_hash(self) -> bytes:
        """The block on which this validator would build: its own last one of this view, or else the last ordered one.

        A new leader does not know what it inherits, so its first blocks may be void.
        """
        return follow(*self.ordered, self._offered)[1]

    def status(self) -> EngineStatus:
        """Return the engine's own report."""
        return self._guarded(self._engine.status)

    # --- What the validator reports --------------------------------------------------------------------------------

    def offer(self, header: Header) -> None:
        """Ask the engine to order this leader's accepted block."""
        self._offered.append(ref := reference(header))
        self._inbox.append(inputs.BatchesAvailable(self._context.now, (ref,)))

    def allow(self, refs: Sequence[BatchRef]) -> None:
        """Let the engine vote for blocks that are accepted or void. It must not propose them itself."""
        for ref in refs:
            self.requests.pop(ref, None)
        if refs:
            self._inbox.append(inputs.BatchesAvailable(self._context.now, tuple(refs), decided=True))

    def advance(self, state: ChainState) -> None:
        """Note that a further block is final."""
        self._final = state.height, state.certificate.block_hash
        self._withdraw_void()

    def suspect(self) -> None:
        """Ask the engine to replace the leader."""
        if self.leader is not None:
            self._inbox.append(inputs.SuspectLeader(self._context.now, self._indices[self.leader]))

    def run(self) -> bool:
        """Deliver the expired timers and all queued inputs to the engine, and return whether there were any."""
        for timer, expiry in list(self._timers.items()):
            if self._context.has_come(expiry):
                del self._timers[timer]
                self._inbox.append(inputs.TimerFired(self._context.now, timer))
        had_inputs = bool(self._inbox)
        if had_inputs:
            self._guarded(self._drain)
        return had_inputs

    def _drain(self) -> None:
        while self._inbox:
            event = self._inbox.popleft()
            if type(event) is inputs.CheckpointStable:
                # No earlier: until the engine knows of the checkpoint, it may repeat votes below it.
                self._guard.stable(event.checkpoint.position)
            self._perform(self._engine.step(event))
            if not self._inbox:
                self._maintain_checkpoint()
        self._follow_view()

    def _follow_view(self) -> None:
        """Note the engine's view and leader. Offers and requests end with their view, or stale blocks would return."""
        status = self._engine.status()
        leader = None if status.leader is None else self._keys[status.leader]
        if (status.view, leader) != (self.view, self.leader):
            self.view, self.leader, self.void_positions = status.view, leader, 0
            self.leaders.add(leader)
            self.requests = {ref: request for ref, request in self.requests.items() if request.view == self.view}
            offered, self._offered = self._offered, []
            self.allow(offered)
            own = self._checkpoint_votes.get(self._setup.own)
            if self._has_collector and leader and own and own.position > self._stable.position:
                self._context.send([leader], own)  # the last collector may have kept it

    # --- Messages --------------------------------------------------------------------------------------------------

    def receive(self, peer: bytes, message: EpochMessage) -> None:
        """Handle a message of this epoch from one of its validators."""
        if isinstance(message, EngineMessage):
            self._guarded(self._on_engine_message, peer, message.data)
        elif isinstance(message, CheckpointVote):
            self._on_checkpoint_vote(peer, message)
        elif isinstance(message, FetchLog):
            self._serve_log(peer, message.position)
        else:
            self._guarded(self._on_log, peer, message)

    def on_status(self, peer: bytes, status: Status) -> None:
        """Fetch the decisions that a validator of this epoch has, and repeat the checkpoint vote that it may lack."""
        if status.position > self._tip.position or status.stable > self._stable.position:
            self._context.send([peer], FetchLog(self.epoch, self._tip.position))
        own = self._checkpoint_votes.get(self._setup.own)
        if own is not None and own.position > max(status.stable, self._stable.position):
            self._context.send([peer], own)

    def _on_engine_message(self, peer: bytes, data: bytes) -> None:
        spec, sender = self._spec, self._indices[peer]
        try:
            message = self.codec.decode(data)
        except MalformedMessage as error:
            return self._context.reject(peer, str(error))
        if problem := spec.check(self._setup, sender, message):
            return self._context.reject(peer, problem)
        if not all(map(_is_reference, spec.references(message))):
            return self._context.reject(peer, "the engine's message refers to something that is not a block")
        if spec.is_redundant(self._engine, sender, message):
            return None
        if not self._are_signed(spec.claims(sender, message)):
            return self._context.reject(peer, "the engine's message has an invalid signature")
        return self._inbox.append(inputs.Received(self._context.now, sender, message))

    def _are_signed(self, claims: Iterable[MemberSignature]) -> bool:
        keys, domain, verify = self._keys, self.domain, self._context.verify
        return all(
            0 <= signer < len(keys) and verify(keys[signer], statement_bytes(domain, statement), signature)
            for signer, statement, signature in claims
        )

    def _sign(self, statement: Statement) -> bytes:
        return self._context.sign(statement_bytes(self.domain, statement))

    # --- The engine's outputs --------------------------------------------------------------------------------------

    def _perform(self, steps: list[outputs.EngineOutput]) -> None:
        context = self._context
        refused = self._log_step(steps)
        for output in steps:
            if isinstance(output, (outputs.Send, outputs.Broadcast)):
                if not any(output is each for each in refused):
                    self._send(output)
            elif isinstance(output, outputs.SetTimer):
                jitter = int.from_bytes(digest_of("jitter", (context.key, context.now))) % (output.jitter_ms + 1)
                self._timers[output.timer] = context.now + max(1, output.delay_ms + jitter)
            elif isinstance(output, outputs.CancelTimer):
                self._timers.pop(output.timer, None)
            elif isinstance(output, outputs.Commit):
                self._append(CommitEntry(output.position, output.refs, output.proof))
            elif isinstance(output, outputs.FetchBatches):
                self._on_fetch(output)
            elif isinstance(output, outputs.StartCatchUp):
                if output.checkpoint is not None:
                    self._adopt(output.checkpoint)
                sources = [self._keys[source] for source in output.sources[:1]]
                context.send(sources, FetchLog(self.epoch, self._tip.position))
            elif isinstance(output, outputs.Reject):
                context.reject(self._keys[output.sender], output.reason)
            elif isinstance(output, outputs.ReportEquivocation):
                key = self._keys[output.evidence.signer]
                context.outputs.append(Report("equivocation", f"{short(key)} signed conflicting engine messages", key))

    def _log_step(self, steps: list[outputs.EngineOutput]) -> list[outputs.EngineOutput]:
        """Log what a step persists and signs, and return the messages that the signing guard refuses."""
        persists = [output for output in steps if isinstance(output, outputs.Persist)]
        signed = [output for output in steps if isinstance(getattr(output, "message", None), SignedMessage)]
        refused, new_slots = self._guard.admit_messages(signed)
        for _, problem in refused:
            self._context.outputs.append(Report("unsigned", f"refused a signature for {self._spec.name}: {problem}"))
        if persists or new_slots:
            record = self._guard.record_step(persists, new_slots)
            self._last_step += 1
            self._steps_since_compaction = 0 if record.replaces_earlier else self._steps_since_compaction + 1
            self._context.outputs.append(Write(Step(self.epoch, self._last_step, record, self._spec.version)))
        return [output for output, _ in refused]

    def _send(self, output: outputs.Send | outputs.Broadcast) -> None:
        message = output.message
        if isinstance(message, SignedMessage) and not getattr(message, "signature", None):
            message = msgspec.structs.replace(message, signature=self._sign(message.statement()))
        receivers = (self._keys[output.to],) if isinstance(output, outputs.Send) else self._keys
        self._context.send(receivers, EngineMessage(self.epoch, self.codec.encode(message)))
        # The engine may count its own vote at once, because no output leaves before the step's record is durable.
        if self._context.key in receivers:
            self._inbox.append(inputs.Received(self._context.now, self._setup.own, message))

    def _on_fetch(self, fetch: outputs.FetchBatches) -> None:
        """Answer for past and for certified blocks, and note the other requests."""
        # If a Byzantine fault-tolerant engine names no proposer, a quorum has accepted and stored the blocks.
        is_certified = fetch.proposer is None and self._spec.fault_model is FaultModel.BYZANTINE
        past, depth = self.ordered[0], self._context.genesis.depth
        self.allow([ref for ref in fetch.refs if (is_certified or ref.number <= past) and ref not in self._offered])
        source, view = self._keys[fetch.sources[0]] if fetch.sources else None, self._engine.view
        for ref in () if is_certified else fetch.refs:
            has_room = ref in self.requests or len(self.requests) < REQUESTS_PER_DEPTH * depth
            if has_room and ref.number > past and ref not in self._offered:
                self.requests[ref] = Request(source, view)

    def _withdraw_void(self) -> None:
        """Tell the engine to stop waiting for blocks of past heights, and for offers that have become void."""
        (height, block_hash), offered, self._offered = self.ordered, self._offered, []
        void = [ref for ref in self.requests if ref.number <= height]
        for ref in offered:
            height, block_hash = follow(height, block_hash, [ref])
            (self._offered if block_hash == ref.digest and ref.number > self.ordered[0] else void).append(ref)
        self.allow(void)

    # --- The log ---------------------------------------------------------------------------------------------------

    def _append(self, entry: CommitEntry) -> None:
        """Extend the log, unless catch-up has already supplied the position."""
        tip = self._tip
        if entry.position != tip.position + 1:
            return
        height, block_hash = follow(tip.height, tip.log_root, filter(_is_reference, entry.refs))
        self._log[entry.position] = entry
        self._tip = checkpoint_of(entry.position, height, block_hash)
        # After a crash, the engine or a peer supplies a decision again, unless a checkpoint has covered it. So the
        # decision at a checkpoint is durable before the vote for that checkpoint is sent.
        is_checkpoint = entry.position % self._context.checkpoint_interval == 0
        self._context.outputs.append(Write(Decision(self.epoch, entry), barrier=is_checkpoint))
        if is_checkpoint:
            self._unsigned = CheckpointVote(self.epoch, entry.position, height, block_hash, b"")
        self.void_positions = 0 if height > tip.height else self.void_positions + 1
        if height > tip.height:
            self._withdraw_void()

    def _catch_up(self, entries: Sequence[CommitEntry]) -> None:
        """Append trusted entries, and report them to the engine ahead of what follows from them."""
        before, waiting = self._tip.position, len(self._inbox)
        for entry in entries:
            self._append(entry)
        if added := [self._log[position] for position in range(before + 1, self._tip.position + 1)]:
            refs = tuple(ref for entry in added for ref in entry.refs)
            self._inbox.insert(waiting, inputs.CaughtUp(self._context.now, added[-1].position, refs, added[-1].proof))

    def _serve_log(self, peer: bytes, position: int) -> None:
        context = self._context
        if context.now < self._serves_again_at.get(peer, context.now):
            return
        self._serves_again_at[peer] = context.now + context.timeout_ms // LOG_REPLIES_PER_TIMEOUT
        entries: list[CommitEntry] = []
        room = REPLY_BYTES
        for entry in self._log.values():
            if entry.position > position:
                room -= len(canonical(entry))
                if len(entries) == MAX_ENTRIES or (entries and room < 0):
                    break
                entries.append(entry)
        context.send([peer], EngineLog(self.epoch, self._stable, tuple(entries)))

    def _on_log(self, peer: bytes, message: EngineLog) -> None:
        spec = self._spec
        self._adopt(message.stable)
        last = self._stable.position + spec.window(self._setup) + SPARE_POSITIONS
        entries: list[CommitEntry] = []
        for entry in message.entries:
            if entry.position == self._tip.position + len(entries) + 1 <= last:
                is_well_formed = all(map(_is_reference, entry.refs)) and not spec.commit_problem(self._setup, entry)
                if not is_well_formed or not self._are_signed(spec.proof_claims(entry)):
                    self._context.reject(peer, f"the decision at position {entry.position} has no valid proof")
                    break
                entries.append(entry)
        self._catch_up(entries)

    # --- Checkpoints (PBFT §4.3) -----------------------------------------------------------------------------------

    def _on_checkpoint_vote(self, peer: bytes, vote: CheckpointVote) -> None:
        sender = self._indices[peer]
        known = self._checkpoint_votes.get(sender, self._stable)
        if vote.position <= max(known.position, self._stable.position):
            return
        statement = checkpoint_of(vote.position, vote.height, vote.block_hash).statement()
        if not self._are_signed([MemberSignature(sender, statement, vote.signature)]):
            self._context.reject(peer, "a checkpoint vote has an invalid signature")
            return
        self._checkpoint_votes[sender] = vote
        self._count_checkpoint_votes()

    def _maintain_checkpoint(self) -> None:
        """Vote for a checkpoint that the engine has reached, and keep the engine's records few."""
        if (vote := self._unsigned) is not None:
            self._unsigned = None
            signature = self._sign(checkpoint_of(vote.position, vote.height, vote.block_hash).statement())
            self._checkpoint_votes[self._setup.own] = vote = msgspec.structs.replace(vote, signature=signature)
            self._context.send([self.leader] if self._has_collector and self.leader else self._keys, vote)
            self._count_checkpoint_votes()
        if self._steps_since_compaction >= MAX_STEPS:
            self._steps_since_compaction = 0
            self._guard.forget_abandoned_views()
            self._inbox.append(inputs.CheckpointStable(self._context.now, self._stable))

    def _count_checkpoint_votes(self) -> None:
        own = self._checkpoint_votes.get(self._setup.own)
        if own is None or own.position <= self._stable.position:
            return
        point = own.position, own.height, own.block_hash
        votes = self._checkpoint_votes.items()
        signatures = {
            key: vote.signature for key, vote in votes if (vote.position, vote.height, vote.block_hash) == point
        }
        if self._setup.membership.quorum.is_quorum(signatures):
            checkpoint = checkpoint_of(*point)
            certificate = QuorumCertificate.of(checkpoint.statement(), signatures, len(self._keys))
            self._stabilize(CheckpointCertificate(checkpoint, certificate))
            if self._has_collector and self.leader == self._context.key:
                self._context.send(self._keys, EngineLog(self.epoch, self._stable, ()))

    def _adopt(self, stable: CheckpointCertificate) -> None:
        """Make a peer's checkpoint stable, if it is newer and certified."""
        point, certificate = stable.checkpoint, stable.certificate
        if (
            certificate is not None
            and point.position > self._stable.position
            and point == checkpoint_of(point.position, point.height, point.log_root)
            and stable.matches_checkpoint()
            and certificate_problem(certificate, self._setup.membership.quorum) is None
            and self._are_signed(certificate.claims())
        ):
            self._stabilize(stable)

    def _stabilize(self, stable: CheckpointCertificate) -> None:
        self._stable = stable
        self._context.outputs.append(Write(Stable(self.epoch, stable)))
        self._log = {position: entry for position, entry in self._log.items() if position > stable.position}
        if stable.position > self._tip.position:
            self._tip = stable.checkpoint
            self._inbox.append(inputs.CaughtUp(self._context.now, stable.position, (), None))
            self._withdraw_void()
        self._inbox.append(inputs.CheckpointStable(self._context.now, stable))
