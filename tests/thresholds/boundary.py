"""Sets of members at the thresholds of one group with unequal powers.

Of each pair of sets, the one with more power has fewer members. Counting members gives the wrong answer for both.
"""

from collections.abc import Callable, Sequence
from hashlib import sha256

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.core.statement import Statement
from tests.plugins.pbft.parts import signature_of

Members = tuple[int, ...]

POWERS = (1, 1, 1, 1, 1, 4, 4)
"""With Byzantine faults, f is 4 and a quorum is 9. Views 0 to 5 are led by members 5, 0, 5, 3, 6 and 5."""
GROUP = Quorum.of(FaultModel.BYZANTINE, POWERS)
QUORUM, NO_QUORUM = (0, 5, 6), (0, 1, 2, 3, 5)
CORRECT, FAULTY = (1, 6), (1, 2, 3, 4)
"""The power of these sets is f + 1 and f."""
LIGHTEST_QUORUM = (0, 1, 2, 3, 4, 5)
"""The quorum that needs the most signatures."""

CRASH_POWERS = (1, 1, 1, 1, 4)
MAJORITY, HALF = (0, 4), (0, 1, 2, 3)

DIGEST = sha256(b"value").digest()


def holds(*, for_: object, not_for: object) -> Callable[[Callable[..., object]], Callable[[], None]]:
    """Turn a predicate into a test that it is true on one side of a boundary and false on the other."""

    def decorate(predicate: Callable[..., object]) -> Callable[[], None]:
        def test() -> None:
            assert predicate(for_), f"false for {for_}"
            assert not predicate(not_for), f"true for {not_for}"

        test.__name__ = predicate.__name__
        return test

    return decorate


needs_quorum = holds(for_=QUORUM, not_for=NO_QUORUM)
needs_correct = holds(for_=CORRECT, not_for=FAULTY)
only_if_tolerated = holds(for_=FAULTY, not_for=CORRECT)
needs_majority = holds(for_=MAJORITY, not_for=HALF)


def certificate_of(statement: Statement, signers: Sequence[int]) -> QuorumCertificate:
    """Return a certificate of the group with `POWERS`."""
    return QuorumCertificate.of(statement, {who: signature_of(who, statement) for who in signers}, len(POWERS))
