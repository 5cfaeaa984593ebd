"""Byzantine fault tolerance properties: the tolerated faulty members cannot break safety or liveness."""

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import combinations
from typing import Any

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.inputs import Received
from bftkit.core.outputs import Commit, EngineOutput, Persist, ReportEquivocation
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.core.statement import SignedMessage
from bftkit.testing.adversary.mutation import Path, alterations, leaves, with_value
from bftkit.testing.conformance.adversary import eventful_then_attacks
from bftkit.testing.conformance.case import Trial, expect, promise
from bftkit.testing.conformance.plans import eventful, with_byzantine
from bftkit.testing.conformance.recordings import Recording, SentMessage
from bftkit.testing.engines.declared import small_quorum
from bftkit.testing.engines.group import EngineGroup
from bftkit.testing.engines.message_kinds import describe_message
from bftkit.testing.engines.powers import near_quorums

_BYZANTINE = (FaultModel.BYZANTINE,)
_DOUBLE_STATEMENTS = 60
_of_faulty_members = partial(promise, models=_BYZANTINE, needs_faults=True)


@_of_faulty_members("silent-members", "faults", partial(with_byzantine, behaviours=["silent", "partial"]))
def silent_members(trial: Trial) -> None:
    """Byzantine members that stay silent, or send only to some members, cannot break safety or liveness."""
    trial.play()


@_of_faulty_members("liars", "faults", partial(with_byzantine, behaviours=["two-faced", "altering", "stale"]))
def changed_messages(trial: Trial) -> None:
    """Byzantine members that alter, swap and replay their signed messages cannot break safety or liveness."""
    trial.play()


@_of_faulty_members(
    "certificates", "faults", eventful, search=eventful_then_attacks, seeds=2, steps=2_000, deep_steps=15_000
)
def certificates(trial: Trial) -> None:
    """Where correct members always send the signatures of a quorum, no member acts on fewer.

    Take the quorum from each certificate in a message, and check that the receiver does not proceed as before. Under a
    lower fault bound, a member may act on 2f + 1 of the power, but must not decide.
    """
    recording = Recording(trial)
    group = recording.group
    least = small_quorum(trial.spec, group.quorum)
    # A kind of certificate that correct members also send with fewer signers has another threshold.
    incomplete = {
        (type(message), kind)
        for _, message in recording.messages
        for _, kind, signers in _certificates_in(message)
        if not least.is_quorum(signers)
    }
    for number, inputs in recording.inputs.items():
        if not group.instances[number].honest:
            continue
        box = recording.sandbox(number, 0)
        for place, event in enumerate(inputs):
            expected = list(map(type, box.step(event)))
            if not isinstance(event, Received) or not {Persist, Commit}.intersection(expected):
                continue
            for path, kind, _ in _certificates_in(event.message):
                if (type(event.message), kind) in incomplete:
                    continue
                for forged, outputs in _responses(
                    recording, number, place, _weakened(group, least, event.message, path)
                ):
                    expect(
                        list(map(type, outputs)) != expected,
                        f"a certificate is accepted without a quorum: `check` passes, and n{number} acts on, "
                        f"too few {kind} signatures in {describe_message(forged, group.names)}",
                    )
                if Commit in expected and least != group.quorum:
                    _expect_no_decision(recording, number, place, _weakened(group, group.quorum, event.message, path))


def _responses(
    recording: Recording, number: int, place: int, messages: Iterable[Any]
) -> Iterator[tuple[Any, list[EngineOutput]]]:
    """Put each message that a host accepts in the place of a recorded one, and yield it with the engine's outputs."""
    group, event = recording.group, recording.inputs[number][place]
    assert isinstance(event, Received)
    for message in messages:
        if (forged := group.accepted(group.instances[number].context, event.sender, message)) is not None:
            yield forged, recording.sandbox(number, place).step(Received(event.now, event.sender, forged))


def _expect_no_decision(recording: Recording, number: int, place: int, messages: Iterable[Any]) -> None:
    group = recording.group
    for forged, outputs in _responses(recording, number, place, messages):
        proofs = [each.proof.certificate for each in outputs if isinstance(each, Commit)]
        expect(
            all(proof is not None and group.quorum.is_quorum(proof.signers) for proof in proofs),
            f"a certificate decides without a quorum: n{number} commits on {describe_message(forged, group.names)}",
        )


