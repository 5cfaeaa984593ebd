"""Agreement properties: all members decide the same gap-free log, with proofs that others can verify."""

from collections.abc import Iterator
from itertools import chain

import msgspec

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.inputs import EngineInput
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.core.outputs import Commit, EngineOutput
from bftkit.core.quorum import FaultModel
from bftkit.testing.conformance.case import Trial, expect, promise
from bftkit.testing.conformance.plans import calm, eventful, repeated, rough
from bftkit.testing.conformance.recordings import Recording
from bftkit.testing.engines.group import EngineGroup, Instance
from bftkit.testing.engines.mutation import alterations
from bftkit.testing.engines.powers import near_quorums
from bftkit.testing.violation import Violation


def _expect_once(trial: Trial) -> None:
    """Run the scenario, and check that no batch is decided twice."""
    for instance in trial.play().instances:
        refs = [ref for entry in instance.log for ref in entry.refs]
        expect(len(refs) == len(set(refs)), f"{instance.name} has decided a batch twice")


@promise("calm", "order", calm)
def once_when_calm(trial: Trial) -> None:
    """Without faults, each batch is decided exactly once."""
    _expect_once(trial)


@promise("repetition", "order", repeated)
def once_when_repeated(trial: Trial) -> None:
    """If messages arrive twice and out of order, each batch is still decided exactly once."""
    _expect_once(trial)


@promise("admitted", "order", rough)
def admitted(trial: Trial) -> None:
    """A member that may have contributed to a decision reports `has_voted`, even after a restart.

    Run the scenario, and check at each decision that a quorum of members reports `has_voted`.
    """

    def check(instance: Instance, event: EngineInput, outputs: list[EngineOutput]) -> None:
        if not any(isinstance(output, Commit) for output in outputs):
            return
        assert trial.group is not None
        running = [one for one in trial.group.instances if one.alive]
        without_vote = [one.identity for one in running if not one.engine.status().has_voted]
        names = ", ".join(f"n{member}" for member in without_vote)
        expect(
            trial.group.quorum.is_quorum(trial.group.quorum.others(without_vote)),
            f"{instance.name} has decided, but {names} report that they have not voted",
        )

    trial.play(check)


@promise("proofs", "proofs", eventful)
def proofs(trial: Trial) -> None:
    """Every member accepts the proof of a decision, and no member accepts it for anything else.

    Check that every member accepts the proof of each decision, and rejects it after any change.
    """
    recording = Recording(trial)
    group = recording.group
    log = max((one.log for one in group.instances), key=len)
    for entry in log:
        for instance in group.instances:
            problem = trial.spec.commit_problem(instance.context, entry)
            expect(problem is None, f"{instance.name} rejects the proof of position {entry.position}: {problem}")
        expect(_is_proved(trial, group, entry), f"the proof of position {entry.position} has a bad signature")
    if trial.spec.fault_model is FaultModel.BYZANTINE:
        # Each entry has many forgeries, so check only a sample of the entries.
        for entry in log[:: max(1, len(log) // 6)]:
            for other in chain(
                _forgeries(entry, log), _without_quorum(entry, group), _with_earlier_votes(entry, recording)
            ):
                if _is_proved(trial, group, other):
                    raise Violation(
                        f"unsound commit proof: the proof of {entry} is accepted for the forged entry {other}"
                    )


def _is_proved(trial: Trial, group: EngineGroup, entry: CommitEntry) -> bool:
    if trial.spec.commit_problem(group.instances[0].context, entry) is not None:
        return False
    return all(group.signing.is_signed(claim) for claim in trial.spec.proof_claims(entry))


def _with_earlier_votes(entry: CommitEntry, recording: Recording) -> Iterator[CommitEntry]:
    """Replace a proof's votes with real votes for the same value, of a kind on which no member ever commits."""
    group, certificate = recording.group, entry.proof.certificate
    if certificate is None:
        return
    proofs = [each.proof.certificate for instance in group.instances for each in instance.log]
    final = {proof.statement.kind for proof in proofs if proof is not None}
    claims = [claim for sent in recording.messages for claim in group.spec.claims(*sent)]
    for kind in group.spec.signing:
        statement = msgspec.structs.replace(certificate.statement, kind=kind)
        votes = {claim.signer: claim.signature for claim in claims if claim.statement == statement}
        if votes and kind not in final:
            other = QuorumCertificate.of(
                statement, dict(list(votes.items())[: group.quorum.max_signers]), group.members
            )
            yield CommitEntry(entry.position, entry.refs, CommitProof(other, entry.proof.links))


def _forgeries(entry: CommitEntry, log: list[CommitEntry]) -> Iterator[CommitEntry]:
    yield from alterations(entry)
    yield CommitEntry(entry.position, entry.refs, CommitProof(None, entry.proof.links))
    for other in log:
        if other.position != entry.position:
            yield CommitEntry(entry.position, entry.refs, other.proof)


def _without_quorum(entry: CommitEntry, group: EngineGroup) -> Iterator[CommitEntry]:
    """Have a proof's statement signed by as many members, or by as much power, as is short of a quorum."""
    if (certificate := entry.proof.certificate) is not None:
        for signers in near_quorums(group.quorum):
            fewer = group.signing.certificate(certificate.statement, signers)
            yield CommitEntry(entry.position, entry.refs, CommitProof(fewer, entry.proof.links))


PROPERTIES = (once_when_calm, once_when_repeated, admitted, proofs)
