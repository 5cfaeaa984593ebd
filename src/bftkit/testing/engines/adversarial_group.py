"""An engine group whose network, timers, crashes and Byzantine members follow the adversarial scheduler."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Any

import msgspec

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import EngineSpec
from bftkit.core.ids import ReplicaIndex, canonical
from bftkit.core.inputs import EngineInput, ReadIndexRequest
from bftkit.core.log import CommitEntry
from bftkit.core.outputs import Commit, EngineOutput, FetchBatches, ForwardBatches, SetTimer
from bftkit.core.statement import SignedMessage
from bftkit.testing.byzantine.message_kinds import describe_batches, describe_message
from bftkit.testing.engines.forger import Forger
from bftkit.testing.engines.group import EngineGroup, GroupSettings, Handler, Instance
from bftkit.testing.faults.adversary import BODIES, DECISION, Action, Adversary, Label, Rule, label_of

HOSTED = (FetchBatches, ForwardBatches, CommitEntry, CheckpointCertificate)
"""Payloads that replicas exchange for their engines."""

_POLL_MS = 50
"""Interval at which `attack` checks whether it is finished."""
_STEPS_PER_LINK = 30
"""Number of steps that one view may take, per pair of instances."""
_TIMERS_PER_JUMP = 200
"""Maximum number of timers that one `TIMEOUT` rule fires at a member."""
_REPLAYED = 24
"""Maximum number of old messages that one `REPLAY` rule delivers to a member."""


class AdversarialGroup(EngineGroup):
    """An `EngineGroup` that applies the rules of an `Adversary`. Without rules, it behaves like its base class."""

    def __init__(
        self, spec: EngineSpec, members: int, seed: int, *, identity: Sequence[ReplicaIndex], settings: GroupSettings
    ) -> None:
        super().__init__(spec, members, seed, identity=identity, settings=settings)
        self.adversary: Adversary = Adversary()
        self._attacking = False
        self._forger = Forger(self)
        self._forgeries: dict[tuple[Rule, bytes], Any] = {}
        self._echoes: list[Instance] = []
        self._sending = Label(0, "")
        self._receiving: Label | None = None
        self._ahead_ms = [0] * len(self.instances)
        """How far each instance's clock has jumped since the instance last started."""
        self._deadlines: dict[tuple[int, str], int] = {}
        self._read_token = 0
        self._batches = 0
        self._first_deciders: dict[int, tuple[str, int]] = {}
        self._inboxes: list[dict[object, tuple[Instance, Any, Label]]] = [{} for _ in self.instances]
        """The distinct messages that were addressed to each instance, whether or not they arrived."""
        self.shortest_timer_ms: int = 0
        """Timers with a shorter delay fire late, after this delay."""

    def add_rule(self, rule: Rule) -> None:
        """Add a rule to the adversary's schedule."""
        self._attacking = True
        self.adversary.add([rule])

    def echo(self, number: int) -> None:
        """Make an instance Byzantine: instead of its own votes, it signs and sends a copy of every honest vote."""
        self._attacking = True
        self.instances[number].honest = False
        self._echoes.append(self.instances[number])

    def attack(self, views: int, stall_ms: int) -> None:
        """Run until a member has left the first `views` views and two members have the longest log.

        Stop earlier if one view takes more than `stall_ms`, or so many steps that the group must be idle or blocked.
        """
        highest, deadline, last_step = -1, self.now, self.steps
        while self.now <= deadline and self.steps <= last_step and highest < 2 * views + self.members:
            self.run(_POLL_MS)
            view = max(instance.engine.view for instance in self.instances)
            if view > highest:
                highest, deadline = view, self.now + stall_ms
                last_step = self.steps + _STEPS_PER_LINK * len(self.instances) ** 2
            if highest >= views and sum(one.position == len(self.decided) for one in self.instances) > 1:
                return

    def end_attack(self) -> None:
        """Discard all rules. Messages that are held back still arrive."""
        self.adversary.stop()
        self.shortest_timer_ms = 0

    def read(self, instance: Instance) -> None:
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
        commits = [output for output in outputs if type(output) is Commit] if self._attacking else []
        if commits and all(one.position < commits[-1].position for one in self.instances):
            cause = self._receiving
            if (certificate := commits[-1].proof.certificate) is not None:
                cause = Label(certificate.statement.view, certificate.statement.kind)
            label = Label(instance.engine.view if cause is None else cause.view, DECISION)
            self._observe(instance, label, cause)
            if self.adversary.take(Action.FORGET, instance.number, label):
                self._forget(instance, commits)
                return
        super()._perform(instance, outputs)

    def _forget(self, instance: Instance, commits: list[Commit]) -> None:
        for commit in commits:
            entry = CommitEntry(commit.position, commit.refs, commit.proof)
            if self._proof_problem(instance, entry) is None:
                if self.traced:
                    self.add_trace(
                        f"{instance.name} PROVES {entry.position} {describe_batches(entry.refs, self.names)}"
                    )
                self._compare(instance, entry)
        self._reboot(instance)

    def _check_commit(self, instance: Instance, output: Commit) -> CommitEntry | None:
        entry = super()._check_commit(instance, output)
        # A valid proof would convince any correct member, so the decision of a Byzantine member counts too.
        if entry is not None and self._attacking and not instance.honest:
            self._compare(instance, entry)
        return entry

    def _compare(self, instance: Instance, entry: CommitEntry) -> None:
        first = self._first_deciders.setdefault(entry.position, (instance.name, self.now))
        if self.traced and self.decided.get(entry.position, entry.refs) != entry.refs:
            own, other = (describe_batches(refs, self.names) for refs in (entry.refs, self.decided[entry.position]))
            self.add_trace(f"{instance.name} FORKS {entry.position} {own}: {first[0]} decided {other} at {first[1]} ms")
        super()._compare(instance, entry)

    def _append(self, instance: Instance, entry: CommitEntry) -> None:
        if entry.position == len(self.decided) and any(one.position == entry.position for one in self.instances):
            self.adversary.confirm(instance.number)
        super()._append(instance, entry)

    def _observe(self, instance: Instance, label: Label, cause: Label | None = None) -> None:
        handlers: dict[Action, Handler] = {
            Action.CRASH: self._reboot,
            Action.SUBMIT: self._submit_own,
            Action.READ: self._read_and_replay,
        }
        for rule in self.adversary.observe(self.now, instance.number, label, cause):
            if self.traced:
                self.add_trace(f"{instance.name} triggers: {rule}")
            if rule.action in handlers:
                for number in rule.members:
                    self._after(0, handlers[rule.action], self.instances[number], rule)

    def _read_and_replay(self, instance: Instance, rule: Rule) -> None:
        self.read(instance)
        if rule.kind == DECISION:  # a deposed leader must not take old replies for a confirmation
            self._replay(instance, rule)

    def _submit_own(self, instance: Instance, rule: Rule) -> None:
        self._batches += 1
        self.submit(f"x{self._batches}", instance.identity, [instance.number])

    def _reboot(self, instance: Instance, rule: Rule | None = None) -> None:
        self.crash(instance.number)
        self._after(0 if rule is None else rule.duration_ms, lambda one, _: self.restart(one.number), instance)

    # --- Messages ---

    def _passes(self, sender: Instance, receiver: Instance, what: Any) -> bool:
        if not super()._passes(sender, receiver, what):
            return False
        if type(what) is FetchBatches and self._attacking:
            label = Label(receiver.engine.view, BODIES)
            return self.adversary.delay_ms(self.now, sender.number, receiver.number, label) == 0
        return type(what) not in HOSTED or self.adversary.connects(self.now, sender.number, receiver.number)

    def _fetch(self, instance: Instance, output: FetchBatches) -> None:
        self._observe(instance, Label(instance.engine.view, BODIES))
        super()._fetch(instance, output)

    def _send(self, sender: Instance, message: Any, to: ReplicaIndex | None) -> None:
        if not self._attacking:
            super()._send(sender, message, to)
            return
        label = self._sending = label_of(self.spec, sender.identity, message, sender.engine.view)
        self._observe(sender, label)
        self._forger.overhear(message)
        if self._echoes and sender.honest and self._is_vote(sender, message):
            for byzantine in self._echoes:
                self._echo_vote(byzantine, sender, message, to)
        super()._send(sender, message, to)
        if rule := self.adversary.take(Action.RESTART, sender.number, label):
            self._reboot(sender, rule)
        if rule := self.adversary.take(Action.REPLAY, sender.number, label):
            self.after_any_life(1, self._replay, sender, rule)

    def _replay(self, receiver: Instance, rule: Rule) -> None:
        """Deliver recent messages again: all in their original order, or a shuffled sample."""
        random, old = Random(str(rule)), list(self._inboxes[receiver.number].values())[-_REPLAYED:]
        if self.traced:
            self.add_trace(f"{receiver.name} receives old messages")
        for sender, message, label in random.choice((old, random.sample(old, len(old) // 2))):
            if not self.adversary.hides(self.now, sender.number, label):
                self._deliver(receiver, sender, message, label)

    def _is_vote(self, sender: Instance, message: Any) -> bool:
        """Return whether another member could have signed and sent the same message."""
        if not isinstance(message, SignedMessage) or type(message) in self.spec.proposals:
            return False
        signed = self.sign(sender.identity, message)
        return self.spec.check(sender.context, (sender.identity + 1) % self.members, signed) is None

    def _echo_vote(self, byzantine: Instance, voter: Instance, vote: Any, to: ReplicaIndex | None) -> None:
        copy = self.accepted(voter.context, byzantine.identity, vote) if byzantine.alive else None
        if copy is not None:
            for receiver in self.instances if to is None else self.of_identity[to]:
                # A tally counts a member's first vote, so each voter first receives support for its own choice.
                delay = 1 if receiver is voter else 1 + self._delay()
                if receiver is not byzantine and not self._is_lost():
                    self.after_any_life(delay, self._arrive, receiver, (byzantine, copy, self._sending))

    def _transmit(self, sender: Instance, receiver: Instance, message: Any) -> None:
        if self._attacking and not sender.honest:
            if sender in self._echoes and self._is_vote(sender, message):
                return
            if rule := self.adversary.forges(self.now, receiver.number, self._sending):
                if Random(f"original/{rule}").random() < 1 / 3:  # tempt the receiver into a second vote
                    self.after_any_life(5 * self._delay(), self._arrive, receiver, (sender, message, self._sending))
                message = self._forged(sender, message, rule)
        super()._transmit(sender, receiver, message)

    def _forged(self, sender: Instance, message: Any, rule: Rule) -> Any:
        """Return the same forgery for all of a rule's receivers, so that the forgery can gather a quorum."""
        forged = self._forgeries.get(key := (rule, canonical(message)))
        if forged is None:
            # Seeding from the rule keeps the forgery stable while shrinking removes other rules.
            forged = self._forgeries[key] = self._forger.forge(sender, message, Random(str(rule)))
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
            if not self.adversary.hides(self.now, sender.number, label):
                self._inboxes[receiver.number][sender, canonical(message), label] = sent
            delay = self.adversary.delay_ms(self.now, sender.number, receiver.number, label)
            if delay:
                self.after_any_life(delay, self._arrive, receiver, sent)
            if delay != 0:
                return
            if rule := self.adversary.take(Action.TIMEOUT, receiver.number, label):
                self._jump(receiver, rule.duration_ms)
        self._deliver(receiver, sender, message, label)

    def _deliver(self, receiver: Instance, sender: Instance, message: Any, label: Label) -> None:
        self._receiving = label
        self._receive(receiver, (sender, message))
        self._receiving = None

    # --- Timers ---

    def _on_set_timer(self, instance: Instance, output: SetTimer) -> None:
        if output.delay_ms < self.shortest_timer_ms:
            output = SetTimer(output.timer, self.shortest_timer_ms, output.jitter_ms)
        self._deadlines[instance.number, output.timer] = self.now + self._ahead_ms[instance.number] + output.delay_ms
        super()._on_set_timer(instance, output)

    def _jump(self, instance: Instance, duration_ms: int) -> None:
        """Advance an instance's clock through the timers that expire within `duration_ms`, and fire them in order."""
        number = instance.number
        end = self.now + self._ahead_ms[number] + duration_ms
        for _ in range(_TIMERS_PER_JUMP):
            if not instance.timers:
                return
            deadline, name = min((self._deadlines[number, name], name) for name in instance.timers)
            if deadline > end:
                return
            self._ahead_ms[number] = max(self._ahead_ms[number], deadline - self.now)
            self._fire(instance, (name, instance.timers[name]))