def _certificates_in(message: Any) -> Iterator[tuple[Path, str, Sequence[int]]]:
    """Yield the path, the kind and the signers of each certificate in a message.

    A certificate is a `QuorumCertificate`, or a sequence of structs with a field `signer`, `sender` or `member`.
    """
    for path, value in leaves(message):
        if isinstance(value, QuorumCertificate) and value.signatures:
            yield path, value.statement.kind, value.signers
        elif isinstance(value, tuple) and value and all(_signer_of(part) is not None for part in value):
            yield path, type(value[0]).__name__, list(map(_signer_of, value))


def _signer_of(part: Any) -> Any:
    return next((getattr(part, name) for name in ("signer", "sender", "member") if hasattr(part, name)), None)


def _weakened(group: EngineGroup, quorum: Quorum, message: Any, path: Path) -> Iterator[Any]:
    """Yield copies of a message in which the signers of one certificate are not a quorum."""
    value = dict(leaves(message))[path]
    if isinstance(value, QuorumCertificate):
        for signers in (*near_quorums(quorum), value.signers[:1], ()):
            if not quorum.is_quorum(signers):
                yield with_value(message, path, group.signing.certificate(value.statement, signers))
        yield with_value(message, path, QuorumCertificate(value.statement, b"", ()))
        return
    for count in range(len(value)):
        for fewer in combinations(value, count):
            if not quorum.is_quorum(map(_signer_of, fewer)):
                yield with_value(message, path, fewer)
                # A repeated signer must not count twice.
                yield with_value(message, path, fewer[:1] * (len(value) - count) + fewer)


@promise("accusations", "faults", eventful, models=_BYZANTINE, once=True, seeds=2)
def accused(trial: Trial) -> None:
    """Equivocation is reported, with both signed statements as evidence.

    Give engines two statements for one slot: at least one pair must be reported, and each report must be valid.
    """
    recording = Recording(trial)
    group, found, tried = recording.group, 0, 0
    # Not every pair must be reported: an engine may have discarded the first statement already.
    for number, place, sent in _signed_messages(trial, recording):
        second = _other_statement(trial, recording, number, sent)
        if second is None:
            continue
        tried += 1
        box = recording.sandbox(number, place + 1)
        for output in box.receive(sent.sender, second):
            if isinstance(output, ReportEquivocation):
                found += 1
                evidence = output.evidence
                true = evidence.signer == sent.sender and evidence.proves_equivocation
                true = true and all(group.signing.is_signed(claim) for claim in evidence.claims())
                expect(true, f"n{number} accuses n{evidence.signer} without proof: {evidence}")
    expect(found or not tried, f"none of {tried} equivocations was reported")


def _signed_messages(trial: Trial, recording: Recording) -> Iterator[tuple[int, int, SentMessage]]:
    """Yield the receiver, input index and message for a random sample of the signed messages from peers."""
    all_of_them = [
        (number, place, SentMessage(event.sender, event.message))
        for number, inputs in recording.inputs.items()
        for place, event in enumerate(inputs)
        if isinstance(event, Received) and isinstance(event.message, SignedMessage)
    ]
    others = [one for one in all_of_them if one[2].sender != recording.group.instances[one[0]].identity]
    yield from trial.random.sample(others, min(_DOUBLE_STATEMENTS, len(others)))


def _other_statement(trial: Trial, recording: Recording, number: int, sent: SentMessage) -> Any:
    """Return a conflicting message from the same sender for the same slot, or None."""
    group, first = recording.group, sent.message.statement()
    context = group.instances[number].context
    variants = list(alterations(sent.message))
    for other in trial.random.sample(variants, len(variants)):
        signed = group.accepted(context, sent.sender, other)
        if signed is not None and signed.statement().slot == first.slot and signed.statement().content != first.content:
            return signed
    return None


PROPERTIES = (silent_members, changed_messages, certificates, accused)
