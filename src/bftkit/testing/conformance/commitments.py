"""Check directly that an engine that is rebuilt from its records refuses what the original refuses.

A lost lock causes a fork only in a rare schedule. This test takes one member's inputs from an attack, and cuts them
after a vote. The inputs before the cut produce the original engine and its records. Both the original and the rebuilt
engine then receive the inputs after the cut, which contain the adversary's rival proposals.

An engine may forget what it has merely seen. Before the test reports a difference, it therefore removes every input
that the member's votes do not depend on. If the original then stops refusing, the refusal was not a commitment.
"""

from collections.abc import Hashable, Iterator, Sequence
from typing import Any

from bftkit.core.batch import BatchRef
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import contained_batches
from bftkit.core.ids import canonical
from bftkit.core.inputs import BatchesAvailable, CheckpointStable, EngineInput, Received, SuspectLeader, TimerFired
from bftkit.core.outputs import (
    Broadcast,
    CancelTimer,
    EngineOutput,
    FetchBatches,
    Persist,
    Send,
    SetTimer,
)
from bftkit.core.statement import SignedMessage, Statement
from bftkit.testing.conformance.adversary import attacks
from bftkit.testing.conformance.case import Trial, promise
from bftkit.testing.conformance.recordings import MAX_OWN_MESSAGES, EngineSandbox, Recording, restored_records
from bftkit.testing.engines.group import START, EngineGroup
from bftkit.testing.engines.instance import caught_up
from bftkit.testing.engines.message_kinds import describe_batches, describe_message
from bftkit.testing.engines.moves import Tactic
from bftkit.testing.violation import Violation

_CUTS = 2
"""Number of cuts to try for each member of an attack."""

Votes = dict[Hashable, Any]
"""Signed votes by statement or, in an engine that signs nothing, the records that answer a message by encoding."""


class _Member(EngineSandbox):
    """An isolated engine whose timers fire only if they are set, and whose replica finds every batch."""

    def __init__(
        self, recording: Recording, number: int, stable: CheckpointCertificate, records: Sequence[Any], now: int
    ) -> None:
        self._recording = recording
        self._timers: set[str] = set()
        self._wanted: list[BatchRef] = []
        self._offered: dict[BatchRef, None] = {}
        self._stable = stable
        self._unsynced = 0
        self.proposals: set[bytes] = set()
        """The encodings of the proposals that this engine has sent."""
        self.votes: Votes = {}
        self.last_votes: Votes = {}
        """The new votes after the last input that led to any."""
        super().__init__(recording.group, number, stable, tuple(records), now)

    def _note(self, outputs: Any) -> None:
        super()._note(outputs)
        for output in outputs:
            if type(output) is SetTimer:
                self._timers.add(output.timer)
            elif type(output) is CancelTimer:
                self._timers.discard(output.timer)
            elif type(output) is FetchBatches:
                self._wanted += output.refs
            elif isinstance(output, Send | Broadcast) and self._recording.group.values.is_proposal(output.message):
                self.proposals.add(canonical(output.message))

    def step(self, event: EngineInput) -> list[EngineOutput]:
        self._recording.group.values.note_input(self.context.own, event)
        return super().step(event)

    def feed(self, event: EngineInput) -> Votes:
        """Deliver an input and all that the replica does in response, and return the new votes."""
        if type(event) is TimerFired:
            if event.timer not in self._timers:
                return {}
            self._timers.remove(event.timer)
        elif type(event) is BatchesAvailable:
            kept = (ref for ref in self._offered if ref not in event.refs)
            self._offered = dict.fromkeys(kept if event.decided else (*self._offered, *event.refs))
        elif type(event) is CheckpointStable:
            if not self.stable < event.checkpoint.position <= self.position:
                return {}
            self._stable = event.checkpoint
        outputs = self.step(event) + self.receive_own()
        for _ in range(MAX_OWN_MESSAGES):
            if not self._wanted:
                break
            refs, self._wanted = self._wanted, []
            for each in self._available(refs):
                outputs += self.step(each) + self.receive_own()
        found = [(place, key, vote) for place, key, vote in self._votes_in(event, outputs) if key not in self.votes]
        new = {key: vote for _, key, vote in found}
        # The member may crash as soon as its last vote has left, before the records that follow it are durable.
        rest = outputs[found[-1][0] + 1 :] if found else ()
        self._unsynced = sum(type(output) is Persist and not output.replaces_earlier for output in rest)
        self.votes |= new
        self.last_votes = new or self.last_votes
        return new

    def decided(self) -> set[BatchRef]:
        """Return the batches in the member's log."""
        return {ref for entry in self._recording.entries[: self.position] for ref in entry.refs}

    def _available(self, refs: Sequence[BatchRef]) -> Iterator[BatchesAvailable]:
        offered = self._offered.keys() - self.decided()
        for is_decided in (False, True):
            if some := tuple(ref for ref in refs if (ref in offered) is not is_decided):
                yield BatchesAvailable(self.now, some, is_decided)

    def _votes_in(self, event: EngineInput, outputs: list[EngineOutput]) -> Iterator[tuple[int, Hashable, Any]]:
        group = self._recording.group
        for place, output in enumerate(outputs):
            if isinstance(output, Send | Broadcast) and isinstance(message := output.message, SignedMessage):
                group.values.note_sent(self.context.own, message)  # no member of the attack may have cast this vote
                if group.values.is_vote(self.context, self.context.own, message):
                    yield place, message.statement(), message
            elif type(output) is Persist and not group.spec.signing and type(event) is Received:
                yield place, canonical(output.record), output.record

    def sync(self) -> None:
        """Make all records durable."""
        self._unsynced = 0

    def rebuilt(self) -> "_Member":
        """Return the engine that a restart at this moment would build."""
        records = restored_records(self.written[: len(self.written) - self._unsynced])
        new = _Member(self._recording, self.context.own, self._stable, records, self.now)
        new.votes = dict(self.votes)
        if entries := self._recording.entries[self.stable : self.position]:
            new.feed(caught_up(self.now, self.position, entries))
        decided = self.decided()
        new.feed(BatchesAvailable(self.now, tuple(ref for ref in self._offered if ref not in decided)))
        return new


