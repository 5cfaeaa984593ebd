"""Verify reported evidence of equivocation by the rules of the installed engine."""

from bftkit.core.epoch import Genesis
from bftkit.core.statement import statement_bytes
from bftkit.core.votes import Evidence
from bftkit.errors import EngineError
from bftkit.plugins import load_engine
from bftkit.protocol.reconfig.commands import evidence_problem
from bftkit.protocol.wire.auth import verify


def equivocation_problem(genesis: Genesis, evidence: Evidence) -> str | None:
    """Return why evidence against a replica of an epoch is inconclusive or forged, or None if it is valid."""
    try:
        kinds = load_engine(genesis.config.engine).signing
    except EngineError as error:  # only the engine defines which statements a correct member signs just once
        return str(error)
    if problem := evidence_problem(evidence, kinds):
        return problem
    member, domain = genesis.config.membership().replicas[evidence.signer], genesis.domain()
    if all(
        verify(member.public_key, statement_bytes(domain, one.statement), one.signature) for one in evidence.claims()
    ):
        return None
    return f"{member.name} has not signed both statements"
