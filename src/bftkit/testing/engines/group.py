"""A fast, deterministic test harness that runs a group of engines without replicas, disks or a network.

`EngineGroup` does what replicas do for engines: it signs and verifies messages, makes records durable and executes
batches instantly, creates checkpoints, delivers batch bodies and decided positions, and checks the safety rules at each
step. It offers batches only to leaders, and suspects a leader that orders none (`bftkit.testing.engines.supervisor`).
It knows an engine only through its `EngineSpec`.

Bodies, checkpoints and log entries are not sent as messages. An instance reads them directly from its peers, subject to
`deliverable` and the network delay.

An *instance* is one running engine. Its *identity* is the member whose key it uses. Usually each member has one
instance; two instances with one identity are twins, and that member counts as Byzantine.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import Any

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.engine import EngineContext, EngineSpec
from bftkit.core.epoch import EpochStart
from bftkit.core.ids import ReplicaIndex, canonical
from bftkit.core.inputs import BatchesAvailable, CheckpointStable, EngineInput, Received, TimerFired
from bftkit.core.log import CommitEntry
from bftkit.core.membership import Membership
from bftkit.core.outputs import (
    Broadcast,
    CancelTimer,
    Commit,
    EngineOutput,
    FetchBatches,
    Persist,
    Reject,
    ReportEquivocation,
    Send,
    SetTimer,
    StartCatchUp,
)
from bftkit.core.quorum import Quorum
from bftkit.core.statement import SignedMessage
from bftkit.testing.engines.instance import NEVER, START, GroupSettings, Instance, Rewrite, genesis_of, membership_of
from bftkit.testing.engines.invariants import EngineInvariants, JudgesProofs, RemembersRecords, load_invariants
from bftkit.testing.engines.message_kinds import describe_batches, describe_message
from bftkit.testing.engines.signing import GroupSigning
from bftkit.testing.engines.supervisor import REPEAT_MS, WATCHDOG, Work
from bftkit.testing.engines.values import Values
from bftkit.testing.violation import Violation

__all__ = ["START", "Deliverable", "EngineGroup", "GroupSettings", "Instance", "OnStep", "Rewrite"]

Deliverable = Callable[[int, int, Any], bool]
"""A predicate that decides whether to deliver a payload, given the sender, the receiver and the payload.