def _certified(group: EngineGroup, number: int, vote: Any) -> set[Statement]:
    """Return the votes for values that a message carries, except the message's own statement."""
    statements = {claim.statement for claim in group.spec.claims(number, vote)}
    return {each for each in statements if each.content in group.values.by_digest} - {vote.statement()}


def _reports_less(group: EngineGroup, number: int, vote: Any, original: Any) -> bool:
    """Return whether a vote omits a certificate or a batch of the original, without a newer certificate instead."""
    new, old = _certified(group, number, vote), _certified(group, number, original)
    if any(all(each.position != lost.position or each.view <= lost.view for each in new) for lost in old - new):
        return True
    return new <= old and not set(group.spec.references(original)).issubset(group.spec.references(vote))


class _Comparison:
    """Compares one member with its rebuilt copy, after a crash or after a compaction and a crash."""

    def __init__(self, recording: Recording, number: int, *, compacts: bool) -> None:
        self._recording = recording
        self._group = recording.group
        self._number = number
        self._compacts = compacts
        self.steps = 0

    def original(self, inputs: Sequence[EngineInput]) -> _Member:
        member = _Member(self._recording, self._number, START, (), self._group.settings.begin_ms)
        for event in inputs:
            member.feed(event)
        self.steps += len(inputs)
        return member

    def _engines(self, original: _Member) -> list[_Member] | None:
        """Return the rebuilt engine, followed by the engines whose refusals it must share."""
        references = [original]
        if self._compacts:
            certificates = [each for each in self._group.certificates.values() if each.position <= original.position]
            if not certificates or certificates[-1].position <= original.stable:
                return None
            # A restart alone may lose what the original has merely seen, and compaction must lose nothing more.
            original.sync()
            references.append(original.rebuilt())
            for each in references:
                if each.feed(CheckpointStable(original.now, certificates[-1])):
                    return None
        engines = [original.rebuilt(), *references]
        for vote in original.last_votes.values() if self._group.spec.signing else ():
            signed = self._group.sign(self._number, vote)
            for engine in engines:  # the member's own votes count again once it has retransmitted them
                engine.feed(Received(original.now, self._number, signed))
        return engines

    def first_difference(self, original: _Member, after: Sequence[EngineInput]) -> tuple[int, Hashable, Any] | None:
        """Return the index of the first input to which the engines respond with other votes, and the vote that is new.

        Returns None if the difference is harmless, such as a vote that only the original casts.
        """
        if (engines := self._engines(original)) is None:
            return None
        rebuilt, *references = engines
        for place, event in enumerate(after):
            self.steps += len(engines)
            is_level = all(each.position == rebuilt.position for each in references)
            cast, expected = rebuilt.feed(event), [each.feed(event) for each in references]
            if all(cast.keys() == votes.keys() for votes in expected):
                continue
            for key, vote in cast.items():
                if all(key not in each.votes for each in references):
                    is_refused = is_level and all(self._refuses(each, rebuilt, key, vote) for each in references)
                    return (place, key, vote) if is_refused else None
            return None
        return None

    def _refuses(self, original: _Member, rebuilt: _Member, key: Hashable, vote: Any) -> bool:
        """Return whether a vote that only the rebuilt engine casts goes against the original's commitments."""
        if not isinstance(key, Statement):
            is_binding = self._compacts or any(contained_batches((vote,)))
            return is_binding and original.engine.view >= rebuilt.engine.view and original.position <= rebuilt.position
        statements = [each for each in original.votes if isinstance(each, Statement)]
        has_left = any(each.view > key.view and each.position in (0, key.position) for each in statements)
        if original.position > rebuilt.position or not (has_left or original.engine.view == rebuilt.engine.view):
            return False
        if value := self._group.values.by_digest.get(key.content):
            # A leader may choose other batches after a restart. The original was never offered that proposal.
            return rebuilt.proposals <= original.proposals and original.decided().isdisjoint(value.refs)
        # A vote to leave a view must not report less than the original reports, such as an older certificate.
        reports = [original.votes[each] for each in statements if each.slot == key.slot]
        return any(_reports_less(self._group, self._number, vote, each) for each in reports)

    def check(self, before: list[EngineInput], after: list[EngineInput]) -> None:
        """Raise `Violation` if the rebuilt engine casts a vote that the original refuses because of its own votes."""
        original = self.original(before)
        committed = (dict(original.votes), original.position)
        if (found := self.first_difference(original, after)) is None:
            return
        place, key, vote = found
        inputs = [*before, *after[: place + 1]]
        cut = len(before)
        for removed in reversed(range(len(inputs) - 1)):
            fewer, new_cut = inputs[:removed] + inputs[removed + 1 :], cut - (removed < cut)
            original = self.original(fewer[:new_cut])
            if (original.votes, original.position) != committed:
                continue
            found = self.first_difference(original, fewer[new_cut:])
            if key in original.votes:
                return
            if found is not None and found[1] == key:
                inputs, cut = fewer, new_cut
        if not self._may_hold_rival(inputs[:cut], key) and not self._has_double_vote(inputs):
            raise Violation(self._report(inputs[:cut], inputs[cut:], vote))

    def _has_double_vote(self, inputs: list[EngineInput]) -> bool:
        """Return whether a sender has cast two votes in one slot, so that the two engines may keep different ones."""
        contents: dict[Hashable, bytes] = {}
        for event in inputs:
            if type(event) is Received and isinstance(event.message, SignedMessage):
                statement = event.message.statement()
                first = contents.setdefault((event.sender, statement.slot), statement.content)
                if first != statement.content and not self._group.values.is_proposal(event.message):
                    return True
        return False

    def _may_hold_rival(self, before: list[EngineInput], key: Hashable) -> bool:
        """Return whether the original may refuse a value only because it has seen another proposal of the same leader.

        Such a proposal cannot be removed from the inputs if the member needs the certificate that it carries.
        """
        group, member = self._group, self.original(())
        if not isinstance(key, Statement) or key.content not in group.values.by_digest:
            return False
        for event in before:
            kinds = [each.kind for each in member.feed(event) if isinstance(each, Statement)]
            if type(event) is not Received or group.instances[event.sender].honest:
                continue
            if group.values.is_proposal(event.message) and key.kind not in kinds:
                return True
        return False

    def _report(self, before: list[EngineInput], after: list[EngineInput], vote: Any) -> str:
        names, name = self._group.names, f"n{self._number}"
        cause = "compacted records" if self._compacts else "records"
        votes = list(self.original(before).votes.values())[-3:]
        lines = [
            f"a commitment does not survive a restart: {name}, rebuilt from its {cause}, responds with "
            f"`{describe_message(vote, names)}`, which the original refuses.",
            f"  Its last votes before the restart: {'; '.join(describe_message(each, names) for each in votes)}",
            "  Both engines then receive:",
        ]
        for event in after:
            match event:
                case Received(_, sender, message):
                    lines.append(f"    n{sender} {describe_message(message, names)}")
                case TimerFired(_, timer):
                    lines.append(f"    timer {timer}")
                case SuspectLeader(_, member):
                    lines.append(f"    a suspicion of n{member}")
                case BatchesAvailable(_, refs):
                    lines.append(f"    batches {describe_batches(refs, names)}")
                case _:
                    lines.append(f"    {type(event).__name__}")
        return "\n".join(lines)


