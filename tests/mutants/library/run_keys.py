"""The limits of a run key, broken on purpose."""

import re

from tests.mutants.runner import Mutant, doing_nothing, fails, rewriting
from tests.protocol.wire import test_run_key as tests

MUTANTS = (
    Mutant(
        "run keys: valid for any purpose",
        "A node that is taken over votes without its signer.",
        "bftkit.protocol.wire.run_key:_PURPOSES",
        lambda original: re.compile(b""),
        fails(tests.test_a_stolen_one_signs_no_vote_evidence_request_or_certificate),
    ),
    Mutant(
        "run keys: the certificate is not verified",
        "Any key signs batches and handshakes for any member.",
        "bftkit.protocol.wire.run_key:RunCertificate.is_valid",
        rewriting("return verify(", "return True or verify("),
        fails(tests.test_only_the_members_certificate_counts_and_only_with_its_number),
    ),
    Mutant(
        "run keys: the number is not certified",
        "A thief raises the number, and locks the member's node out.",
        "bftkit.protocol.wire.run_key:RunCertificate.statement",
        rewriting(", self.number", ""),
        fails(tests.test_only_the_members_certificate_counts_and_only_with_its_number),
    ),
    Mutant(
        "run keys: a signature fits another certificate",
        "A peer gives the batch of a correct member a second digest.",
        "bftkit.protocol.wire.run_key:_covered",
        rewriting(" + head", ""),
        fails(tests.test_a_peer_can_change_nothing_in_a_signature),
    ),
    Mutant(
        "run keys: an earlier run may connect",
        "A thief displaces the connections of the restarted node.",
        "bftkit.protocol.wire.handshake:Handshake._check_run",
        doing_nothing,
        fails(tests.test_a_handshake_of_an_earlier_run_is_refused),
    ),
)
"""All of them."""
