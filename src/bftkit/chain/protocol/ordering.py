"""Host one engine for one epoch, and read one block hash for each height from its log.

An engine orders references by position. A position may be empty, or have rival blocks or blocks of past heights. The
*decision* for a height is the first reference to that height, unless the log has already passed the height. It depends
on the log alone, never on how far this validator has finalized.

To refuse a block is not to report it as available. A block of a past height is void, and available without a body.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import Any, TypeVar

import msgspec

from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.encoding import hash_of
from bftkit.chain.protocol.engines import CHECKPOINT_INTERVAL, checkpoint_of, set_up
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
from bftkit.core.ids import DIGEST_BYTES, canonical, digest_of
from bftkit.core.log import CommitEntry
from bftkit.core.quorum import FaultModel
from bftkit.core.signing_guard import SigningGuard
from bftkit.core.statement import MemberSignature, SignedMessage, Statement, statement_bytes
from bftkit.errors import BftkitError, EngineError, MalformedMessage

REQUESTS_PER_VALIDATOR = 4
"""Number of blocks that the engine may request at one height, for each validator.

Each leader may name one. A block that a quorum has certified was first accepted from its proposer, from a peer that
announced it, or from a leader.
"""

MAX_STEPS = 256
"""Number of logged steps after which the engine must compact its records, even without a new checkpoint."""

SPARE_POSITIONS = 1_024
"""Number of decisions beyond the engine's window that catch-up accepts. Engines may decide empty positions there."""

LOG_REPLIES_PER_TIMEOUT = 8
"""How often one validator gets the engine's decisions, because a short request has a long reply."""

_T = TypeVar("_T")
codec_of: Callable[[Any], Codec[Any]] = cache(Codec)
"""Return the codec for an engine's messages."""


def reference(height: int, block_hash: bytes) -> BatchRef:
    """Return the one reference by which engines order a block.

    Engines compare digests, so the digest covers the height. Otherwise a leader could void a block by misnumbering it.
    Origin and size are constant, because a validator offers one block at a time and nothing needs fair scheduling.
    """
    return BatchRef(hash_of("reference", height, block_hash), 0, 1, 1, number=height, content=block_hash)


def _is_reference(ref: BatchRef) -> bool:
    return len(ref.content) == DIGEST_BYTES and ref == reference(ref.number, ref.content)


class Request(msgspec.Struct):
    """The engine's request for a block."""

    source: bytes | None
    """The validator to ask first."""
    leader: bytes | None
    """The leader whose new proposal names the block, or None if a quorum has accepted the block."""
    since: int
    """When the engine first requested the block."""
    is_open: bool = True