def _attacks_without_restarts(trial: Trial) -> Iterator[Trial]:
    tactics = [each for each in Tactic if each not in (Tactic.RESTART, Tactic.COMPACT)]
    return attacks(trial, tactics, after_checkpoint=True)


def _is_tempting(group: EngineGroup, member: _Member, event: Received) -> bool:
    """Return whether a message offers a value, or supports one in a view that the member has voted to abandon."""
    if not group.spec.signing or group.values.is_proposal(event.message):
        return True
    values = group.values.by_digest
    abandoned = {
        (key.view, key.position) for key in member.votes if isinstance(key, Statement) and key.content not in values
    }
    supported = (claim.statement for claim in group.spec.claims(event.sender, event.message))
    return any(
        each.content in values and {(each.view, each.position), (each.view, 0)} & abandoned for each in supported
    )


def _temptations(recording: Recording, number: int, inputs: list[EngineInput]) -> Iterator[tuple[int, int]]:
    """Yield the ranges of inputs, from one record to the next, in which a member's commitments may have mattered."""
    group = recording.group
    member = _Member(recording, number, START, (), group.settings.begin_ms)
    start = offers = 0
    for end, event in enumerate(inputs, 1):
        written = len(member.written)
        votes = member.feed(event)
        if type(event) is Received:
            offers += _is_tempting(group, member, event)
        if len(member.written) > written or end == len(inputs):
            accepts = any(getattr(key, "content", None) in group.values.by_digest for key in votes)
            reports = group.spec.signing and any(
                _certified(group, number, vote) or any(group.spec.references(vote)) for vote in votes.values()
            )
            if start and (offers > accepts or reports):
                yield start, end
            start, offers = end, 0


@promise("commitments", "records", search=_attacks_without_restarts, seeds=2, steps=5_000, deep_steps=150_000)
def commitments(trial: Trial) -> None:
    """An engine that is rebuilt from its records, compacted or not, refuses every vote that the original refuses."""
    recording = Recording(trial, thorough=False)
    group = recording.group
    for number, recorded in recording.inputs.items():
        if not group.instances[number].honest:
            continue
        inputs = [event for event in recorded if type(event) is not Received or event.sender != number]
        ranges = list(_temptations(recording, number, inputs))
        trial.extra_steps += len(recorded)
        for start, end in ranges if trial.is_replay else trial.random.sample(ranges, min(_CUTS, len(ranges))):
            for compacts in (False, True):
                comparison = _Comparison(recording, number, compacts=compacts)
                comparison.check(inputs[:start], inputs[start:end])
                trial.extra_steps += comparison.steps
