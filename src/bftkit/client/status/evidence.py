"""Verify the evidence of equivocation that members report in their status.

A Byzantine member can report anything, so tools show only the evidence that they have verified themselves.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence

import msgspec

from bftkit.client.status.node_status import HeldEvidence
from bftkit.core.epoch import Genesis
from bftkit.host.evidence import equivocation_problem


class Equivocation(msgspec.Struct, frozen=True, kw_only=True):
    """Two conflicting statements that a member has signed for the same slot."""

    member: str
    epoch: int
    kind: str
    view: int
    position: int
    """The log position, or 0 if this kind of statement has none."""
    contents: list[str]
    """The digests of the two values, in hexadecimal."""
    signatures: list[str]
    """The two verified signatures, in hexadecimal."""
    holders: list[str]
    """The members that reported valid evidence against `member`, for this slot or another."""


def verified_equivocations(
    reports: Mapping[str, Sequence[HeldEvidence]], genesis_of: Callable[[int], Genesis], epoch: int
) -> list[Equivocation]:
    """Return one equivocation for each current member against which there is valid evidence.

    Args:
        reports: The reported evidence, by the name of the member that holds it.
        genesis_of: Returns the verified genesis of an epoch.
        epoch: The newest verified epoch.
    """
    found: dict[str, Equivocation] = {}
    for holder, report in reports.items():
        for equivocation in _verified(report, genesis_of, epoch) if report else ():
            found.setdefault(equivocation.member, equivocation).holders.append(holder)
    return [found[member] for member in sorted(found)]


def _verified(
    report: Sequence[HeldEvidence], genesis_of: Callable[[int], Genesis], epoch: int
) -> Iterator[Equivocation]:
    """Yield the valid evidence in one report.

    A correct member reports only valid evidence, once for each member. Stopping at the first invalid entry therefore
    loses nothing, and limits the work that a Byzantine member can cause.
    """
    # A retired key proves nothing about a current member, because it may have leaked since.
    unaccused = {member.public_key: member.name for member in genesis_of(epoch).config.membership().replicas}
    for held in report:
        if held.epoch > epoch:
            continue
        genesis, evidence = genesis_of(held.epoch), held.evidence
        members = genesis.config.membership().replicas
        if evidence.signer >= len(members) or (key := members[evidence.signer].public_key) not in unaccused:
            return
        if equivocation_problem(genesis, evidence):
            return
        claims = evidence.claims()
        yield Equivocation(
            member=unaccused.pop(key),
            epoch=held.epoch,
            kind=evidence.first.kind,
            view=evidence.first.view,
            position=evidence.first.position,
            contents=[claim.statement.content.hex() for claim in claims],
            signatures=[claim.signature.hex() for claim in claims],
            holders=[],
        )
