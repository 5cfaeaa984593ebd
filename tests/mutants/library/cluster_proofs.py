"""The rules for proofs between clusters, broken on purpose (decision 0134)."""

from tests.app.typed import test_row_proof_anchors as anchors
from tests.examples import test_transfer
from tests.mutants.runner import Mutant, fails, rewriting

_SAME_KEYS = fails(anchors.test_an_anchor_refuses_a_cluster_with_the_same_keys)

MUTANTS = (
    Mutant(
        "cluster proofs: any cluster advances an anchor",
        "A client replaces the anchor with a cluster of its own, and forges money.",
        "bftkit.app.typed.row_proof:advance_anchor",
        rewriting("step.genesis.digest() != anchor.genesis", "False"),
        _SAME_KEYS,
    ),
    Mutant(
        "cluster proofs: a transition needs no signatures",
        "A client replaces the members in an anchor.",
        "bftkit.app.typed.row_proof:advance_anchor",
        rewriting("verify_epoch_chain(step.genesis, (step.link,), verify)", "step.link.genesis()"),
        fails(anchors.test_a_transition_needs_the_signatures_of_a_quorum),
    ),
    Mutant(
        "cluster proofs: a replayed transition rewinds an anchor",
        "Keys that were replaced are trusted again.",
        "bftkit.app.typed.row_proof:advance_anchor",
        rewriting("return anchor\n", "return TrustAnchor.of(step.link.genesis())\n"),
        fails(anchors.test_a_transition_may_be_repeated_but_not_skipped),
    ),
    Mutant(
        "cluster proofs: a proof chooses its own anchor",
        "A client forges money with a cluster of its own, or with keys that were replaced.",
        "bftkit.app.typed.row_proof:RowEvidence.value_since",
        rewriting("self.since(anchor), anchor", "self, TrustAnchor.of(self.genesis)"),
        fails(anchors.test_replaced_keys_can_neither_prove_a_row_nor_fork_the_anchor),
    ),
    Mutant(
        "cluster proofs: the epochs in a short proof are counted from the first",
        "Signers are accepted although the proof itself shows that they were replaced.",
        "bftkit.protocol.reconfig.trust:TrustAnchor.proof_problem",
        rewriting("self.epoch - first.config.epoch", "self.epoch"),
        fails(anchors.test_the_epochs_after_a_later_anchor_outdate_its_signers),
    ),
    Mutant(
        "cluster proofs: the key in a proof nests without bound",
        "Members disagree on the result of a command that verifies a proof.",
        "bftkit.app.typed.keys:_decode",
        rewriting("depth >= MAX_DEPTH", "False"),
        fails(test_transfer.test_the_verdict_on_a_nested_proof_does_not_depend_on_the_stack),
    ),
)
"""All of them."""
