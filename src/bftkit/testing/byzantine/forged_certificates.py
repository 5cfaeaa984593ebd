"""Byzantine behaviours that reuse other members' signatures for statements that those members never signed.

A signature covers the kind, view and position of its statement. If one of them were not covered, votes for one
statement would prove another: a PREPARE could prove a commit, or a vote of one round count in the next. Only the
statement is forged here, never a signature.
"""

from collections.abc import Iterator
from typing import Any

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.engine import EngineSpec
from bftkit.core.ids import SIGNATURE_BYTES, ReplicaIndex
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.core.statement import Statement
from bftkit.replication.replica.messages import Commits
from bftkit.testing.byzantine.mutation import leaves, with_value
from bftkit.testing.byzantine.tampering import ByzantineMember, Outgoing

MAX_FORGED = 24
"""Maximum number of forged commits or certificates derived from one message."""


def relabel(member: ByzantineMember, to: ReplicaIndex, message: Any) -> Outgoing:
    """Send the message along with a copy that has a forged certificate, and commits backed by forged certificates.

    The forgeries are sent only once per message and receiver.
    """
    if member.count(to, message) > 1:
        return [(to, message)]
    outgoing: list[Any] = [message]
    certificates = [(path, value) for path, value in leaves(message) if isinstance(value, QuorumCertificate)]
    if certificates:
        path, certificate = member.random.choice(certificates)
        outgoing.append(with_value(message, path, member.random.choice(list(_labels(member.spec, certificate)))))
    outgoing += list(_decisions(member.spec, message))[:MAX_FORGED]
    return [(to, one) for one in outgoing]


def flood_certificates(member: ByzantineMember, to: ReplicaIndex, message: Any) -> Outgoing:
    """Send the message, plus copies in which only the last signature is invalid, to maximise verification work."""
    certificates = [(path, value) for path, value in leaves(message) if isinstance(value, QuorumCertificate)]
    if not certificates or member.count(to, message) > 1:
        return [(to, message)]
    path, certificate = certificates[-1]
    signatures = ((*certificate.signatures[:-1], member.random.randbytes(SIGNATURE_BYTES)) for _ in range(MAX_FORGED))
    copies = (with_value(message, (*path, "signatures"), changed) for changed in signatures)
    return [(to, message), *((to, copy) for copy in copies)]


def _labels(spec: EngineSpec, certificate: QuorumCertificate) -> Iterator[QuorumCertificate]:
    """Yield copies of a certificate, each with one field of the signed statement changed."""
    signed = certificate.statement
    changes: list[dict[str, Any]] = [{"kind": kind} for kind in spec.signing if kind != signed.kind]
    changes += [{"view": signed.view + 1}, {"view": max(0, signed.view - 1)}, {"position": signed.position + 1}]
    for change in changes:
        yield msgspec.structs.replace(certificate, statement=msgspec.structs.replace(signed, **change))


def _decisions(spec: EngineSpec, message: Any) -> Iterator[Commits]:
    """Yield forged commits for each part of a message that contains both a certificate and its batches."""
    for _, part in leaves(message):
        refs, certificate, links = _proof_in(part)
        if certificate is None or refs is None:
            continue
        for label in _labels(spec, certificate):
            statement: Statement = label.statement
            entry = CommitEntry(statement.position, refs, CommitProof(label, links))
            yield Commits((entry,), statement.position)


def _proof_in(part: Any) -> tuple[tuple[BatchRef, ...] | None, QuorumCertificate | None, bytes]:
    """Extract the batch references, quorum certificate and commit proof links from part of a message."""
    if isinstance(part, CommitEntry):
        return part.refs, part.proof.certificate, part.proof.links
    refs = certificate = None
    for name in getattr(part, "__struct_fields__", ()):
        value = getattr(part, name)
        if isinstance(value, QuorumCertificate):
            certificate = value
        elif isinstance(value, tuple) and all(isinstance(one, BatchRef) for one in value):
            refs = value
    return refs, certificate, b""
