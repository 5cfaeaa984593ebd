"""Verify that data belongs to the group's history.

An observer never trusts its sources.
"""

from collections.abc import Iterable

from bftkit.core.certificate import QuorumCertificate, certificate_problem
from bftkit.core.checkpoint import ROOT_KIND, CheckpointCertificate
from bftkit.core.epoch import Genesis
from bftkit.core.membership import Membership
from bftkit.core.statement import MemberSignature, VerifySignature, statement_bytes
from bftkit.protocol.reconfig.epoch_chain import BrokenChain, EpochTransition, epoch_at, verify_epoch_chain
from bftkit.protocol.reconfig.trust import includes_correct_member
from bftkit.replication.member.gossip.messages import CommitRun
from bftkit.replication.replica.messages import (
    Commits,
    EpochConfirmation,
    checkpoint_problem,
    message_claims,
    message_problem,
)
from bftkit.replication.replica.settings import ReplicaSettings
from bftkit.replication.replica.sync.serving import fit_one_message

FORGED = "invalid signature"


class KnownEpochs:
    """The verified chain of epochs, against which all data from sources is checked."""

    def __init__(self, first: Genesis, verify: VerifySignature) -> None:
        self._verify = verify
        self.links: tuple[EpochTransition, ...] = ()
        self.geneses: list[Genesis] = [first]
        self._signers: list[tuple[Membership, bytes]] = [(first.config.membership(), first.domain())]
        """The membership and signature domain for each epoch."""

    def add(self, link: EpochTransition) -> None:
        """Append a verified transition."""
        genesis = link.genesis()
        self.links += (link,)
        self.geneses.append(genesis)
        self._signers.append((genesis.config.membership(), genesis.domain()))

    def link_problem(self, link: EpochTransition) -> str | None:
        """Return why `link` is not a valid transition from the newest epoch, or None."""
        try:
            verify_epoch_chain(self.geneses[-1], (link,), self._verify)
        except BrokenChain as error:
            return str(error)
        return None

    def certificate_problem(self, certificate: CheckpointCertificate) -> str | None:
        """Return why a certificate is neither a valid checkpoint nor the start of a known epoch, or None."""
        if certificate.certificate is None:
            is_start = any(genesis.start == certificate.checkpoint for genesis in self.geneses)
            return None if is_start else "checkpoint lacks a matching certificate"
        epoch = epoch_at(self.links, certificate.position)
        problem = checkpoint_problem(self._signers[epoch][0], certificate)
        return problem or self._claims_problem(epoch, certificate.certificate.claims())

    def root_problem(self, certificate: QuorumCertificate) -> str | None:
        """Return why a certificate does not hold root votes from a quorum of the newest epoch, or None."""
        if certificate.statement.kind != ROOT_KIND:
            return "root certificate contains votes of another kind"
        members = self._signers[-1][0]
        problem = certificate_problem(certificate, members.quorum)
        return problem or self._claims_problem(len(self.links), certificate.claims())

    def proofs_problem(self, settings: ReplicaSettings, run: CommitRun) -> str | None:
        """Return why a commit run is malformed or has an invalid proof, or None.

        Members apply the same checks.
        """
        if len(fit_one_message(run.entries)) < len(run.entries):
            return "commit run is too long"  # with its bodies it might not fit into an answer to the next observer
        message = Commits(run.entries, 0, run.epoch)
        problem = message_problem(settings.context, settings.spec, message)
        return problem or self._claims_problem(run.epoch, message_claims(settings.spec, 0, message))

    def signature_problem(self, run: CommitRun) -> str | None:
        """Return why a commit run from a crash-tolerant epoch lacks a valid member signature, or None."""
        members, domain = self._signers[run.epoch]
        if run.signer >= len(members):
            return "commit run is not signed by a member"
        return None if self._verify(members.public_key(run.signer), run.statement(domain), run.signature) else FORGED

    def has_correct_signer(self, certificate: CheckpointCertificate) -> bool:
        """Return whether a verified certificate can still be trusted.

        It can be trusted if it is the start of an epoch, or if its signers include a correct member of the newest
        epoch.
        """
        votes, then = certificate.certificate, self.geneses[epoch_at(self.links, certificate.position)]
        return votes is None or includes_correct_member(votes.signers, then.config, self.geneses[-1].config)

    def is_signed(self, confirmation: EpochConfirmation) -> bool:
        """Return whether a member of the newest epoch has signed a confirmation."""
        return confirmation.is_signed(*self._signers[-1], self._verify)

    def _claims_problem(self, epoch: int, claims: Iterable[MemberSignature]) -> str | None:
        members, domain = self._signers[epoch]
        for signer, statement, signature in claims:
            if signer >= len(members):
                return "a signer is not a member"
            if not self._verify(members.public_key(signer), statement_bytes(domain, statement), signature):
                return FORGED
        return None
