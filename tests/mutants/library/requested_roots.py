"""The rules for roots that are signed on request (decision 0110), broken on purpose."""

from tests.mutants.runner import Mutant, fails, rewriting
from tests.protocol.reconfig import test_inclusion_proof as proofs
from tests.replication.replica.sync import test_requested_roots as roots

MUTANTS = (
    Mutant(
        "requested roots: they certify a backup",
        "Roots signed on request are valid only in proofs.",
        "bftkit.protocol.reconfig.inclusion_proof:certification_problem",
        rewriting(" if in_proof else None", ""),
        fails(proofs.test_roots_signed_on_request_are_valid_only_in_proofs),
    ),
    Mutant(
        "requested roots: any statement certifies them",
        "The certificate in a proof signs the roots in that proof.",
        "bftkit.protocol.reconfig.inclusion_proof:certification_problem",
        rewriting("certificate.statement == requested", "in_proof"),
        fails(proofs.test_roots_signed_on_request_are_valid_only_in_proofs),
    ),
    Mutant(
        "requested roots: clients set the rate",
        "A member pauses between its root requests.",
        "bftkit.replication.replica.sync.requested_roots:RequestedRoots.begin_request",
        rewriting("now < self._request_at", "False"),
        fails(roots.test_a_flood_of_client_requests_causes_few_decisions),
    ),
    Mutant(
        "requested roots: a member sets the rate",
        "Each member's root requests have a rate limit.",
        "bftkit.replication.replica.sync.requested_roots:RequestedRoots.accept",
        rewriting("PAUSE_MS // 2", "0"),
        fails(roots.test_a_flooding_member_gets_few_signatures_and_displaces_no_request),
    ),
    Mutant(
        "requested roots: a certificate of other roots counts",
        "A node serves only certificates of its own roots.",
        "bftkit.replication.replica.sync.requested_roots:RequestedRoots.on_certificate",
        rewriting("== certificate.statement", "is not None"),
        fails(roots.test_only_a_quorum_for_the_local_roots_counts),
    ),
    Mutant(
        "requested roots: f + 1 votes suffice",
        "A quorum signs the roots.",
        "bftkit.replication.replica.sync.root_signing:RootSigning.on_vote",
        rewriting("quorum.quorum", "quorum.weak"),
        fails(roots.test_only_a_quorum_for_the_local_roots_counts),
    ),
    Mutant(
        "requested roots: votes are not verified",
        "A root vote has its sender's signature.",
        "bftkit.replication.replica.messages:message_claims",
        rewriting("RootVote() | ", ""),
        fails(roots.test_a_vote_needs_a_known_origin_and_a_signature, 1, False),
    ),
    Mutant(
        "requested roots: an observer trusts its source",
        "An observer verifies root certificates.",
        "bftkit.replication.observer.evidence:KnownEpochs.root_problem",
        rewriting("problem or ", "problem and "),
        fails(roots.test_an_observer_drops_a_source_that_forges_a_root),
    ),
)
