"""An engine group whose network, timers, crashes and Byzantine members an adversary controls.

During an attack, time does not deliver messages. The adversary sorts them into phases, and delivers one phase after the
other to one member after the other. Before a phase begins, it makes its moves. Timers fire only when no message is left
to deliver. Without moves, the group therefore behaves as on a perfect network, and each move is one deviation.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec

from bftkit.core.checkpoint import Checkpoint
from bftkit.core.engine import EngineSpec
from bftkit.core.ids import MemberIndex, canonical
from bftkit.core.inputs import EngineInput
from bftkit.core.log import BlockRef, Commit
from bftkit.core.outputs import EngineOutput, Persist, SetTimer, ValidateBlock
from bftkit.core.quorum import FaultModel
from bftkit.core.statement import Statement
from bftkit.testing.adversary.adversary import Adversary
from bftkit.testing.adversary.moves import Move, Tactic
from bftkit.testing.adversary.phases import BLOCKS, DECISION, Packet, Phase
from bftkit.testing.engines.coalition import Coalition, packet_of
from bftkit.testing.engines.forger import Forger
from bftkit.testing.engines.group import EngineGroup, GroupSettings, Instance
from bftkit.testing.engines.instance import Request
from bftkit.testing.engines.message_kinds import describe_block
from bftkit.testing.engines.simulation import Handler, call_in_life
from bftkit.testing.engines.supervisor import WATCHDOG, Work
from bftkit.testing.violation import Violation

HOSTED = (Work, ValidateBlock, Commit, Checkpoint)
"""Payloads that hosts exchange for their engines."""

Strategy = Callable[["AdversarialGroup", Phase], Iterable[Move]]
"""A function that chooses the moves for a phase that is about to begin."""

_WAITS = 6
"""Number of waits, each twice as long as the last, after which a group without a new phase counts as stalled."""
_DELIVERIES_PER_PHASE = 16
"""Bound on the rounds of deliveries per phase of an attack, which ends an endless exchange of messages."""

_LOCAL_EVENTS = 1_000
"""Bound on the events between two deliveries, which ends an endless series of self-addressed messages."""

_SKEW_MS = 20
"""Timers that expire within this time fire together, so that members time out before they hear of each other."""


class Fork(Violation):
    """A violation that counts even if it is found in a step of a Byzantine member."""


class AdversarialGroup(EngineGroup):
    """An `EngineGroup` that can be attacked. Outside `attack`, it behaves like its base class."""

    sent: int

    def __init__(
        self, spec: EngineSpec, members: int, seed: int, *, identity: Sequence[MemberIndex], settings: GroupSettings
    ) -> None:
        super().__init__(spec, members, seed, identity=identity, settings=settings)
        self.strategy: Strategy | None = None
        """Chooses further moves during an attack."""
        self.adversary: Adversary[Instance] = Adversary(self.quorum, self.instances)
        self.forger: Forger = Forger(self)
        self.checkpoints: dict[int, Checkpoint] = {}
        """The stable checkpoint that each instance has not been told of."""
        self.decided_in: int = 0
        """The view in which the last hidden position was first decided."""
        self._coalition = Coalition(self, self.forger)
        self._attacking = False
        self._known: dict[tuple[int, bytes], Packet[Instance]] = {}
        """The packets by sender and unsigned message, so that a retransmission is not signed and checked again."""
        self._due: dict[Phase, dict[Instance, dict[Packet[Instance], None]]] = {}
        self._local: deque[tuple[Handler, Instance, int, Any]] = deque()
        """The events that take no time, each with the life of its instance."""
        self._uncollected: dict[Statement, None] = {}
        """Votes that were sent only to a Byzantine member, whose engine ignores them if it has proposed otherwise."""
        self._receiving: Phase | None = None
        self._forgetful: set[int] = set()
        """The instances that have received nothing from a peer since they forgot a decision."""
        self._own_block: dict[int, BlockRef] = {}
        self._writes = [0] * len(self.instances)
        self._ahead_ms = [0] * len(self.instances)
        """How far each instance's clock has jumped since the instance last started."""
        self._deadlines: dict[tuple[int, str], int] = {}
        self._paused_timers: list[tuple[Instance, tuple[str, int]]] = []
        self._idle_timers: set[str] = set()
        """The names of the timers whose last expiry had no new effect. They fire late, together with the next one."""
        self._blocks = 0
        self._first_deciders: dict[int, tuple[str, int]] = {}

    def attack(self, phases: int) -> None:
        """Attack the group for some phases, or until it stalls. Messages that are then held back are lost."""
        self._attacking = True
        self._intercept()
        # A crash-tolerant leader that always had work would never send a heartbeat.
        has_heartbeats = self.spec.fault_model is FaultModel.CRASH
        end, waits, since = len(self.adversary.phases) + phases, 0, self.now
        for _ in range(_DELIVERIES_PER_PHASE * phases):
            begun = len(self.adversary.phases)
            self._run_local_events()
            if begun >= end:
                break
            if self._due:
                self._deliver_next_phase()
            elif (waits or not has_heartbeats) and self._keep_busy():
                continue
            elif waits < _WAITS and self._events:
                waits += self._wait(since)
            elif self._end_stall():
                waits, since = 0, self.now
            else:
                break
            if len(self.adversary.phases) > begun:
                waits, since = 0, self.now
        self._run_local_events()
        self._attacking = False
        while self._local:  # no network can lose these
            handler, instance, life, argument = self._local.popleft()
            if life == instance.life:
                self._after(0, handler, instance, argument)
        self._due.clear()
        self.adversary.deciders.clear()
        self._isolate(())
        self._compact(range(len(self.instances)))
        for phase in (each for each in self.adversary.moves if self.traced and each not in self.adversary.phases):
            self.add_trace(f"adversary makes no move on {phase}, which has not occurred")

    def _intercept(self) -> None:
        """Take control of the messages that are in flight."""
        events, instances = self._events, self.instances
        own = (each for _, each in events.pending(call_in_life) if each[0] == self._receive)
        flying = [(one.number, one.number, sent[1]) for _, one, life, sent in own if life == one.life]
        events.cancel(call_in_life, lambda handler, *_: handler == self._receive)
        for source, target, message in (*flying, *self.network.intercept_all()):
            sender, receiver = instances[source], instances[target]
            if type(message) is Work:
                self._after(0, self.add_blocks, receiver, message.blocks)
            elif sender.honest or not self.values.is_vote(sender.context, sender.identity, message):
                key = (sender.number, canonical(message))
                self._address(self._known.get(key) or self._store(key, packet_of(self, sender, message)), receiver)

    # --- Time ---

    def _delay_us(self, instance: Instance) -> int:
        return 0 if self._attacking else super()._delay_us(instance)

    def _after(self, delay_us: int, handler: Handler, instance: Instance, argument: Any = None) -> None:
        if self._attacking and not delay_us and handler != self._fire:
            self._local.append((handler, instance, instance.life, argument))
        else:
            super()._after(delay_us, handler, instance, argument)

    def _run_local_events(self) -> None:
        """Validate blocks and deliver self-addressed messages, so that all members vote before any vote arrives."""
        for _ in range(_LOCAL_EVENTS):
            if not self._local:
                return
            call_in_life(*self._local.popleft())

    def _wait(self, since: int) -> bool:
        """Fire the timers that are due, until one has an effect. If none is due, first double the time since `since`.

        A timer that is set again fires only once in a wait, so retransmissions cost little.

        Returns:
            Whether time has passed.
        """
        events = self._events
        events.cancel(call_in_life, self._is_void)
        first_us = events.next_us
        has_waited = first_us is not None and first_us > events.now_us
        if first_us is not None and has_waited:
            useful = (due_us for due_us, event in events.pending(call_in_life) if self._is_useful(*event))
            events.now_us = max(next(useful, first_us), 1_000 * (2 * self.now - since))
        until_us = events.now_us
        while (due_us := events.next_us) is not None and due_us <= until_us:
            had_effect = bool(self._due or self._local)
            events.run(due_us, stop=lambda: True)
            if not had_effect and (self._due or self._local):
                until_us = due_us + 1_000 * _SKEW_MS
        return has_waited

    def _is_void(self, handler: Handler, instance: Instance, life: int, argument: Any) -> bool:
        return handler == self._fire and (life != instance.life or instance.timers.get(argument[0]) != argument[1])

    def _is_useful(self, handler: Handler, instance: Instance, life: int, argument: Any) -> bool:
        is_timer = handler == self._fire and not self._is_void(handler, instance, life, argument)
        if is_timer and argument[0] == WATCHDOG:
            return not instance.supervisor.suspects
        return is_timer and argument[0] not in self._idle_timers

    def _fire(self, instance: Instance, timer: tuple[str, int]) -> None:
        if self.adversary.is_isolated(instance):
            self._paused_timers.append((instance, timer))
        elif self._attacking and instance.timers.get(timer[0]) == timer[1]:
            before = len(self._known), self._progress(instance), self._writes[instance.number]
            super()._fire(instance, timer)
            is_idle = before == (len(self._known), self._progress(instance), self._writes[instance.number])
            (self._idle_timers.add if is_idle else self._idle_timers.discard)(timer[0])
        else:
            super()._fire(instance, timer)

    def _on_set_timer(self, instance: Instance, output: SetTimer) -> None:
        self._deadlines[instance.number, output.timer] = self.now + self._ahead_ms[instance.number] + output.delay_ms
        super()._on_set_timer(instance, output)

    def _time_out(self, instance: Instance) -> None:
        """Advance an instance's clock and fire its timers, until the instance writes a record or enters a new phase."""
        number, before = instance.number, (self._writes[instance.number], len(self.adversary.packets))
        for wait in range(_WAITS):
            if not instance.timers:
                return
            clock = self.now + self._ahead_ms[number]
            timers = sorted((self._deadlines[number, name], name) for name in instance.timers)
            self._ahead_ms[number] += max(0, timers[0][0] - clock) << max(0, wait - 1)
            for deadline, name in timers:
                if deadline <= self.now + self._ahead_ms[number] and name in instance.timers:
                    super()._fire(instance, (name, instance.timers[name]))
                    if (self._writes[number], len(self.adversary.packets)) != before:
                        return

    def _step(self, instance: Instance, event: EngineInput) -> None:
        """Pass an input to an engine, with the time on the instance's own clock."""
        if ahead_ms := self._ahead_ms[instance.number]:
            event = msgspec.structs.replace(event, now=event.now + ahead_ms)
        if instance.honest or not self._is_misled():
            super()._step(instance, event)
            return
        try:
            super()._step(instance, event)
        except Fork:
            raise
        except Exception:
            # This engine receives votes under its own name that it has not cast, and others count its forgeries. No
            # host would allow that, so a failure here says nothing about the engine, and only ends its proposals.
            self.crash(instance.number)

    def _is_misled(self) -> bool:
        """Return whether the Byzantine members' engines may have received what no host would give them."""
        return bool(self.adversary.phases)

    # --- Work and stalls ---

    def _submit_own(self, instance: Instance) -> None:
        self._blocks += 1
        if instance.alive:
            block = self._own_block[instance.number] = self.block(f"b{self._blocks}")
            instance.prefer((block,))
            self.add_blocks(instance, (block,))

    def _keep_busy(self) -> bool:
        """Keep an undecided block at each member that no other member has, so that leaders propose rival values."""
        steps = self.steps
        for instance in self.instances:
            own = self._own_block.get(instance.number)
            if instance.alive and not self.adversary.is_isolated(instance) and (own is None or own in instance.decided):
                self._submit_own(instance)
        return self.steps > steps

    def _end_stall(self) -> bool:
        """Remove the newest obstacles, except those that hide a decision. Return whether there were any."""
        adversary, everyone = self.adversary, range(len(self.instances))
        obstacles = adversary.obstacles()
        # A Byzantine leader may be waiting for reports that carry a certificate, which the others still need not see.
        byzantine = {one.number for one in self._coalition.members}
        if unknown := [each for each in obstacles if byzantine & adversary.withheld.get(each, set())]:
            for phase in unknown:
                adversary.withheld[phase] -= byzantine
            return True
        if not (obstacles or adversary.isolated or self.checkpoints):
            return False
        newest = next((phase for phase in reversed(self.adversary.phases) if phase in obstacles), None)
        if self.traced:
            self.add_trace("adversary ends a stall" + (f" by revealing {newest}" if newest else ""))
        self._isolate(())
        self._compact(everyone)
        if newest is not None:
            self._reveal(newest, everyone)
        return True

    # --- Moves ---

    def _begin(self, phase: Phase) -> None:
        """Make the moves of a phase, unless it has begun before."""
        if phase in self.adversary.phases:
            return
        for move in self.strategy(self, phase) if self.strategy is not None else ():
            self.adversary.plan(move)
        for move in self.adversary.begin(phase):
            if self.traced:
                self.add_trace(f"adversary {move}")
                self.environment.trace("f", move.members[0] if move.members else 0, 0, str(move))
            if move.tactic is Tactic.ISOLATE:
                self._isolate(move.members)
            for number in move.members:
                if phase.kind in (DECISION, BLOCKS):  # these begin in the middle of a step
                    self._after(0, self._make_at, self.instances[number], move)
                else:
                    self._make_at(self.instances[number], move)

    def _make_at(self, instance: Instance, move: Move) -> None:
        match move.tactic:
            case Tactic.COMPACT:
                self._compact([instance.number])
                if instance.alive:
                    self.compact(instance)
            case Tactic.RESTART:
                self.crash(instance.number)
                self.restart(instance.number)
            case Tactic.WIPE if not instance.honest:
                self.crash(instance.number)
                self.restart(instance.number, memory=False)
                self._submit_own(instance)
            case Tactic.REVEAL if move.earlier is not None:
                self._reveal(move.earlier, [instance.number])
            case Tactic.TIMEOUT:
                self._time_out(instance)
            case Tactic.SUBMIT:
                self._submit_own(instance)

    def _isolate(self, members: Iterable[int]) -> None:
        self.adversary.isolated = set(members)
        paused, self._paused_timers = self._paused_timers, []
        for instance, timer in paused:
            self._after(1_000, self._fire, instance, timer)

    def _compact(self, members: Iterable[int]) -> None:
        for number in members:
            if certificate := self.checkpoints.pop(number, None):
                super()._set_stable(self.instances[number], certificate)

    def _set_stable(self, instance: Instance, certificate: Checkpoint) -> None:
        if not self._attacking:
            super()._set_stable(instance, certificate)
        elif (
            self.checkpoints.get(instance.number, instance.stable).position < certificate.position <= instance.position
        ):
            self.checkpoints[instance.number] = certificate

    def _build(self, instance: Instance) -> None:
        self._ahead_ms[instance.number] = 0
        self.adversary.seen.pop(instance.number, None)
        super()._build(instance)

    def _reveal(self, phase: Phase, members: Iterable[int]) -> None:
        """Deliver the messages of an earlier phase now, including those that have arrived before."""
        receivers = [self.instances[number] for number in members]
        self.adversary.lift(phase, set(members))
        for statement in dict.fromkeys(one.statement for one in self.adversary.packets.get(phase, ()) if one.is_vote):
            assert statement is not None
            self._offer_certificate(statement, receivers)
        for receiver in receivers:
            packets = [packet for packet in self.adversary.packets.get(phase, ()) if receiver in packet.receivers]
            for packet in packets:
                packet.receivers[receiver] = None
            self._deliver_to(receiver, phase, packets)

    # --- Decisions ---

    def _perform(self, instance: Instance, outputs: list[EngineOutput]) -> None:
        commits = [output for output in outputs if type(output) is Commit] if self._attacking else ()
        if commits and all(one.position < commits[-1].position for one in self.instances):
            position, certificate = commits[-1].position, commits[-1].proof.certificate
            cause = self._receiving if certificate is None else Phase(*certificate.statement.slot)
            phase = Phase(DECISION, instance.engine.view if cause is None else cause.view, position)
            self._begin(phase)
            if tactic := self.adversary.tactic_against(phase, instance):
                if position > len(self.decided):
                    self.decided_in = phase.view
                if cause is not None:
                    self.adversary.keep_secret(cause)
                # A member that decides again without any peer would crash endlessly, so it is isolated instead.
                if tactic is Tactic.FORGET and instance.number not in self._forgetful:
                    if certificate is None:  # nothing proves the decision but the records that precede it
                        records = [one for one in outputs[: outputs.index(commits[-1])] if type(one) is Persist]
                        super()._perform(instance, [*records])
                    self._forget(instance, commits)
                    return
                self.adversary.deciders[instance.number] = position
        super()._perform(instance, outputs)

    def _forget(self, instance: Instance, commits: list[Commit]) -> None:
        for entry in commits:
            if self.signing.proof_problem(instance.context, entry) is None:
                if self.traced:
                    block = describe_block(entry.block, self.names)
                    self.add_trace(f"{instance.name} PROVES {entry.position} {block}")
                self._compare(instance, entry)
        self._forgetful.add(instance.number)
        self.crash(instance.number)
        self._after(0, lambda one, _: self.restart(one.number), instance)

    def _check_commit(self, instance: Instance, output: Commit) -> Commit | None:
        entry = super()._check_commit(instance, output)
        # A valid proof would convince any correct member, so the decision of a Byzantine member counts too.
        if entry is not None and self._attacking and not instance.honest:
            self._compare(instance, entry)
        return entry

    def _compare(self, instance: Instance, entry: Commit) -> None:
        first = self._first_deciders.setdefault(entry.position, (instance.name, self.now))
        if self.traced and self.decided.get(entry.position, entry.block) != entry.block:
            own, other = (describe_block(each, self.names) for each in (entry.block, self.decided[entry.position]))
            self.add_trace(f"{instance.name} FORKS {entry.position} {own}: {first[0]} decided {other} at {first[1]} ms")
        try:
            super()._compare(instance, entry)
        except Violation as violation:
            raise Fork(str(violation)) from None

    def _append(self, instance: Instance, entry: Commit) -> None:
        super()._append(instance, entry)
        if self.adversary.deciders and instance.number not in self.adversary.deciders:
            self.adversary.note_decision(instance, entry.position)
            self._isolate(self.adversary.isolated)

    def has_hidden_decision(self) -> bool:
        """Return whether a position is decided that no connected correct member has in its log."""
        return all(
            one.position < len(self.decided)
            for one in self.instances
            if one.honest and not self.adversary.is_isolated(one)
        )

    def _on_persist(self, instance: Instance, output: Persist) -> None:
        self._writes[instance.number] += 1
        super()._on_persist(instance, output)

    # --- Validation ---

    def _on_validate(self, instance: Instance, output: ValidateBlock) -> None:
        if self._attacking:
            self._begin(Phase(BLOCKS, instance.engine.view, 0))
        super()._on_validate(instance, output)

    def _can_fetch(self, instance: Instance, request: Request) -> bool:
        phase, adversary = Phase(BLOCKS, request.view, 0), self.adversary
        is_thinned = adversary.blocks(phase, None, instance.number, request.block.header_hash)
        is_held = is_thinned or adversary.withholds(phase, instance)
        return not (self._attacking and is_held) and super()._can_fetch(instance, request)

    def _passes(self, sender: Instance, receiver: Instance, what: Any) -> bool:
        is_cut = self.adversary.is_isolated(sender) or self.adversary.is_isolated(receiver)
        # A member that received the blocks of the others would propose the same value as they do.
        if self._attacking and sender is not receiver and (is_cut or type(what) is Work):
            return False
        return super()._passes(sender, receiver, what)

    # --- Messages ---

    def _send(self, sender: Instance, message: Any, to: MemberIndex | None) -> None:
        if not self._attacking:
            super()._send(sender, message, to)
            return
        if not sender.honest and self.values.is_vote(sender.context, sender.identity, message):
            return
        key = (sender.number, canonical(message))
        if (packet := self._known.get(key)) is None:
            if (signed := self._sign_and_check(sender, message, to)) is None:
                return
            packet = self._store(key, packet_of(self, sender, signed))
        elif packet.statement is not None and not message.signature and not self.signing.admit(sender, message):
            return
        sender.sync()
        for receiver in self._receivers(sender, to):
            self.sent += 1
            if receiver is not sender or to is not None or self._is_news(packet, receiver):
                self._address(packet, receiver)
        if packet.is_vote and packet.statement is not None and to is not None and not self.of_identity[to][0].honest:
            self._uncollected[packet.statement] = None

    def _store(self, key: tuple[int, bytes], packet: Packet[Instance]) -> Packet[Instance]:
        self._known[key] = packet
        self.adversary.note_sent(packet)
        self.forger.overhear(packet.sender, packet.message, packet.statement)
        return packet

    def _address(self, packet: Packet[Instance], receiver: Instance) -> None:
        if receiver is packet.sender:
            self._after(0, self._hand_over, receiver, packet)  # no network can hold this back
        else:
            self._post(packet, receiver)

    def _post(self, packet: Packet[Instance], receiver: Instance) -> None:
        packet.receivers.setdefault(receiver, None)
        if self._is_news(packet, receiver):
            self._due.setdefault(packet.phase, {}).setdefault(receiver, {})[packet] = None

    def _is_news(self, packet: Packet[Instance], receiver: Instance) -> bool:
        """Return whether a receiver has not had a message, or has made progress since. Other copies are dropped."""
        return packet.receivers.get(receiver) != self._progress(receiver)

    def _progress(self, instance: Instance) -> tuple[int, int, int]:
        return instance.life, instance.position, instance.engine.view

    def _deliver_next_phase(self) -> None:
        self._events.now_us += 1_000
        phase = next(iter(self._due))
        self._begin(phase)
        self._run_local_events()
        due = self._due.pop(phase, {})
        # The Byzantine members go last: if a correct member decides, they must not move on to the next position.
        for receiver in sorted(due, key=lambda one: (not one.honest, one.number)):
            self._deliver_to(receiver, phase, list(due[receiver]))
        for statement in [each for each in self._uncollected if each.slot == phase]:
            del self._uncollected[statement]
            waiting = (packet for each in self._due.values() for packets in each.values() for packet in packets)
            is_sent = any(statement in packet.signers and not packet.is_vote for packet in waiting)
            if not is_sent and not any(self.adversary.withholds(phase, one) for one in self._coalition.members):
                self._offer_certificate(statement, self.instances)

    def _deliver_to(self, receiver: Instance, phase: Phase, packets: list[Packet[Instance]]) -> None:
        """Deliver messages of one phase to one member, after what the Byzantine members add to them."""
        added: list[Packet[Instance]] = []
        if any(packet.is_vote for packet in packets):
            added = self._coalition.votes(
                self.adversary.packets[phase], receiver, dissent=self.adversary.withholds(phase, receiver)
            )
        for move in self.adversary.moves.get(phase, ()):
            if move.tactic is Tactic.FORGE and receiver.number in move.members:
                originals = [packet for packet in (*added, *packets) if not packet.sender.honest]
                added[:0] = [forged for packet in originals if (forged := self._forged(move, packet, receiver))]
        # A leader that acts on the first reports that form a quorum gets the least informative ones.
        packets.sort(key=lambda packet: packet.evidence if packet.is_vote else -1)
        life = receiver.life
        for packet in (*added, *packets):
            if receiver.life != life or not self._is_news(packet, receiver):
                continue
            is_connected = packet.sender is receiver or self._passes(packet.sender, receiver, packet.message)
            if is_connected and not self.adversary.holds_back(packet, receiver):
                self._hand_over(receiver, packet)

    def _hand_over(self, receiver: Instance, packet: Packet[Instance]) -> None:
        if receiver.alive:
            self.adversary.note_arrival(packet, receiver)
            if packet.sender is not receiver:
                self._forgetful.discard(receiver.number)
            if self.journal is not None and packet.sender is not receiver:
                now_us = self._events.now_us
                self.journal.message(now_us, packet.sender.number, receiver.number, now_us, packet.message)
            self._receiving = packet.phase
            self._receive(receiver, (packet.sender, packet.message))
            self._receiving = None
            packet.receivers[receiver] = self._progress(receiver)

    def _forged(self, move: Move, original: Packet[Instance], receiver: Instance) -> Packet[Instance] | None:
        """Return a move's variant of a message, after showing the receiver the certificate that it builds on."""
        forged, basis = self._coalition.forgery(move, original) or (None, None)
        earlier = original.phase if basis is None else Phase(*basis.slot)
        is_open = earlier != original.phase and earlier not in self.adversary.secrets
        if is_open and self.adversary.withholds(earlier, receiver):
            self._reveal(earlier, [receiver.number])
        return forged

    def _offer_certificate(self, statement: Statement, receivers: Sequence[Instance]) -> None:
        """Make a Byzantine member send the certificate for a statement, in each form that the engine has shown."""
        for member in self._coalition.members[:1]:
            for message in self.forger.carriers(member, statement):
                key = (member.number, canonical(message))
                packet = self._known.get(key) or self._store(key, self._coalition.packet(member, message))
                for receiver in receivers:
                    self._post(packet, receiver)
