"""What is looked at before a message is believed, broken on purpose."""

from typing import Any

import msgspec

from bftkit.core.certificate import QuorumCertificate, certificate_problem
from bftkit.core.engine import EngineContext
from bftkit.core.ids import SIGNATURE_BYTES
from bftkit.core.log import CommitEntry
from bftkit_pbft.messages import (
    ViewChange,
    ViewChangeCopy,
)
from tests.mutants.lower_quorum import LOWER
from tests.mutants.pbft.schedules import CALM, VIEWS
from tests.mutants.runner import Mutant, Schedules, rewriting


def _no_claims(original: Any) -> Any:
    return lambda sender, message: iter(())


def _thin_decision(original: Any) -> Any:
    def commit_problem(context: EngineContext, entry: CommitEntry) -> str | None:
        problem: str | None = original(context, entry)
        certificate = entry.proof.certificate
        return None if certificate is not None and problem == _thinness(context, certificate) else problem

    return commit_problem


def _thinness(context: EngineContext, certificate: QuorumCertificate) -> str | None:
    return certificate_problem(certificate, context.membership.quorum)


def _copies_unclaimed(original: Any) -> Any:
    def claims(sender: int, message: Any) -> Any:
        return iter(()) if isinstance(message, ViewChangeCopy) else original(sender, message)

    return claims


def _make_up_copies(to: int, message: Any) -> list[tuple[int, Any]]:
    """Hand on VIEW-CHANGEs that the others have never said."""
    if not isinstance(message, ViewChange):
        return [(to, message)]
    made_up = msgspec.structs.replace(message, prepared=(), signature=bytes(SIGNATURE_BYTES))
    return [(to, message), *((to, ViewChangeCopy(signer, made_up)) for signer in range(4))]


MUTANTS = (
    Mutant(
        "pbft: signatures are not looked at",
        "A message's signatures are not verified (PBFT §3).",
        "bftkit_pbft.validation:claims",
        _no_claims,
        (Schedules(profile=CALM, behaviour="wrong signatures"), Schedules(profile=VIEWS, behaviour="wrong signatures")),
    ),
    Mutant(
        "pbft: any proof is good",
        "A prepared certificate is accepted with a single vote (PBFT §4.4).",
        "bftkit_pbft.validation:_prepared_problem",
        rewriting("(proof.certificate, quorum)", f"(proof.certificate, {LOWER}.any_vote(quorum))"),
        (Schedules(profile=VIEWS, behaviour="thin certificates"),),
    ),
    Mutant(
        "pbft: any decision is good",
        "A decided position is taken from a peer without a look at its proof.",
        "bftkit_pbft.validation:commit_problem",
        _thin_decision,
        (Schedules(profile=VIEWS, behaviour="thin certificates"),),
    ),
    Mutant(
        "pbft: signatures inside copies are not looked at",
        "A forwarded VIEW-CHANGE is accepted without its signer's signature.",
        "bftkit_pbft.validation:claims",
        _copies_unclaimed,
        (Schedules(profile=VIEWS, behaviour="making up copies", speak=_make_up_copies),),
    ),
)
"""All of them."""