class Ordering:
    """An engine with its log, checkpoints, timers and signing guard.

    Raises:
        EngineError: The engine is not installed, cannot run this epoch, or has raised an exception.
    """

    def __init__(self, context: Context, state: ChainState, saved: LiveRecords) -> None:
        self._context, epoch, final_height = context, state.epoch, state.height
        self.epoch: int = epoch.number
        self._keys, self._indices = epoch.validators.keys, epoch.validators.indices
        self._spec = spec = context.find_engine(epoch.engine.name)
        versions = state.engine_version, *(step.version for step in saved.steps.values())
        if other := next((each for each in versions if each and each != spec.version), None):
            raise EngineError(
                f"the chain runs version {other} of {spec.name}, but version {spec.version} is installed; "
                "reinstall the old one, and swap to another engine before you upgrade this one"
            )
        self._setup, genesis = set_up(spec, context.genesis.chain_id, epoch, self._indices[context.key])
        self.domain: bytes = self._setup.domain
        self.codec: Codec[Any] = codec_of(spec.messages)
        self._inbox: deque[inputs.EngineInput] = deque()
        self._timers: dict[str, int] = {}
        self.longest_timer_ms: int = 0
        """The longest delay that the engine has asked for, which shows how slow it expects the network to be."""
        self._away: tuple[int, ...] = ()
        self._serves_again_at: dict[bytes, int] = {}
        self._final_height = final_height
        self._offered: BatchRef | None = None
        self._requests: dict[int, dict[bytes, Request]] = {}
        """The engine's requests for the next two heights."""
        self._named: dict[tuple[int, bytes], bytes] = {}
        """The one block that each leader has named at each of these heights."""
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
        for step in saved.steps.values():
            self._guard.restore(step.record)
        self._guard.stable(self._stable.position)
        encoded = [record for step in saved.steps.values() for record in step.record.records]
        records = self._guarded(lambda: [msgspec.msgpack.decode(record, type=spec.records) for record in encoded])
        self._engine = self._guarded(spec.build, self._setup, genesis, self._stable, records)
        self._guarded(lambda: self._perform(self._engine.start(context.now)))
        if anchor := saved.decisions.get(self._stable.position):
            # An engine that chains its blocks builds on this one. Its own record of the block follows the checkpoint
            # in the log, so a power failure can lose that record on all validators.
            self._inbox.append(inputs.CaughtUp(context.now, anchor.entry.position, (), anchor.entry.proof))
        self._catch_up([decision.entry for decision in saved.decisions.values()])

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
    def trusts_leader(self) -> bool:
        """Whether the engine tolerates only crashes, and so keeps any leader that sends heartbeats."""
        return self._spec.fault_model is FaultModel.CRASH

    @property
    def progress(self) -> tuple[int, int]:
        """The log's last position, and the position of its stable checkpoint."""
        return self._tip.position, self._stable.position

    @property
    def is_decided(self) -> bool:
        """Whether the log has a decision for the next height."""
        return self._tip.height > self._final_height

    @property
    def decision(self) -> bytes | None:
        """The hash that the engine has decided for the next height, unless the log is further ahead."""
        return self._tip.log_root if self._tip.height == self._final_height + 1 else None

    @property
    def requests(self) -> dict[bytes, Request]:
        """The engine's requests for blocks of the next height, by hash."""
        return self._requests.get(self._final_height + 1, {})

    @property
    def view(self) -> int:
        """The engine's current view."""
        return self._engine.view

    @property
    def leader(self) -> bytes | None:
        """The leader of the current view, if the engine knows it."""
        leader = self.status().leader
        return self._keys[leader] if leader is not None and 0 <= leader < len(self._keys) else None

    def status(self) -> EngineStatus:
        """Return the engine's own report."""
        return self._guarded(self._engine.status)

    # --- What the validator reports --------------------------------------------------------------------------------

    def offer(self, block_hash: bytes) -> None:
        """Report an accepted block of the next height.

        The engine should order only the first one, so a correct leader names one block for each height. For a further
        block, the engine learns only that it may vote.
        """
        ref = reference(self._final_height + 1, block_hash)
        self._offered = self._offered or ref
        if request := self.requests.get(block_hash):
            request.is_open = False
        self._inbox.append(inputs.BatchesAvailable(self._context.now, (ref,), decided=ref != self._offered))

    def finalized(self, height: int) -> None:
        """Note that the blocks up to a height are final."""
        self._final_height = height
        self._void()

    def suspect(self, leader: bytes) -> None:
        """Ask the engine to replace a leader, if the engine can."""
        if self._spec.suspects_leaders and leader != self._context.key:
            self._inbox.append(inputs.SuspectLeader(self._context.now, self._indices[leader]))

    def set_away(self, keys: Iterable[bytes]) -> None:
        """Name the validators that the engine should not wait for."""
        away = tuple(self._indices[key] for key in keys)
        if self._spec.skips_away_members and away != self._away:
            self._away = away
            self._inbox.append(inputs.MembersAway(self._context.now, away, away))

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
                self.longest_timer_ms = max(self.longest_timer_ms, output.delay_ms + output.jitter_ms)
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
            # `ForwardBatches` needs no message, because every status announces the offered block.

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
        """Answer for void blocks, and note the other requests. The engine repeats a request that is dropped."""
        past = max(self._tip.height, self._final_height)
        if void := tuple(ref for ref in fetch.refs if ref.number <= past):
            self._inbox.append(inputs.BatchesAvailable(self._context.now, void, decided=True))
        leader = None if fetch.proposer is None else self._keys[fetch.proposer]
        for ref in fetch.refs:
            if not past < ref.number <= self._final_height + 2:
                continue
            requests = self._requests.setdefault(ref.number, {})
            # A crash-tolerant leader also names the blocks that its predecessors have left in its log.
            is_limited = not self.trusts_leader
            if leader and is_limited and self._named.setdefault((ref.number, leader), ref.content) != ref.content:
                self.suspect(leader)
            elif ref.content in requests or len(requests) < REQUESTS_PER_VALIDATOR * len(self._keys):
                since = requests[ref.content].since if ref.content in requests else self._context.now
                requests[ref.content] = Request(self._keys[fetch.sources[0]] if fetch.sources else None, leader, since)

    def _void(self) -> None:
        """Tell the engine to stop waiting for the blocks of heights that are decided or final."""
        past, void = max(self._tip.height, self._final_height), []
        for height in [height for height in self._requests if height <= past]:
            void += [reference(height, key) for key, request in self._requests.pop(height).items() if request.is_open]
        self._named = {slot: block_hash for slot, block_hash in self._named.items() if slot[0] > past}
        if self._offered is not None and self._offered.number <= past:
            void.append(self._offered)
            self._offered = None
        if void:
            self._inbox.append(inputs.BatchesAvailable(self._context.now, tuple(dict.fromkeys(void)), decided=True))

    # --- The log ---------------------------------------------------------------------------------------------------

    def _append(self, entry: CommitEntry) -> None:
        """Extend the log, unless catch-up has already supplied the position."""
        tip = self._tip
        if entry.position != tip.position + 1:
            return
        height, block_hash = tip.height, tip.log_root
        for ref in entry.refs:
            if ref.number > height and _is_reference(ref):
                height, block_hash = ref.number, ref.content
        self._log[entry.position] = entry
        self._tip = checkpoint_of(entry.position, height, block_hash)
        # After a crash, the engine or a peer supplies a decision again, unless a checkpoint has covered it. So the
        # decision at a checkpoint is durable before the vote for that checkpoint is sent.
        is_checkpoint = entry.position % CHECKPOINT_INTERVAL == 0
        self._context.outputs.append(Write(Decision(self.epoch, entry), barrier=is_checkpoint))
        if is_checkpoint:
            self._unsigned = CheckpointVote(self.epoch, entry.position, height, block_hash, b"")
        if height > tip.height:
            self._void()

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
            self._context.send(self._keys, vote)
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
            self._void()
        self._inbox.append(inputs.CheckpointStable(self._context.now, stable))
