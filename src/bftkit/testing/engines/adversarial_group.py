"""An engine group whose network, timers, crashes and Byzantine members follow the adversarial scheduler."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Any

import msgspec

from bftkit.core.engine import EngineSpec
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import EngineInput, ReadIndexRequest
from bftkit.core.outputs import Commit, EngineOutput, SetTimer
from bftkit.core.statement import SignedMessage
from bftkit.testing.byzantine.message_kinds import describe_message
from bftkit.testing.engines.forger import Forger
from bftkit.testing.engines.group import EngineGroup, GroupSettings, Instance
from bftkit.testing.faults.adversary import DECISION, Action, Adversary, Label, Rule, label_of


class AdversarialGroup(EngineGroup):
    """An `EngineGroup` that applies the rules of an `Adversary`. Without rules, it behaves like its base class."""

    def __init__(
        self, spec: EngineSpec, members: int, seed: int, *, identity: Sequence[ReplicaIndex], settings: GroupSettings
    ) -> None:
        super().__init__(spec, members, seed, identity=identity, settings=settings)
        self.adversary = Adversary()
        self._attacking = False
        self._forger = Forger(self)
        self._forgeries: dict[tuple[Rule, Any], Any] = {}
        self._echoes: list[Instance] = []
        self._sending = Label(0, "")
        self._receiving: Label | None = None
        self._ahead_ms = [0] * len(self.instances)
        """How far each instance's clock has jumped since the instance last started."""
        self._deadlines: dict[tuple[int, str], int] = {}
        self._read_token = 0

    def add_rule(self, rule: Rule) -> None:
        """Add a rule to the adversary's schedule."""
        self._attacking = True
        self.adversary.add([rule])

    def echo(self, number: int) -> None:
        """Make an instance Byzantine: instead of its own votes, it signs and sends a copy of every honest vote."""
        self._attacking = True
        self.instances[number].honest = False
        self._echoes.append(self.instances[number])

    def end_attack(self) -> None:
        """Discard all rules. Messages that are held back still arrive."""
        self.adversary.stop()

    def read(self, instance: Instance, _: Any = None) -> None:
        """Start a linearizable read at an instance."""
        self._read_token += 1
        self.step(instance, ReadIndexRequest(self.now, self._read_token))

    def step(self, instance: Instance, event: EngineInput) -> None:
        """Pass an input to an engine, with the time on the instance's own clock."""
        if ahead_ms := self._ahead_ms[instance.number]:
            event = msgspec.structs.replace(event, now=event.now + ahead_ms)
        super().step(instance, event)

    def _build(self, instance: Instance) -> None:
        self._ahead_ms[instance.number] = 0
        super()._build(instance)

    # --- Events that start rules ---

    def _perform(self, instance: Instance, outputs: list[EngineOutput]) -> None:
        decides = any(type(output) is Commit and output.position not in self.decided for output in outputs)
        if decides and instance.honest:
            view = instance.engine.view if self._receiving is None else self._receiving.view
            self._observe(instance, Label(view, DECISION), self._receiving)
        super()._perform(instance, outputs)

    def _observe(self, instance: Instance, label: Label, cause: Label | None = None) -> None:
        handlers = {Action.CRASH: self._reboot, Action.SUBMIT: self._submit_own, Action.READ: self.read}
        for rule in self.adversary.observe(self.now, instance.number, label, cause):
            if rule.action is Action.ISOLATE and self.traced:
                self.add_trace(f"{instance.name} is isolated")
            if rule.action in handlers:
                for number in rule.members:
                    self._after(0, handlers[rule.action], self.instances[number], rule)

    def _submit_own(self, instance: Instance, rule: Rule) -> None:
        self.submit(f"v{rule.view}{instance.name}", instance.identity, [instance.number])

    def _reboot(self, instance: Instance, rule: Rule) -> None:
        self.crash(instance.number)
        self._after(rule.duration_ms, lambda one, _: self.restart(one.number), instance)

    # --- Messages ---

    def _passes(self, sender: Instance, receiver: Instance, what: Any) -> bool:
        connected = self.adversary.connects(self.now, sender.number, receiver.number)
        return connected and super()._passes(sender, receiver, what)

    def _send(self, sender: Instance, message: Any, to: ReplicaIndex | None) -> None:
        if not self._attacking:
            super()._send(sender, message, to)
            return
        label = self._sending = label_of(self.spec, sender.identity, message, sender.engine.view)
        self._observe(sender, label)
        self._forger.overhear(message)
        if sender.honest and self._is_vote(message):
            for byzantine in self._echoes:
                self._echo_vote(byzantine, sender, message, to)
        super()._send(sender, message, to)
        if rule := self.adversary.take(Action.RESTART, sender.number, label):
            self._reboot(sender, rule)

    def _is_vote(self, message: Any) -> bool:
        return isinstance(message, SignedMessage) and type(message) not in self.spec.proposals

    def _echo_vote(self, byzantine: Instance, voter: Instance, vote: Any, to: ReplicaIndex | None) -> None:
        copy = self.accepted(voter.context, byzantine.identity, vote) if byzantine.alive else None
        if copy is not None:
            for receiver in self.instances if to is None else self.of_identity[to]:
                # A tally counts a member's first vote, so each voter first receives support for its own choice.
                delay = 1 if receiver is voter else 1 + self._delay()
                if receiver is not byzantine and self._passes(byzantine, receiver, copy):
                    self.after_any_life(delay, self._arrive, receiver, (byzantine, copy, self._sending))

    def _transmit(self, sender: Instance, receiver: Instance, message: Any) -> None:
        if self._attacking and not sender.honest:
            if sender in self._echoes and self._is_vote(message) and self._decides(message):
                return
            if rule := self.adversary.forges(self.now, receiver.number, self._sending):
                # The original follows later, to tempt the receiver into a second vote.
                later = (sender, message, self._sending)
                self.after_any_life(5 * self._delay(), self._arrive, receiver, later)
                message = self._forged(sender, message, rule)
        super()._transmit(sender, receiver, message)

    def _decides(self, vote: SignedMessage) -> bool:
        return self.spec.signing[vote.statement().kind].decides

    def _forged(self, sender: Instance, message: Any, rule: Rule) -> Any:
        """Return the same forgery for all of a rule's receivers, so that the forgery can gather a quorum."""
        forged = self._forgeries.get((rule, message))
        if forged is None:
            # Seeding from the rule keeps the forgery stable while shrinking removes other rules.
            forged = self._forgeries[rule, message] = self._forger.forge(sender, message, Random(str(rule)))
            if forged != message:
                self.adversary.hits[Action.FORGE] += 1
                if self.traced:
                    self.add_trace(f"{sender.name} FORGES {describe_message(forged, self.names)}")
        return forged

    def _post(self, sender: Instance, receiver: Instance, message: Any) -> None:
        self.after_any_life(self._delay(), self._arrive, receiver, (sender, message, self._sending))

    def _arrive(self, receiver: Instance, sent: tuple[Instance, Any, Label]) -> None:
        sender, message, label = sent
        if self._attacking:
            delay = self.adversary.delay_ms(self.now, sender.number, receiver.number, label)
            if delay:
                self.after_any_life(delay, self._arrive, receiver, sent)
            if delay != 0:
                return
            if rule := self.adversary.take(Action.TIMEOUT, receiver.number, label):
                self._jump(receiver, rule.duration_ms)
        self._receiving = label
        self._receive(receiver, (sender, message))
        self._receiving = None

    # --- Timers ---

    def _on_set_timer(self, instance: Instance, output: SetTimer) -> None:
        self._deadlines[instance.number, output.timer] = self.now + self._ahead_ms[instance.number] + output.delay_ms
        super()._on_set_timer(instance, output)

    def _jump(self, instance: Instance, duration_ms: int) -> None:
        """Advance an instance's clock through the timers that expire within `duration_ms`, and fire them in order."""
        number = instance.number
        end = self.now + self._ahead_ms[number] + duration_ms
        while instance.timers:
            deadline, name = min((self._deadlines[number, name], name) for name in instance.timers)
            if deadline > end:
                return
            self._ahead_ms[number] = max(self._ahead_ms[number], deadline - self.now)
            self._fire(instance, (name, instance.timers[name]))
