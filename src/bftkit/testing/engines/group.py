"""Run a group of bare engines in the simulator, without validators or applications.

`EngineGroup` is the engines' host: it signs and verifies messages, makes records durable, validates blocks, creates
checkpoints, catches up from peers, and checks the safety rules at each step. It offers blocks only to leaders, and
suspects a leader that orders none (`bftkit.testing.engines.supervisor`). It knows an engine only through its
`EngineSpec`.

The engines' messages and the members' work cross the simulated network. An instance reads requested blocks, checkpoints
and log entries directly from its peers, subject to `deliverable` and to the network's cuts and delays.

An *instance* is one running engine. Its *identity* is the member whose key it uses. Usually each member has one
instance; two instances with one identity are twins, and that member counts as Byzantine.
"""

from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import Any

import msgspec

from bftkit.chain.protocol.epoch.ordering import MAX_STEPS
from bftkit.core.bounds import MAX_PAYLOAD_BYTES
from bftkit.core.checkpoint import Checkpoint
from bftkit.core.engine import EngineContext, EngineSpec
from bftkit.core.ids import ZERO_DIGEST, MemberIndex, canonical
from bftkit.core.inputs import BlockOffered, BlockValidated, CheckpointStable, EngineInput, Received, TimerFired
from bftkit.core.log import BlockRef, Commit
from bftkit.core.outputs import (
    Broadcast,
    CancelTimer,
    EngineOutput,
    Persist,
    Reject,
    ReportEquivocation,
    Send,
    SetTimer,
    ValidateBlock,
)
from bftkit.core.quorum import Quorum
from bftkit.core.statement import SignedMessage
from bftkit.plugins import default_group_size
from bftkit.testing.engines.instance import NEVER, GroupSettings, Instance, Request, Rewrite, context_of
from bftkit.testing.engines.invariants import EngineInvariants, JudgesProofs, RemembersRecords, invariants_of
from bftkit.testing.engines.message_kinds import describe_block, describe_message
from bftkit.testing.engines.signing import GroupSigning
from bftkit.testing.engines.simulation import Deliverable, GroupSimulation, Handler, call_in_life
from bftkit.testing.engines.supervisor import REPEAT_MS, WATCHDOG, Work
from bftkit.testing.engines.values import Values
from bftkit.testing.violation import Violation

__all__ = ["Deliverable", "EngineGroup", "GroupSettings", "Instance", "OnStep", "Rewrite"]

OnStep = Callable[[Instance, EngineInput, list[EngineOutput]], None]

FETCH_AGAIN_MS = 100
"""How long to wait before a missing block is requested again."""


def _reencoded(decoder: msgspec.msgpack.Decoder[Any], value: Any) -> Any:
    """Return a value after an encoding round trip, or None if the decoder rejects it."""
    try:
        return decoder.decode(canonical(value))
    except msgspec.ValidationError:
        return None


