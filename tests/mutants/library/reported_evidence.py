"""Mutants: the verification of evidence that members report in their status."""

from tests.client.status.test_evidence import test_a_forgery_frames_no_member_and_hides_no_evidence as check
from tests.mutants.runner import Mutant, fails, rewriting

MUTANTS = tuple(
    Mutant(
        f"reported evidence: {name}",
        "A Byzantine member cannot make the tools accuse a correct member.",
        "bftkit.host.evidence:equivocation_problem",
        rewriting(old, new),
        fails(check, forgery),
    )
    for name, old, new, forgery in (
        ("one valid signature suffices", "if all(", "if any(", "one false signature"),
        ("any kind counts", "(evidence, kinds)", "(evidence, [evidence.first.kind])", "a repeatable kind"),
    )
)
"""All of them."""
