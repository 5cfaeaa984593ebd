"""Members report evidence, and a Byzantine member cannot use its report to frame a correct member."""

import pytest
from msgspec.structs import replace

from bftkit.client.status.evidence import verified_equivocations
from bftkit.client.status.node_status import HeldEvidence
from bftkit.core.statement import Statement, statement_bytes
from bftkit.core.votes import Evidence
from bftkit.node.safety.evidence import EvidenceStore
from tests.replication.member.parts import settings_with
from tests.replication.replica.parts import KEYS

SETTINGS, WITHOUT_N4 = settings_with("pbft", members=5), settings_with("pbft")
ONE, OTHER = Statement("prepare", 1, 7, b"a" * 32), Statement("prepare", 1, 7, b"b" * 32)


def signed(signer, first=ONE, second=OTHER):
    one, other = (KEYS[signer].sign(statement_bytes(SETTINGS.domain, each)) for each in (first, second))
    return Evidence(signer, first, one, second, other)


def verified(epochs=(SETTINGS,), claimed_epoch=0, **reports):
    held = {name: [HeldEvidence(claimed_epoch, each) for each in report] for name, report in reports.items()}
    return verified_equivocations(held, lambda epoch: epochs[epoch].genesis, len(epochs) - 1)


FORGERIES = {
    "another signer": replace(signed(3), signer=1),
    "one false signature": replace(signed(1), second_signature=bytes(64)),
    "unknown signer": replace(signed(3), signer=99),
    "a retransmission": signed(1, second=ONE),
    "two slots": signed(1, second=replace(OTHER, position=8)),
    "a repeatable kind": signed(1, replace(ONE, kind="backup"), replace(OTHER, kind="backup")),
    "a corrected checkpoint": signed(1, replace(ONE, kind="checkpoint"), replace(OTHER, kind="checkpoint")),
}


def test_valid_evidence_names_the_member_both_values_and_each_holder_once():
    (found,) = verified(n0=[signed(3)] * 2, n1=[], n2=[signed(3, OTHER, ONE)])
    assert (found.member, found.kind, found.view, found.position) == ("n3", "prepare", 1, 7)
    assert (found.contents, found.holders) == (["61" * 32, "62" * 32], ["n0", "n2"])


@pytest.mark.parametrize("forgery", FORGERIES)
def test_a_forgery_frames_no_member_and_hides_no_evidence(forgery):
    assert [each.member for each in verified(n3=[FORGERIES[forgery]], n4=[signed(3)])] == ["n3"]


def test_evidence_outlives_its_epoch_but_not_the_key():
    epochs = SETTINGS, WITHOUT_N4
    assert [each.member for each in verified(epochs, n0=[signed(3)], n1=[signed(4)])] == ["n3"]
    assert verified(epochs, claimed_epoch=1, n0=[signed(3)]) == verified(epochs, claimed_epoch=2, n0=[signed(3)]) == []


def test_a_node_reports_only_the_first_conclusive_evidence_against_each_current_member():
    store = EvidenceStore(SETTINGS)
    assert not store.add(FORGERIES["a corrected checkpoint"])
    for evidence in (signed(4), signed(3), signed(3, OTHER, ONE)):
        assert store.add(evidence)
    assert [held.evidence for held in store.report()] == [signed(4), signed(3)]
    store.enter(WITHOUT_N4)
    assert store.report() == (HeldEvidence(0, signed(3)),)