The payload is an engine message, a `Work` or `FetchBatches` for batch bodies, a `CommitEntry` for decided
positions, or a `CheckpointCertificate` for stable checkpoints.
"""

Handler = Callable[[Instance, Any], None]
OnStep = Callable[[Instance, EngineInput, list[EngineOutput]], None]

FETCH_AGAIN_MS = 100
"""How long to wait before a missing batch body is requested again."""
_ANY_LIFE = -1
"""Sentinel incarnation for events that survive a crash of their instance, such as messages in flight."""


def _reencoded(decoder: msgspec.msgpack.Decoder[Any], value: Any) -> Any:
    """Return a value after an encoding round trip, or None if the decoder rejects it."""
    try:
        return decoder.decode(canonical(value))
    except msgspec.ValidationError:
        return None


class EngineGroup:
    """Runs instances of one engine on a virtual clock, and raises `Violation` as soon as a rule is broken.

    Set any hooks, then call `start` once before using the group.

    Args:
        spec: The engine specification.
        members: Number of members.
        seed: Determines delays, losses and timer jitter.
        identity: The member index for each instance. Repeat an index to create twins.
        settings: Engine options, voting powers, checkpoint interval and optional checks.
    """

    _planned = 0

    def __init__(
        self,
        spec: EngineSpec,
        members: int = 4,
        seed: int = 0,
        *,
        identity: Sequence[ReplicaIndex] | None = None,
        settings: GroupSettings | None = None,
    ) -> None:
        self.spec = spec
        self.members = members
        self.settings: GroupSettings = settings or GroupSettings()
        self.random: random.Random = random.Random(seed)
        self.options: Any = spec.options_type() if self.settings.options is None else self.settings.options
        self.membership: Membership = membership_of(spec, members, self.settings.powers)
        self.quorum: Quorum = self.membership.quorum
        self.genesis: EpochStart = genesis_of(spec, self.membership, self.options, self.settings.interval)
        self.now: int = self.settings.begin_ms
        self.steps: int = 0
        """Number of inputs that the engines have handled."""
        self.sent: int = 0
        """Number of messages sent, counted once per receiver."""
        self.refused: int = 0
        """Number of Byzantine messages that failed the engine's `check` or carried a forged signature."""
        self.loss: float = 0.0
        """Probability that a transmission between instances is lost."""
        self.repeat: float = 0.0
        """The fraction of messages between instances that arrive twice."""
        self.delay_ms: tuple[int, int] = (1, 1)
        """Minimum and maximum network delay."""
        self.deliverable: Deliverable | None = None
        """A filter applied to each transmission at send time, or None to deliver everything."""
        self.on_step: OnStep | None = None
        """Called after each step, once its outputs have been performed or a crash has interrupted them."""
        self.on_commit: Callable[[Instance, CommitEntry], None] | None = None
        """Called just before each decided position is appended to an instance's log."""
        self.traced: bool = self.settings.traced
        self.trace: list[str] = []
        self.names: dict[bytes, str] = {}
        """The name that traces show for each batch and for each value that has received a vote, keyed by digest."""
        self.values: Values = Values(spec, self.names)
        self.accused: list[tuple[Instance, ReportEquivocation]] = []
        self.watch: EngineInvariants | None = load_invariants(spec.name, members) if self.settings.invariants else None
        """The invariant checker that the engine's package provides, if enabled."""
        self._remembering = self.watch if isinstance(self.watch, RemembersRecords) else None
        self._judging = self.watch if isinstance(self.watch, JudgesProofs) else None
        self.signing: GroupSigning = GroupSigning(spec, self.membership, self.watch)
        self.decided: dict[int, tuple[BatchRef, ...]] = {}
        """The batches that honest instances have decided, by position."""
        self._votes: dict[int, dict[Checkpoint, list[ReplicaIndex]]] = {}
        self.certificates: dict[int, CheckpointCertificate] = {}
        """The certified checkpoints, by position."""
        identities = tuple(range(members) if identity is None else identity)
        self.instances: list[Instance] = [
            Instance(spec, number, who, self.make_context(number, who), honest=identities.count(who) == 1)
            for number, who in enumerate(identities)
        ]
        self.of_identity: list[list[Instance]] = [
            [one for one in self.instances if one.identity == who] for who in range(members)
        ]
        self._events: list[tuple[int, int, Handler, Instance, int, Any]] = []
        self._messages, self._records = msgspec.msgpack.Decoder(spec.messages), msgspec.msgpack.Decoder(spec.records)
        self._performers: dict[type, Handler] = self._make_performers()

    def make_context(self, number: int, identity: ReplicaIndex) -> EngineContext:
        """Create an instance's context. Subclasses may override this method.

        Args:
            number: Index of the instance.
            identity: Index of the member whose key the instance uses.

        Returns:
            The context to build the engine with.
        """
        leaders = self.settings.leaders or self.membership.leaders()
        genesis = self.genesis
        return EngineContext(
            identity, self.membership, self.options, genesis.config.limits, leaders, domain=genesis.domain()
        )

    def start(self) -> EngineGroup:
        """Start every engine that is not down.

        Returns:
            The group, for chaining.
        """
        period = self.settings.exchange_ms
        for instance in self.instances:
            if instance.alive:
                self._build(instance)
                self._resume(instance)
            if instance.alive and period is not None:
                first = 1 + instance.number * period // len(self.instances)
                self._after(first, self._exchange, instance)
        return self

    # --- Time ---

    def _after(self, delay: int, handler: Handler, instance: Instance, argument: Any = None) -> None:
        """Schedule an event that is cancelled if its instance crashes."""
        self._planned += 1
        heapq.heappush(self._events, (self.now + delay, self._planned, handler, instance, instance.life, argument))

    def after_any_life(self, delay: int, handler: Handler, instance: Instance, argument: Any = None) -> None:
        """Schedule an event that survives a crash of its instance.

        Args:
            delay: Delay in virtual milliseconds.
            handler: Called with `instance` and `argument`.
            instance: The target of the event.
            argument: The event's payload.
        """
        self._planned += 1
        heapq.heappush(self._events, (self.now + delay, self._planned, handler, instance, _ANY_LIFE, argument))

    def _next(self) -> None:
        due, _, handler, instance, life, argument = heapq.heappop(self._events)
        self.now = max(self.now, due)  # an adversary makes events late
        if life in (_ANY_LIFE, instance.life):
            handler(instance, argument)

    def has_pending_events(self, instance: Instance) -> bool:
        """Check whether an instance will take another step without input from its peers.

        Args:
            instance: The instance to check.

        Returns:
            Whether one of the engine's timers or a local event is pending.
        """
        return any(name != WATCHDOG for name in instance.timers) or any(
            one is instance and life == one.life and handler not in (self._exchange, self._share_again, self._fire)
            for _, _, handler, one, life, _ in self._events
        )

    def run(self, duration: int) -> None:
        """Advance the clock, processing events as they become due.

        Args:
            duration: Virtual milliseconds to advance by.
        """
        end = self.now + duration
        events = self._events
        while events and events[0][0] <= end:
            self._next()
        self.now = end

    def run_until(self, condition: Callable[[], bool], limit: int) -> int:
        """Process events until a condition holds.

        Args:
            condition: Evaluated before each event.
            limit: Timeout in virtual milliseconds.

        Returns:
            The elapsed virtual milliseconds.

        Raises:
            Violation: The timeout expires.
        """
        begun = self.now
        while not condition():
            if not self._events or self._events[0][0] > begun + limit:
                raise Violation("\n".join([f"timed out after {limit} ms:", *self.states(), *self.trace[-30:]]))
            self._next()
        return self.now - begun

    def _delay(self) -> int:
        """Draw a random network delay, in milliseconds."""
        shortest, longest = self.delay_ms
        return shortest if shortest == longest else self.random.randint(shortest, longest)

    def _is_lost(self) -> bool:
        """Decide at random whether a transmission is lost."""
        return self.loss > 0.0 and self.random.random() < self.loss

    def _passes(self, sender: Instance, receiver: Instance, what: Any) -> bool:
        """Return whether the `deliverable` filter allows a transmission."""
        return self.deliverable is None or self.deliverable(sender.number, receiver.number, what)

    # --- Work ---

    def batch(self, name: str, origin: ReplicaIndex = 0) -> BatchRef:
        """Create a batch without submitting it.

        Args:
            name: The batch's name in traces.
            origin: Index of the originating member.

        Returns:
            A reference whose digest depends on both the name and the origin.
        """
        ref = BatchRef(sha256(b"%d/" % origin + name.encode()).digest(), origin, 1, 10)
        self.names[ref.digest] = name
        return ref

    def submit(self, name: str, origin: ReplicaIndex = 0, to: Sequence[int] | None = None) -> BatchRef:
        """Create a batch, and give it to instances as work. They pass it on, and a leader is offered it.

        Args:
            name: The batch's name in traces.
            origin: Index of the originating member.
            to: Indices of the instances that store the batch. Defaults to all.

        Returns:
            The batch reference.
        """
        ref = self.batch(name, origin)
        holders = [one for one in self.instances if one.alive and (to is None or one.number in to)]
        for instance in holders:
            instance.store((ref,))
        for instance in holders:
            self._resume(instance)
        return ref

    def step(self, instance: Instance, event: EngineInput) -> None:
        """Pass an input to an engine, and perform its outputs.

        Args:
            instance: The target instance. Nothing happens if it is down.
            event: The input.
        """
        if not instance.alive:
            return
        self.steps += 1
        self.values.note_input(instance.number, event)
        view = instance.engine.view
        outputs = instance.engine.step(event)
        if instance.engine.view != view:
            instance.asked.clear()  # the engine must repeat the requests that it still needs
        if outputs:
            self._perform(instance, outputs)
            # A change without an output is checked with the next output.
            if self.watch is not None and instance.honest and instance.alive:
                self._expect_none(instance, self.watch.stepped(instance.identity, instance.engine))
                if self._remembering is not None:
                    self._remembering.recorded(instance.identity, instance.engine)
        if self.on_step is not None:
            self.on_step(instance, event, outputs)
        self._supervise(instance)

    def _supervise(self, instance: Instance) -> None:
        """Bring an instance's offers and its watchdog up to date with the engine's view and leader."""
        if not instance.alive:
            return
        supervisor, view = instance.supervisor, instance.engine.view
        leader = instance.engine.status().leader if instance.work else None
        if (offer := supervisor.next_offer(self.now, view, leader, instance.work)) is not None:
            self.step(instance, offer)
        elif (change := supervisor.watch(self.now, view, leader, len(instance.decided))) is not None:
            self._performers[type(change)](instance, change)

    def _expect_none(self, instance: Instance, problem: str | None) -> None:
        if problem is not None:
            raise Violation(f"{instance.name}: {problem}")

    # --- Crashes ---

    def crash(self, number: int) -> None:
        """Stop an instance, which loses everything that it has not persisted.

        Args:
            number: Index of the instance.
        """
        instance = self.instances[number]
        if self.traced:
            self.add_trace(f"{instance.name} crashes")
        instance.crash()
        if self.watch is not None:
            self.watch.restarted(instance.identity)

    def restart(self, number: int, *, memory: bool = True) -> None:
        """Restart a crashed instance from its records, as its replica would.

        Args:
            number: Index of the instance.
            memory: If False, restart with an empty disk.
        """
        instance = self.instances[number]
        if instance.alive:
            return
        if self.traced:
            self.add_trace(f"{instance.name} restarts")
        if not memory:
            instance.forget()
        instance.alive = True
        life = instance.life
        self._build(instance)
        if instance.life == life and instance.position > instance.stable.position:
            self.step(instance, instance.decisions_after(instance.stable.position, self.now))
        self._resume(instance)
        if instance.life == life:
            self._exchange(instance)
            for position, certificate in self.certificates.items():  # the crash may have lost every copy
                if max(one.stable.position for one in self.instances) < position <= len(instance.log):
                    self._send_certificate(instance, certificate)

    def _build(self, instance: Instance) -> None:
        instance.engine = self.spec.build(instance.context, self.genesis, instance.stable, tuple(instance.records))
        self._perform(instance, instance.engine.start(self.now))

    # --- Outputs ---

    def _make_performers(self) -> dict[type, Handler]:
        return {
            Send: lambda instance, output: self._send(instance, output.message, output.to),
            Broadcast: lambda instance, output: self._send(instance, output.message, None),
            Persist: self._on_persist,
            SetTimer: self._on_set_timer,
            CancelTimer: self._on_cancel_timer,
            Commit: self._on_commit,
            FetchBatches: self._fetch,
            StartCatchUp: self._on_start_catch_up,
            ReportEquivocation: self._on_report_equivocation,
            Reject: self._on_reject,
        }

    def _perform(self, instance: Instance, outputs: list[EngineOutput]) -> None:
        life = instance.life
        for output in outputs:
            if instance.life != life:
                return
            if instance.crash_after != NEVER:
                instance.crash_after -= 1
                if instance.crash_after == NEVER:
                    self.crash(instance.number)
                    return
            self._performers[type(output)](instance, output)

    def _on_persist(self, instance: Instance, output: Persist) -> None:
        record = output.record
        if self.settings.thorough:
            record = _reencoded(self._records, record)
            if record != output.record:
                raise Violation(f"encoding error: {instance.name}'s record does not round-trip: {output.record}")
        instance.records = [record] if output.replaces_earlier else [*instance.records, record]

    def _on_set_timer(self, instance: Instance, output: SetTimer) -> None:
        delay = output.delay_ms + (self.random.randint(0, output.jitter_ms) if output.jitter_ms else 0)
        # The counter rises with each planned event, so this number identifies the current setting of the timer.
        number = instance.timers[output.timer] = self._planned
        self._after(delay, self._fire, instance, (output.timer, number))

    def _fire(self, instance: Instance, timer: tuple[str, int]) -> None:
        name, number = timer
        if instance.timers.get(name) != number:
            return
        del instance.timers[name]
        if name == WATCHDOG:
            event: EngineInput = instance.supervisor.suspect(self.now)
            self._on_set_timer(instance, SetTimer(WATCHDOG, REPEAT_MS))
        else:
            event = TimerFired(self.now, name)
        if self.traced:
            self.add_trace(f"{instance.name} timer {name}")
        self.step(instance, event)

    def _on_cancel_timer(self, instance: Instance, output: CancelTimer) -> None:
        instance.timers.pop(output.timer, None)

    def _on_commit(self, instance: Instance, output: Commit) -> None:
        entry = self._check_commit(instance, output)
        if entry is not None:
            certificate = entry.proof.certificate
            if self.watch is not None and instance.honest and certificate is not None:
                self._expect_none(instance, self.watch.decided(entry.position, certificate))
            if self._judging is not None and instance.honest:
                self._expect_none(instance, self._judging.proved(instance.identity, instance.engine, entry))
            if self.traced:
                self.add_trace(f"{instance.name} COMMITS {entry.position} {describe_batches(entry.refs, self.names)}")
            if self.on_commit is not None:
                self.on_commit(instance, entry)
            self._append(instance, entry)

    def _on_start_catch_up(self, instance: Instance, output: StartCatchUp) -> None:
        peers = [one for who in output.sources for one in self.of_identity[who]]
        self._after(2 * self._delay(), self._catch_up, instance, peers)

    def _on_report_equivocation(self, instance: Instance, output: ReportEquivocation) -> None:
        evidence = output.evidence
        if self.traced:
            self.add_trace(f"{instance.name} accuses n{evidence.signer} of two {evidence.first.kind}s")
        self.accused.append((instance, output))
        if not instance.honest:
            return
        if not evidence.proves_equivocation or not all(self.signing.is_signed(claim) for claim in evidence.claims()):
            raise Violation(f"invalid evidence: {instance.name} accuses n{evidence.signer} without proof: {evidence}")
        if all(one.honest for one in self.of_identity[evidence.signer]):
            raise Violation(f"false accusation: {instance.name} accuses n{evidence.signer}, who is honest: {evidence}")

    def _on_reject(self, instance: Instance, output: Reject) -> None:
        if self.traced:
            self.add_trace(f"{instance.name} rejects n{output.sender}: {output.reason}")
        if instance.honest and all(one.honest for one in self.of_identity[output.sender]):
            raise Violation(f"{instance.name} rejects a message from honest member n{output.sender}: {output.reason}")

    # --- Messages ---

    def _send(self, sender: Instance, message: Any, to: ReplicaIndex | None) -> None:
        message = self._sign_and_check(sender, message, to)
        for receiver in () if message is None else self._receivers(sender, to):
            self.sent += 1
            if receiver is sender:
                self._after(self._delay(), self._receive, receiver, (sender, message))
            else:
                self._transmit(sender, receiver, message)

    def _sign_and_check(self, sender: Instance, message: Any, to: ReplicaIndex | None) -> Any:
        """Return an outgoing message as it arrives, or None if a Byzantine member's guard refuses to sign it."""
        self.values.note_sent(sender.number, message)
        if self.traced:
            target = "all" if to is None else f"n{to}"
            self.add_trace(f"{sender.name} {describe_message(message, self.names)} -> {target}")
        if isinstance(message, SignedMessage) and not getattr(message, "signature", b""):
            if not self.signing.admit(sender, message):
                return None
            message = self.signing.sign(sender.identity, message)
        if self.settings.thorough:
            original, message = message, _reencoded(self._messages, message)
            if message != original:
                raise Violation(f"encoding error: {sender.name} sends a message that does not round-trip: {original}")
            tuple(self.spec.references(message))
            self.spec.routing_key(message)
        if (problem := self.signing.claims_problem(sender.identity, message)) is not None:
            raise Violation(f"{sender.name} sends a message with an invalid claim: {problem}: {message}")
        return message

    def _receivers(self, sender: Instance, to: ReplicaIndex | None) -> list[Instance]:
        # A self-addressed message stays in this instance: a twin does not receive it.
        return self.instances if to is None else [sender] if to == sender.identity else self.of_identity[to]

    def _transmit(self, sender: Instance, receiver: Instance, message: Any) -> None:
        """Send a message, applying the sender's Byzantine behaviour and the network faults."""
        if sender.rewrite is not None:
            message = sender.rewrite(receiver.number, message)
            if message is None:
                return
            if self.signing.claims_problem(sender.identity, message) is not None:
                self.refused += 1
                return
        if not self._passes(sender, receiver, message) or self._is_lost():
            return
        self.after_any_life(self._delay(), self._receive, receiver, (sender, message))
        if self.repeat and self.random.random() < self.repeat:
            self.after_any_life(self._delay(), self._receive, receiver, (sender, message))

    def _receive(self, instance: Instance, sent: tuple[Instance, Any]) -> None:
        if not instance.alive:
            return
        sender, message = sent
        problem = self.spec.check(instance.context, sender.identity, message)
        if problem is None:
            self.step(instance, Received(self.now, sender.identity, message))
        # An honest engine must never send what another one rejects; from a Byzantine member that is expected.
        elif sender.honest:
            raise Violation(f"{sender.name} sent a message that {instance.name} rejects: {problem}: {message}")
        else:
            self.refused += 1

    def decodes(self, message: Any) -> bool:
        """Check a value against the engine's message types.

        Args:
            message: The value to check.

        Returns:
            Whether the value survives an encoding round trip.
        """
        return bool(_reencoded(self._messages, message) == message)

    def sign(self, identity: ReplicaIndex, message: Any) -> Any:
        """Sign a message with a member's key.

        Args:
            identity: Index of the member.
            message: The message to sign.

        Returns:
            A signed copy, or the original if its type has no signature.
        """
        return self.signing.sign(identity, message) if isinstance(message, SignedMessage) else message

    def accepted(self, context: EngineContext, sender: ReplicaIndex, message: Any, *, sign: bool = True) -> Any:
        """Validate a message as a replica would.

        Args:
            context: The receiver's context.
            sender: Index of the sending member.
            message: The message to validate.
            sign: Whether to sign the message with the sender's key.

        Returns:
            The message that the engine would receive, or None if it is rejected.
        """
        if not self.decodes(message) or self.spec.check(context, sender, message) is not None:
            return None
        message = self.sign(sender, message) if sign else message
        return message if self.signing.claims_problem(sender, message) is None else None

    # --- Decisions ---

    def _check_commit(self, instance: Instance, output: Commit) -> CommitEntry | None:
        """Validate a commit and return its log entry, or None if the position is already in the log."""
        position = output.position
        if position <= len(instance.log):
            if instance.log[position - 1].refs != output.refs:
                raise Violation(f"{instance.name} decides position {position} twice, with different batches")
            return None
        if position != len(instance.log) + 1:
            raise Violation(f"log gap: {instance.name} commits position {position} after {len(instance.log)}")
        entry = CommitEntry(position, output.refs, output.proof)
        if (problem := self.signing.proof_problem(instance.context, entry)) is not None:
            raise Violation(f"{instance.name} commits position {position} with a bad proof: {problem}")
        if instance.honest:
            self._compare(instance, entry)
        return entry

    def _compare(self, instance: Instance, entry: CommitEntry) -> None:
        first = self.decided.get(entry.position)
        if first is None:
            self.decided[entry.position] = entry.refs
            # A decided batch must survive f failures, so a quorum has to hold its body at the time of the decision.
            holders = sorted({one.identity for one in self.instances if not one.honest or one.holds(entry.refs)})
            if not self.quorum.is_quorum(holders):
                names = ", ".join(f"n{holder}" for holder in holders) or "no member"
                raise Violation(f"position {entry.position} is decided, but only {names} stored its batches")
        elif first != entry.refs:
            mine, theirs = describe_batches(entry.refs, self.names), describe_batches(first, self.names)
            raise Violation(
                f"{instance.name} decides {mine} at position {entry.position}, but another instance decided {theirs}"
            )

    def _append(self, instance: Instance, entry: CommitEntry) -> None:
        """Append a decided position with its bodies to an instance's log, and vote for a checkpoint if one is due."""
        instance.append(entry)
        if entry.position % instance.context.limits.checkpoint_interval == 0:
            self._vote(instance, entry.position)

    # --- Checkpoints ---

    def _vote(self, instance: Instance, position: int) -> None:
        checkpoint = Checkpoint(position, instance.height, instance.log_root)
        certificate = self.certificates.get(position)
        if certificate is None:
            votes = self._votes.setdefault(position, {}).setdefault(checkpoint, [])
            if instance.identity not in votes:
                votes.append(instance.identity)
            if not self.quorum.is_quorum(votes):
                return
            signed = self.signing.certificate(checkpoint.statement(), votes)
            certificate = self.certificates[position] = CheckpointCertificate(checkpoint, signed)
            del self._votes[position]
            for one in self.instances:
                if one is not instance and len(one.log) >= position:
                    self._send_certificate(one, certificate)
        self._send_certificate(instance, certificate)

    def _send_certificate(self, instance: Instance, certificate: CheckpointCertificate) -> None:
        signers = certificate.certificate.signers if certificate.certificate is not None else ()
        voters = [one for who in signers for one in self.of_identity[who]]
        if any(one is instance or self._passes(one, instance, certificate) for one in voters):
            self._after(self._delay(), self._set_stable, instance, certificate)

    def _set_stable(self, instance: Instance, certificate: CheckpointCertificate) -> None:
        if instance.alive and instance.stable.position < certificate.position <= len(instance.log):
            instance.stable = certificate
            instance.guard.stable(certificate.position)
            if self.traced:
                self.add_trace(f"{instance.name} stable {certificate.position}")
            self.step(instance, CheckpointStable(self.now, certificate))

    # --- Bodies ---

    def add_bodies(self, instance: Instance, refs: tuple[BatchRef, ...]) -> None:
        """Store batch bodies at an instance, and answer its engine's requests for them.

        Args:
            instance: The target instance.
            refs: The batches to store.
        """
        if not instance.alive:
            return
        instance.store(refs)
        answers = [ref for ref in refs if instance.asked.pop(ref.digest, None) is not None]
        # An answer must not withdraw an open offer.
        for decided in (False, True):
            if some := tuple(ref for ref in answers if (ref.digest in instance.supervisor.offered) is not decided):
                self.step(instance, BatchesAvailable(self.now, some, decided))
        self._supervise(instance)
        self._keep_sharing(instance)

    def _resume(self, instance: Instance) -> None:
        """Pass an instance's work on to its peers, and offer it to the engine if the member leads."""
        self._share(instance)
        self._supervise(instance)

    def _share(self, instance: Instance) -> None:
        for peer in self.instances if instance.alive else ():
            work = Work(tuple(ref for digest, ref in instance.work.items() if digest not in peer.bodies))
            if work.refs and self._passes(instance, peer, work) and not self._is_lost():
                self.after_any_life(self._delay(), self.add_bodies, peer, work.refs)
        self._keep_sharing(instance)

    def _keep_sharing(self, instance: Instance) -> None:
        if instance.alive and instance.work and not instance.is_sharing:
            instance.is_sharing = True
            self._after(REPEAT_MS, self._share_again, instance)

    def _share_again(self, instance: Instance, _: Any) -> None:
        instance.is_sharing = False
        self._share(instance)

    def _fetch(self, instance: Instance, output: FetchBatches) -> None:
        """Answer a request at once if the bodies are stored, or else fetch them until the view ends."""
        is_offered = all(ref.digest in instance.supervisor.offered for ref in output.refs)
        if is_offered and output.sources == (instance.identity,):
            return  # a validator does not answer for the leader's own proposal, because the offer was the answer
        first = any(ref.digest not in instance.asked for ref in output.refs)
        instance.asked.update((ref.digest, ref) for ref in output.refs)
        # Two delays: one for the request, and one for the body.
        delay = 0 if instance.holds(output.refs) else 2 * self._delay()
        self._after(delay, self._try_fetch, instance, (output, first))

    def _try_fetch(self, instance: Instance, wanted: tuple[FetchBatches, bool]) -> None:
        output, repeat = wanted
        refs = tuple(ref for ref in output.refs if ref.digest in instance.asked)
        if found := self._find(instance, output, refs):
            self.add_bodies(instance, found)
        # Only the first request for a body is retried; otherwise every request would start its own chain of retries.
        if repeat and instance.alive and any(ref.digest in instance.asked for ref in refs):
            from_all = FetchBatches(output.refs, tuple(range(self.members)))
            self._after(FETCH_AGAIN_MS, self._try_fetch, instance, (from_all, True))

    def _find(self, instance: Instance, output: FetchBatches, refs: tuple[BatchRef, ...]) -> tuple[BatchRef, ...]:
        """Return the requested batches that are available locally or from a reachable source."""
        found = {ref.digest: ref for ref in refs if instance.bodies.get(ref.digest) == ref}
        for source in output.sources:
            for one in self.of_identity[source]:
                if len(found) == len(refs):
                    break
                if one.alive and self._passes(one, instance, output) and self._passes(instance, one, output):
                    found.update((ref.digest, one.bodies[ref.digest]) for ref in refs if ref.digest in one.bodies)
        return tuple(found.values())

    # --- Catching up ---

    def _exchange(self, instance: Instance, _: Any = None) -> None:
        """Catch up from the reachable peer with the longest log, and schedule the next attempt."""
        self._catch_up(instance, self.instances)
        period = self.settings.exchange_ms
        if instance.alive and period is not None:
            self._after(period, self._exchange, instance)

    def _catch_up(self, instance: Instance, peers: list[Instance]) -> None:
        """Copy decided positions with their proofs, and the stable checkpoint, from the peer with the longest log."""
        best: Instance | None = None
        for peer in peers:
            longest = max(len(instance.log), len(best.log) if best is not None else 0)
            ahead = len(peer.log) > longest or (best is None and peer.stable.position > instance.stable.position)
            if ahead and peer.alive and self._passes(peer, instance, peer.log[-1]):
                best = peer
        if best is None or not instance.alive or self._is_lost():
            return
        before = len(instance.log)
        for entry in best.log[before:]:
            # Peers verify what a Byzantine member sends, and keep what was valid before the first bad proof.
            if not best.honest and self.signing.proof_problem(instance.context, entry) is not None:
                break
            if instance.honest:
                self._compare(instance, entry)
            self._append(instance, entry)
        if instance.position > before:
            if self.traced:
                self.add_trace(f"{instance.name} synced {len(instance.log)}")
            self.step(instance, instance.decisions_after(before, self.now))
        self._set_stable(instance, best.stable)

    # --- Tracing ---

    def add_trace(self, text: str) -> None:
        """Append a timestamped line to the trace.

        Args:
            text: The line to append.
        """
        self.trace.append(f"{self.now:5} {text}")

    def states(self) -> list[str]:
        """Describe the status of all instances.

        Returns:
            One line per instance.
        """
        return [f"{one.name} {one.engine.status() if one.alive else 'is down'}" for one in self.instances]

    def corrupt(self, number: int, rewrite: Rewrite) -> None:
        """Make an instance Byzantine.

        Args:
            number: Index of the instance.
            rewrite: Transforms each message that the instance sends to a peer.
        """
        self.instances[number].rewrite = rewrite
        self.instances[number].honest = False
