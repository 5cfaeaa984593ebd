"""An engine group in which a script delivers each message, and fires each timer.

The moves of an attack are deviations from a perfect network. After `hold`, it is the other way round: nothing reaches a
member unless a command shows it, so a script decides exactly how many votes each member has seen, and in which order.

Commands name a value as traces do, by its block and its view. A command that names something unknown has no effect, so
any line can be removed from a scenario.
"""

from collections.abc import Iterable, Iterator, Sequence
from random import Random
from typing import Any, NamedTuple

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import Checkpoint
from bftkit.core.engine import EngineSpec
from bftkit.core.ids import MemberIndex, digest_of
from bftkit.core.log import BlockRef
from bftkit.core.statement import Statement
from bftkit.testing.adversary.moves import Move, Tactic
from bftkit.testing.adversary.phases import Packet, Phase
from bftkit.testing.engine_specs import find_instances
from bftkit.testing.engines.adversarial_group import AdversarialGroup
from bftkit.testing.engines.imitation import child_of, moved, view_named_in, with_block, with_content, wrappers
from bftkit.testing.engines.instance import GroupSettings, Instance, Request
from bftkit.testing.engines.message_kinds import describe_block
from bftkit.testing.engines.supervisor import WATCHDOG

NIL = "nil"
"""Stands for the block in a vote that is for none, such as a vote to skip a view."""

_EXCHANGES = 4
"""Number of times that requests and their answers go back and forth in one command."""

_FALSE_VALUES = 2
"""Number of unknown values for which a Byzantine member votes in one view."""


class Subject(NamedTuple):
    """What a proposal or a vote is for."""

    block: str
    """The block as traces show it, such as `[b1]`, or `NIL`."""
    view: int

    def __str__(self) -> str:
        return f"{self.block} v{self.view}"


