"""Members that equivocate are reported once."""

from bftkit.core.outputs import ReportEquivocation
from bftkit.core.votes import EquivocationProof
from bftkit_hotstuff.messages import Vote
from bftkit_hotstuff.state import REPORTS_KEPT
from tests.plugins.hotstuff.lone import Lone
from tests.plugins.hotstuff.parts import signature_of


def test_each_equivocation_is_reported_once_with_its_proof():
    replica = Lone(own=0)
    reported = []
    for _ in range(2):
        for content in (b"a" * 32, b"b" * 32):
            out = replica.hear(3, Vote(1, content))
            reported += [one.evidence for one in out if isinstance(one, ReportEquivocation)]
    (evidence,) = reported
    assert evidence.signer == 3
    assert evidence.proves_equivocation
    assert all(claim.signature == signature_of(3, claim.statement) for claim in evidence.claims())


def test_the_list_of_reported_equivocations_is_bounded():
    replica = Lone()
    for number in range(1, 3 * REPORTS_KEPT):
        first, second = (Vote(number, bytes([one]) * 32).statement() for one in (1, 2))
        replica.state.report_equivocation(EquivocationProof(3, first, bytes(64), second, bytes(64)), [])
    assert len(replica.state.accused) == REPORTS_KEPT