class EngineGroup(GroupSimulation):
    """Runs instances of one engine on a virtual clock, and raises `Violation` as soon as a rule is broken.

    Set any hooks, then call `start` once before using the group.

    Args:
        spec: The engine specification.
        members: Number of members. Defaults to four, or to as many as the engine needs to tolerate a fault.
        seed: Determines delays, losses, timer jitter, and the writes that a crash loses.
        identity: The member index for each instance. Repeat an index to create twins.
        settings: Engine options, voting powers, checkpoint interval and optional checks.

    Attributes:
        spec: The specification of the engine.
        members: Number of members.
        options: The engine's options, as an instance of `EngineSpec.options_type`.
        quorum: The members' voting powers and thresholds.
        steps: Number of inputs that the engines have handled.
        sent: Number of messages sent, counted once per receiver.
        refused: Number of Byzantine messages that failed the engine's `check` or carried a forged signature.
        on_step: Called after each step, once its outputs have been performed or a crash has interrupted them.
        on_commit: Called just before each decided position is appended to an instance's log.
        values: The values that the members have voted for.
        accused: Each report of equivocation, with the instance that made it.
        watch: The invariant checker that the engine's package provides, if enabled.
        signing: The members' keys, and the record of what they have signed.
        decided: The blocks that honest instances have decided, by position.
        certificates: The certified checkpoints, by position.
        of_identity: The instances of each member, by member index. Twins have more than one.
        settings: The group's settings.
        instances: The engine instances, in the order of their numbers.
        names: The name that traces show for each block, and for the digest of each value that has received a vote.
        traced: Whether the group fills `trace` and `journal`.
        trace: What the engines have done, one line for each event, if the group is traced.
        journal: The events for a chart, including each delivery and loss, if the group is traced.
        environment: The simulator's event queue, random choices and fault profile.
        deliverable: A filter applied to each transmission at send time, or None to deliver everything.
        network: The simulated network between the instances.
    """

    def __init__(
        self,
        spec: EngineSpec,
        members: int | None = None,
        seed: int = 0,
        *,
        identity: Sequence[MemberIndex] | None = None,
        settings: GroupSettings | None = None,
    ) -> None:
        members = default_group_size(spec) if members is None else members
        identities = tuple(range(members) if identity is None else identity)
        super().__init__(len(identities), seed, settings or GroupSettings(), self._deliver)
        self.spec = spec
        self.members: int = members
        self._context = context_of(spec, members, 0, self.settings)
        self.options: Any = self._context.options
        self.quorum: Quorum = self._context.quorum
        self.steps: int = 0
        self.sent: int = 0
        self.refused: int = 0
        self.on_step: OnStep | None = None
        self.on_commit: Callable[[Instance, Commit], None] | None = None
        self.values: Values = Values(spec, self.names, self.options)
        self.accused: list[tuple[Instance, ReportEquivocation]] = []
        self.watch: EngineInvariants | None = invariants_of(spec, members) if self.settings.invariants else None
        self._remembering = self.watch if isinstance(self.watch, RemembersRecords) else None
        self._judging = self.watch if isinstance(self.watch, JudgesProofs) else None
        self.signing: GroupSigning = GroupSigning(spec, members, self.watch)
        self.decided: dict[int, BlockRef | None] = {}
        self._votes: dict[int, dict[Checkpoint, list[MemberIndex]]] = {}
        self.certificates: dict[int, Checkpoint] = {}
        random = self.environment.choices.random("disks")
        self.instances.extend(
            Instance(spec, number, who, self.make_context(number, who), random, honest=identities.count(who) == 1)
            for number, who in enumerate(identities)
        )
        self.of_identity: list[list[Instance]] = [
            [one for one in self.instances if one.identity == who] for who in range(members)
        ]
        self._timer_settings = 0
        self._messages, self._records = msgspec.msgpack.Decoder(spec.messages), msgspec.msgpack.Decoder(spec.records)
        self._performers: dict[type, Handler] = self._make_performers()

    def make_context(self, number: int, identity: MemberIndex) -> EngineContext:
        """Create an instance's context. Subclasses may override this method.

        Args:
            number: Index of the instance.
            identity: Index of the member whose key the instance uses.

        Returns:
            The context to build the engine with.
        """
        return msgspec.structs.replace(self._context, own=identity)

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
                self._after(1_000 * first, self._exchange, instance)
        return self

    def has_pending_events(self, instance: Instance) -> bool:
        """Check whether an instance will take another step without input from its peers.

        Args:
            instance: The instance to check.

        Returns:
            Whether one of the engine's timers or a local event is pending.
        """
        periodic = (self._exchange, self._share_again, self._fire)
        return any(name != WATCHDOG for name in instance.timers) or any(
            one is instance and life == one.life and handler not in periodic
            for _, (handler, one, life, _) in self._events.pending(call_in_life)
        )

    # --- Work ---

    def block(self, name: str) -> BlockRef:
        """Create a block without submitting it.

        Args:
            name: The block's name in traces.

        Returns:
            A reference that depends only on the name.
        """
        block = BlockRef(1, ZERO_DIGEST, sha256(name.encode()).digest())
        self.names[block] = name
        return block

    def submit(self, name: str, to: Sequence[int] | None = None) -> BlockRef:
        """Create a block, and give it to instances as work. They pass it on, and a leader is offered it.

        Args:
            name: The block's name in traces.
            to: Indices of the instances that store the block. Defaults to all.

        Returns:
            The block.
        """
        block = self.block(name)
        holders = [one for one in self.instances if one.alive and (to is None or one.number in to)]
        for instance in holders:
            instance.store((block,))
        for instance in holders:
            self._resume(instance)
        return block

    def step(self, instance: Instance, *events: EngineInput) -> None:
        """Pass inputs to an engine and perform its outputs. Then offer it blocks if it leads.

        Args:
            instance: The target instance. Nothing happens if it is down.
            *events: The inputs. Only `OffersWithdrawn` may come between them.
        """
        for event in events:
            if instance.alive:
                self._step(instance, event)
                self._withdraw(instance)
        self._supervise(instance)

    def _step(self, instance: Instance, event: EngineInput) -> None:
        self.steps += 1
        self.values.note_input(instance.number, event)
        if isinstance(event, (BlockOffered, BlockValidated)):
            instance.validated.add(event.block)
        elif type(event) is CheckpointStable:
            # No earlier: until the engine knows of the checkpoint, it may repeat votes below it.
            instance.stabilize(event.checkpoint)
        engine, view = instance.engine, instance.engine.view
        outputs = engine.step(event)
        if engine.view != view:
            instance.requests.clear()
        if outputs:
            self._perform(instance, outputs)
            # A change without an output is checked with the next output.
            if self.watch is not None and instance.honest and instance.alive:
                self._expect_none(instance, self.watch.stepped(instance.identity, engine))
                if self._remembering is not None:
                    self._remembering.recorded(instance.identity, engine)
        if instance.alive and (type(event) is CheckpointStable or len(instance.records) >= MAX_STEPS):
            self.compact(instance)
        if self.on_step is not None:
            self.on_step(instance, event, outputs)

    def _withdraw(self, instance: Instance) -> None:
        """Withdraw an instance's offers if its view or leader has changed, or if a rival is decided."""
        engine, supervisor = instance.engine, instance.supervisor
        if supervisor.has_offered and (event := supervisor.withdrawal(self.now, engine.view, engine.leader)):
            self._step(instance, event)

    def _supervise(self, instance: Instance) -> None:
        """Bring an instance's offers and its watchdog up to date with the engine's view and leader."""
        while instance.alive:
            supervisor, view = instance.supervisor, instance.engine.view
            leader = instance.engine.leader if instance.work else None
            if (offer := supervisor.next_offer(self.now, view, leader, instance.work)) is None:
                if (change := supervisor.watch(self.now, view, leader, len(instance.decided))) is not None:
                    self._performers[type(change)](instance, change)
                return
            self._step(instance, offer)
            self._withdraw(instance)

    def _expect_none(self, instance: Instance, problem: str | None) -> None:
        if problem is not None:
            raise Violation(f"{instance.name}: {problem}")

    # --- Crashes ---

    def crash(self, number: int) -> None:
        """Stop an instance, which loses its memory, and some or all of the writes that are not synced.

        Args:
            number: Index of the instance.
        """
        instance = self.instances[number]
        environment, position = self.environment, instance.position
        mode = environment.choices.crash.among("mode", number, environment.profile.crash_modes)
        instance.crash(mode)
        environment.counters["crashes"] += 1
        environment.trace("c", number, instance.position, mode.value)
        if self.traced:
            lost = f", and its log ends at {instance.position}" if instance.position < position else ""
            self.add_trace(f"{instance.name} crashes{lost}")
        if self.watch is not None:
            self.watch.restarted(instance.identity)

    def restart(self, number: int, *, memory: bool = True) -> None:
        """Restart a crashed instance from its records, as its host would.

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
        positions = sorted({instance.stable.position, instance.position} - {0})
        self.step(instance, *(instance.caught_up(self.now, position) for position in positions))
        self._resume(instance)
        if instance.life == life:
            self._exchange(instance)
            for position, certificate in self.certificates.items():  # the crash may have lost every copy
                if max(one.stable.position for one in self.instances) < position <= len(instance.log):
                    self._send_certificate(instance, certificate)

    def _build(self, instance: Instance) -> None:
        self.environment.trace("s", instance.number, instance.position, "")
        instance.engine = self.spec.build(instance.context, instance.stable, tuple(instance.records))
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
            ValidateBlock: self._on_validate,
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
        if instance.life == life:
            instance.sync()
            if instance.logged < len(instance.log):
                self._log_decisions(instance)

    def _on_persist(self, instance: Instance, output: Persist) -> None:
        instance.persist(self._checked(instance, output.record))

    def compact(self, instance: Instance) -> None:
        """Replace an engine's records with the one from its `compact`.

        Args:
            instance: A running instance, between two steps.
        """
        instance.compact(self._checked(instance, instance.engine.compact()))

    def _checked(self, instance: Instance, record: Any) -> Any:
        if not self.settings.thorough:
            return record
        if (decoded := _reencoded(self._records, record)) != record:
            raise Violation(f"encoding error: {instance.name}'s record does not round-trip: {record}")
        return decoded

    def _on_set_timer(self, instance: Instance, output: SetTimer) -> None:
        jitter = self.environment.choices.clock.below("jitter", instance.number, output.jitter_ms + 1)
        number = instance.timers[output.timer] = self._timer_settings = self._timer_settings + 1
        self._after(1_000 * (output.delay_ms + jitter), self._fire, instance, (output.timer, number))

    def _fire(self, instance: Instance, timer: tuple[str, int]) -> None:
        name, number = timer
        if instance.timers.get(name) != number:
            return
        del instance.timers[name]
        if name == WATCHDOG:
            event: EngineInput = instance.supervisor.suspect(self.now)
            self._on_set_timer(instance, SetTimer(WATCHDOG, REPEAT_MS))
        else:
            event = TimerFired(self.now, name, instance.supervisor.timeout_ms)
        if self.traced:
            self.add_trace(f"{instance.name} timer {name}")
        self.step(instance, event)

    def _on_cancel_timer(self, instance: Instance, output: CancelTimer) -> None:
        instance.timers.pop(output.timer, None)

    def _on_commit(self, instance: Instance, output: Commit) -> None:
        instance.sync()  # a decision leaves the node too
        entry = self._check_commit(instance, output)
        if entry is not None:
            certificate = entry.proof.certificate
            if self.watch is not None and instance.honest and certificate is not None:
                self._expect_none(instance, self.watch.decided(entry.position, certificate))
            if self._judging is not None and instance.honest:
                self._expect_none(instance, self._judging.proved(instance.identity, instance.engine, entry))
            if self.traced:
                block = describe_block(entry.block, self.names)
                self.add_trace(f"{instance.name} COMMITS {entry.position} {block}")
                self.environment.trace("x", instance.number, entry.position, block)
            if self.on_commit is not None:
                self.on_commit(instance, entry)
            if instance.alive:
                self._append(instance, entry)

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

    def _send(self, sender: Instance, message: Any, to: MemberIndex | None) -> None:
        message = self._sign_and_check(sender, message, to)
        sender.sync()
        for receiver in () if message is None else self._receivers(sender, to):
            self.sent += 1
            if receiver is sender:
                self._after(self._delay_us(sender), self._receive, receiver, (sender, message))
            else:
                self._transmit(sender, receiver, message)

    def _sign_and_check(self, sender: Instance, message: Any, to: MemberIndex | None) -> Any:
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
            if (size := len(canonical(message))) > MAX_PAYLOAD_BYTES:
                raise Violation(f"{sender.name} sends a {type(message).__name__} of {size:,} bytes, which is too long")
        if (problem := self.signing.claims_problem(sender.identity, message)) is not None:
            raise Violation(f"{sender.name} sends a message with an invalid claim: {problem}: {message}")
        return message

    def _receivers(self, sender: Instance, to: MemberIndex | None) -> list[Instance]:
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
        self._post_to(sender, receiver, message)

    def _deliver(self, sender: Instance, receiver: Instance, what: Any) -> None:
        if type(what) is Work:
            self.add_blocks(receiver, what.blocks)
        else:
            self._receive(receiver, (sender, what))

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

    def sign(self, identity: MemberIndex, message: Any) -> Any:
        """Sign a message with a member's key.

        Args:
            identity: Index of the member.
            message: The message to sign.

        Returns:
            A signed copy, or the original if its type has no signature.
        """
        return self.signing.sign(identity, message) if isinstance(message, SignedMessage) else message

    def accepted(self, context: EngineContext, sender: MemberIndex, message: Any, *, sign: bool = True) -> Any:
        """Validate a message as a host would.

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

    def _check_commit(self, instance: Instance, output: Commit) -> Commit | None:
        """Check a commit and return it, or None if the position is already in the log."""
        position = output.position
        if position <= len(instance.log):
            if instance.log[position - 1].block != output.block:
                raise Violation(f"{instance.name} decides position {position} twice, with different blocks")
            return None
        if position != len(instance.log) + 1:
            raise Violation(f"log gap: {instance.name} commits position {position} after {len(instance.log)}")
        if (problem := self.signing.proof_problem(instance.context, output)) is not None:
            raise Violation(f"{instance.name} commits position {position} with a bad proof: {problem}")
        if instance.honest:
            self._compare(instance, output)
        return output

    def _compare(self, instance: Instance, entry: Commit) -> None:
        block = entry.block
        if entry.position not in self.decided:
            self.decided[entry.position] = block
            # Otherwise no correct member need have checked the block, or store it.
            voters = sorted({one.identity for one in self.instances if not one.honest or block in one.validated})
            if block is not None and not self.quorum.is_quorum(voters):
                names = ", ".join(f"n{voter}" for voter in voters) or "no member"
                raise Violation(f"position {entry.position} is decided, but only {names} validated its block")
        elif (first := self.decided[entry.position]) != block:
            mine, theirs = describe_block(entry.block, self.names), describe_block(first, self.names)
            raise Violation(
                f"{instance.name} decides {mine} at position {entry.position}, but another instance decided {theirs}"
            )

    def _append(self, instance: Instance, entry: Commit) -> None:
        instance.append(entry)

    # --- Checkpoints ---

    def _log_decisions(self, instance: Instance) -> None:
        for checkpoint in instance.log_decisions():
            self._vote(instance, checkpoint)

    def _vote(self, instance: Instance, checkpoint: Checkpoint) -> None:
        position = checkpoint.position
        certificate = self.certificates.get(position)
        if certificate is None:
            votes = self._votes.setdefault(position, {}).setdefault(checkpoint, [])
            if instance.identity not in votes:
                votes.append(instance.identity)
            if not self.quorum.is_quorum(votes):
                return
            signed = self.signing.certificate(checkpoint.statement(), votes)
            certificate = self.certificates[position] = msgspec.structs.replace(checkpoint, certificate=signed)
            del self._votes[position]
            for one in self.instances:
                if one is not instance and len(one.log) >= position:
                    self._send_certificate(one, certificate)
        self._send_certificate(instance, certificate)

    def _send_certificate(self, instance: Instance, certificate: Checkpoint) -> None:
        signers = certificate.certificate.signers if certificate.certificate is not None else ()
        voters = [one for who in signers for one in self.of_identity[who]]
        if any(one is instance or self._passes(one, instance, certificate) for one in voters):
            self._after(self._delay_us(instance), self._set_stable, instance, certificate)

    def _set_stable(self, instance: Instance, certificate: Checkpoint) -> None:
        if instance.alive and instance.stable.position < certificate.position <= len(instance.log):
            if self.traced:
                self.add_trace(f"{instance.name} stable {certificate.position}")
            self.step(instance, CheckpointStable(self.now, certificate))

    # --- Blocks ---

    def add_blocks(self, instance: Instance, blocks: Sequence[BlockRef]) -> None:
        """Store blocks at an instance, and answer its engine's requests for them.

        Args:
            instance: The target instance.
            blocks: The blocks to store.
        """
        if not instance.alive:
            return
        instance.store(blocks)
        for block in blocks:
            if asked := [position for position, request in instance.requests.items() if request.block == block]:
                for position in asked:
                    del instance.requests[position]
                self.step(instance, BlockValidated(self.now, block))
        self._supervise(instance)
        self._keep_sharing(instance)

    def _resume(self, instance: Instance) -> None:
        """Pass an instance's work on to its peers, and offer it to the engine if the member leads."""
        self._share(instance)
        self._supervise(instance)

    def _share(self, instance: Instance) -> None:
        for peer in self.instances if instance.alive else ():
            work = Work(tuple(block for block in instance.work if block not in peer.blocks))
            if work.blocks:
                self._post_to(instance, peer, work)
        self._keep_sharing(instance)

    def _keep_sharing(self, instance: Instance) -> None:
        if instance.alive and instance.work and not instance.is_sharing:
            instance.is_sharing = True
            self._after(1_000 * REPEAT_MS, self._share_again, instance)

    def _share_again(self, instance: Instance, _: Any) -> None:
        instance.is_sharing = False
        self._share(instance)

    def _on_validate(self, instance: Instance, output: ValidateBlock) -> None:
        """Open a request, and answer it at once if the block is stored."""
        if output.position > instance.position:
            request = instance.requests[output.position] = Request(output.position, output.block, instance.engine.view)
            # Two delays: one for the request, and one for the block.
            delay_us = 0 if output.block in instance.blocks else 2 * self._delay_us(instance)
            self._after(delay_us, self._fetch, instance, request)

    def _fetch(self, instance: Instance, request: Request) -> None:
        """Look for a block for as long as its request is open."""
        if instance.requests.get(request.position) is not request:
            return
        if request.block in instance.blocks or self._can_fetch(instance, request):
            self.add_blocks(instance, (request.block,))
        else:
            self._after(1_000 * FETCH_AGAIN_MS, self._fetch, instance, request)

    def _can_fetch(self, instance: Instance, request: Request) -> bool:
        """Return whether a reachable peer stores a requested block."""
        what = ValidateBlock(request.position, request.block)
        holders = (one for one in self.instances if one.alive and request.block in one.blocks)
        return any(self._passes(one, instance, what) and self._passes(instance, one, what) for one in holders)

    # --- Catching up ---

    def _exchange(self, instance: Instance, _: Any = None) -> None:
        """Catch up from the reachable peer with the longest log, and schedule the next attempt."""
        self._catch_up(instance)
        period = self.settings.exchange_ms
        if instance.alive and period is not None:
            self._after(1_000 * period, self._exchange, instance)

    def _catch_up(self, instance: Instance) -> None:
        """Copy decided positions with their proofs, and the stable checkpoint, from the peer with the longest log."""
        best: Instance | None = None
        for peer in self.instances:
            longest = max(len(instance.log), len(best.log) if best is not None else 0)
            ahead = len(peer.log) > longest or (best is None and peer.stable.position > instance.stable.position)
            if ahead and peer.alive and self._passes(peer, instance, peer.log[-1]):
                best = peer
        if best is None or not instance.alive or self.network.is_lost(best.number, instance.number):
            return
        before = len(instance.log)
        for entry in best.log[before:]:
            # Peers verify what a Byzantine member sends, and keep what was valid before the first bad proof.
            if not best.honest and self.signing.proof_problem(instance.context, entry) is not None:
                break
            if instance.honest:
                self._compare(instance, entry)
            self._append(instance, entry)
        self._log_decisions(instance)
        events: list[EngineInput] = []
        if before < best.stable.position <= instance.position:  # the peer's log begins at its checkpoint
            before = best.stable.position
            events += instance.caught_up(self.now, before), CheckpointStable(self.now, best.stable)
        if self.traced and (events or instance.position > before):
            self.add_trace(f"{instance.name} synced {instance.position}" + (f", stable {before}" if events else ""))
        if instance.position > before:
            events.append(instance.caught_up(self.now, instance.position))
        self.step(instance, *events)
        self._set_stable(instance, best.stable)

    def corrupt(self, number: int, rewrite: Rewrite) -> None:
        """Make an instance Byzantine.

        Args:
            number: Index of the instance.
            rewrite: Transforms each message that the instance sends to a peer.
        """
        self.instances[number].rewrite = rewrite
        self.instances[number].honest = False