class ScriptedGroup(AdversarialGroup):
    """An `AdversarialGroup` that a script can drive, from `hold` until the next `attack`."""

    def __init__(
        self, spec: EngineSpec, members: int, seed: int, *, identity: Sequence[MemberIndex], settings: GroupSettings
    ) -> None:
        super().__init__(spec, members, seed, identity=identity, settings=settings)
        self.is_held: bool = False
        """Whether a script drives the group."""
        self.proposals: dict[Subject, Packet[Instance]] = {}
        """The first proposal of each block in each view, of those that a script can show."""
        self._is_catching_up = False

    def hold(self) -> None:
        """Stop the network and the clocks. The next attack delivers what is held back."""
        self._attacking = self.is_held = True
        self._intercept()

    def attack(self, phases: int) -> None:
        """End a script, if one runs, and attack the group for some phases."""
        self.is_held = False
        super().attack(phases)

    def _is_misled(self) -> bool:
        return self.is_held or super()._is_misled()

    def _can_fetch(self, instance: Instance, request: Request) -> bool:
        return not self.is_held and super()._can_fetch(instance, request)

    def _passes(self, sender: Instance, receiver: Instance, what: Any) -> bool:
        return (self._is_catching_up or not self.is_held) and super()._passes(sender, receiver, what)

    def _send_certificate(self, instance: Instance, certificate: Checkpoint) -> None:
        if self.is_held:  # the member learns of the checkpoint when the script has it compact
            self._set_stable(instance, certificate)
        else:
            super()._send_certificate(instance, certificate)

    def _each(self, members: Iterable[int]) -> Iterator[Instance]:
        """Begin a command, and yield its running members. Each then gets its own messages before the next one acts."""
        self._events.now_us += 1_000
        for number in members:
            if self.instances[number].alive:
                yield self.instances[number]
                self._run_local_events()

    # --- What the adversary has overheard ---

    def _packets(self) -> Iterator[Packet[Instance]]:
        return (packet for packets in self.adversary.packets.values() for packet in packets)

    def block_in(self, proposal: Any) -> str:
        """Return the block of a proposal as commands name it."""
        return describe_block(next(find_instances(proposal, BlockRef), None), self.names)

    def _store(self, key: tuple[int, bytes], packet: Packet[Instance]) -> Packet[Instance]:
        if self.is_held and packet.is_proposal:
            # The phase of an unsigned proposal has its sender's view, which is a later one if it only forwards a block.
            view = view_named_in(packet.message)
            subject = Subject(self.block_in(packet.message), packet.phase.view if view is None else view)
            self.proposals.setdefault(subject, packet)
        return super()._store(key, packet)

    def statements(self, subject: Subject) -> list[Statement]:
        """List the statements about a subject that correct members have signed."""
        signed = (each for each in self.forger.votes if each.view == subject.view)
        return [each for each in signed if self.names.get(each.content, NIL) == subject.block]

    def has_decided(self, subject: Subject) -> bool:
        """Return whether a correct member has decided the block of a subject."""
        return any(describe_block(block, self.names) == subject.block for block in self.decided.values())

    def _certificate(self, statement: Statement, below: int | None = None) -> QuorumCertificate:
        """Return the largest certificate that the Byzantine members can build with less than some power."""
        signers: list[MemberIndex] = []
        for signer in (*(one.identity for one in self._coalition.members), *self.forger.votes[statement]):
            is_too_much = below is not None and self.quorum.power_of([*signers, signer]) >= below
            if not is_too_much and not self.quorum.is_quorum(signers):
                signers.append(signer)
        return self.signing.certificate(statement, signers)

    # --- Forging ---

    def sibling(self, original: Subject, block: str, view: int) -> Any:
        """Return a Byzantine proposal of a new block with the parent of another, or None if `check` refuses it."""
        packet = self.proposals.get(original)
        return None if packet is None else self._proposing(packet.message, block, view)

    def child(self, parent: Subject, block: str, view: int) -> Any:
        """Return a Byzantine proposal that follows another, with less than a quorum of its votes, or None."""
        packet, statements = self.proposals.get(parent), self.statements(parent)
        if packet is None or not statements:
            return None
        certificate = self._certificate(statements[0], self.quorum.quorum)
        return self._proposing(child_of(packet.message, certificate), block, view)

    def variant(self, original: Subject, seed: int) -> Any:
        """Return the variant of a Byzantine proposal that the forger derives from a seed, or None."""
        packet = self.proposals.get(original)
        if packet is None or packet.sender.honest:
            return None
        forged = self.forger.forge(packet.sender, packet.message, Random(seed))
        return None if forged is None else forged.message

    def _proposing(self, model: Any, block: str, view: int) -> Any:
        for sender in self._coalition.members[:1]:
            sender.blocks.add(reference := self.block(block))
            message = moved(with_block(model, reference), view, sender.identity)
            return self.accepted(sender.context, sender.identity, message)
        return None

    def propose(self, proposal: Any) -> None:
        """Let the first Byzantine member hold a forged proposal ready, unless it is None."""
        if proposal is None:
            return
        sender = self._coalition.members[0]
        self.values.note_sent(sender.number, proposal)
        packet = self._coalition.packet(sender, proposal)
        self._store((sender.number, packet.encoded), packet)

    # --- Showing ---

    def _show(self, receiver: Instance, packet: Packet[Instance]) -> None:
        # Only its sender could address a message to another member.
        if receiver in packet.receivers or not packet.sender.honest:
            self._hand_over(receiver, packet)

    def show_proposal(self, subject: Subject, members: Sequence[int]) -> None:
        """Deliver a proposal. A member that lacks its block must wait for `show_blocks`."""
        if packet := self.proposals.get(subject):
            for receiver in self._each(members):
                self._show(receiver, packet)

    def show_blocks(self, members: Sequence[int]) -> None:
        """Answer the members' open requests for validation."""
        for receiver in self._each(members):
            self.add_blocks(receiver, [request.block for _, request in sorted(receiver.requests.items())])

    def show_votes(self, subject: Subject, members: Sequence[int], below: int | None = None) -> None:
        """Deliver the votes for a subject, and a copy from each Byzantine member, while they stay below some power."""
        for statement in self.statements(subject):
            sent = self.adversary.packets.get(Phase(*statement.slot), ())
            votes = [each for each in sent if each.statement == statement and each.is_vote and each.sender.honest]
            copies = [self._coalition.copy(member, vote) for member in self._coalition.members for vote in votes[:1]]
            for receiver in self._each(members):
                for packet in (*filter(None, copies), *votes):
                    seen = self.adversary.seen.get(receiver.number, {}).get(statement, ())
                    if below is None or self.quorum.power_of([*seen, packet.sender.identity]) < below:
                        self._show(receiver, packet)

    def show_certificates(self, subject: Subject, members: Sequence[int], below: int | None = None) -> None:
        """Deliver the votes for a subject as one certificate, however few, in each form that passes `check`."""
        packets = []
        for sender in self._coalition.members[:1]:
            for statement in self.statements(subject):
                certificate = self._certificate(statement, below)
                bare = (
                    self.accepted(sender.context, sender.identity, each) for each in wrappers(self.spec, certificate)
                )
                messages = [each for each in bare if each is not None] or self.forger.carriers(
                    sender, statement, certificate
                )
                packets += [self._coalition.packet(sender, message) for message in messages]
        self._show_all(packets, members)

    def show_lies(self, view: int, members: Sequence[int]) -> None:
        """Deliver each kind of vote from each Byzantine member, twice: for no block, and for unknown values."""
        votes = (each for each in self._packets() if each.is_vote and each.sender.honest)
        models = {(each.phase.kind, each.is_for_value): each for each in votes}
        lies = []
        for model in models.values():
            contents = [digest_of("lie", (view, number)) for number in range(_FALSE_VALUES)]
            lies += [with_content(model.message, each) for each in contents] if model.is_for_value else [model.message]
        packets = []
        for sender in self._coalition.members:
            signed = (
                self.accepted(sender.context, sender.identity, moved(each, view, sender.identity)) for each in lies
            )
            packets += [self._coalition.packet(sender, each, "SIGNS") for each in signed if each is not None]
        self._show_all(packets * 2, members)

    def _show_all(self, packets: Sequence[Packet[Instance]], members: Sequence[int]) -> None:
        for receiver in self._each(members):
            for packet in packets:
                self._show(receiver, packet)

    def show_rest(self, members: Sequence[int]) -> None:
        """Let the members exchange what is neither a vote nor a Byzantine proposal, such as requests for blocks."""
        for _ in range(_EXCHANGES):
            sent = (each for each in self._packets() if each.sender.number in members)
            packets = [each for each in sent if not each.is_vote and (each.sender.honest or not each.is_proposal)]
            for receiver in self._each(members):
                for packet in packets:
                    if receiver in packet.receivers and packet.receivers[receiver] is None:
                        self._show(receiver, packet)

    # --- Events at a member ---

    def make(self, tactic: Tactic, members: Sequence[int]) -> None:
        """Make members restart, compact, get a block of their own, or time out."""
        if self.traced:
            self.add_trace(f"adversary {tactic} {' '.join(map(str, members))}")
        for instance in self._each(members):
            if tactic is Tactic.TIMEOUT:
                self._fire_all(instance)
            else:
                self._make_at(instance, Move(Phase(NIL, 0), tactic))

    def _fire_all(self, instance: Instance) -> None:
        """Fire the engine's timers, and then suspect the leader, as a host may do even before a block is built."""
        number = instance.number
        for name in [each for each in instance.timers if each != WATCHDOG]:
            if name in instance.timers:
                self._ahead_ms[number] = max(self._ahead_ms[number], self._deadlines[number, name] - self.now)
                self._fire(instance, (name, instance.timers[name]))
        if instance.alive and instance.engine.leader is not None:
            self._ahead_ms[number] += instance.supervisor.timeout_ms
            self.step(instance, instance.supervisor.suspect(self.now))

    def catch_up(self, members: Sequence[int]) -> None:
        """Let the members' hosts copy the longest log."""
        for instance in self._each(members):
            self._is_catching_up = True
            self._catch_up(instance)
            self._is_catching_up = False
