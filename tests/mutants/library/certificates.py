"""The rules for authorities and their certificates (decision 0115), broken on purpose."""

from contextlib import nullcontext

from tests.host.network import test_credentials as credentials
from tests.mutants.runner import Mutant, fails, rewriting
from tests.protocol.reconfig import test_change as change
from tests.protocol.wire import test_handshake as handshake

MUTANTS = (
    Mutant(
        "authorities: a stranger's certificate crashes the node",
        "Every error of the X.509 parser is a refusal.",
        "bftkit.host.network.credentials:_parsing",
        lambda original: lambda kind, problem: nullcontext(),
        fails(credentials.test_a_stranger_is_refused_whatever_its_extensions_contain),
    ),
    Mutant(
        "authorities: any key issues grants",
        "A grant comes from a key of the authority that it names.",
        "bftkit.protocol.wire.handshake:grant_problem",
        rewriting("not grant.has_issuer_in(local.authorities)", "False"),
        fails(handshake.test_an_authority_cannot_vouch_for_the_member_of_another),
    ),
    Mutant(
        "authorities: any authority vouches for a member",
        "A member's grant comes from its own authority.",
        "bftkit.protocol.wire.handshake:grant_problem",
        rewriting("replica.authority != grant.authority", "False"),
        fails(handshake.test_an_authority_cannot_vouch_for_the_member_of_another),
    ),
    Mutant(
        "authorities: a member needs no valid issuer",
        "Only a member in a later epoch may have an unknown issuer.",
        "bftkit.protocol.wire.handshake:trust_problem",
        rewriting("epoch > local.epoch", "True"),
        fails(handshake.test_an_unknown_issuer_is_accepted_only_from_a_known_member_in_a_later_epoch),
    ),
    Mutant(
        "authorities: claiming a later epoch suffices",
        "Only its consensus key identifies a member with an unknown issuer.",
        "bftkit.protocol.wire.handshake:trust_problem",
        rewriting("(grant.authority, grant.name, public_key) in known", "True"),
        fails(handshake.test_an_unknown_issuer_is_accepted_only_from_a_known_member_in_a_later_epoch),
    ),
    Mutant(
        "authorities: a stranger reports a revocation",
        "A client counts only the dialled member's refusal.",
        "bftkit.protocol.wire.handshake:Handshake._on_refuse",
        rewriting("self._result is None", "False"),
        fails(handshake.test_only_the_dialled_member_can_report_a_revocation),
    ),
    Mutant(
        "authorities: a grant is valid for any key",
        "A grant and its certificate name the same key.",
        "bftkit.host.network.credentials:_identity",
        rewriting("not is_own", "False"),
        fails(credentials.test_a_grant_is_valid_only_in_the_certificate_that_it_was_issued_with),
    ),
    Mutant(
        "authorities: a grant can be copied",
        "One key signs a grant and its certificate.",
        "bftkit.host.network.credentials:_identity",
        rewriting("not verify(grant.issuer, signed, signature)", "False"),
        fails(credentials.test_a_grant_is_valid_only_in_the_certificate_that_it_was_issued_with),
    ),
    Mutant(
        "authorities: a certificate's grant is not verified",
        "A grant has its issuer's signature.",
        "bftkit.host.network.credentials:_identity",
        rewriting("not verify(*grant.claim(cluster))", "False"),
        fails(credentials.test_a_grant_is_valid_only_in_the_certificate_that_it_was_issued_with),
    ),
    Mutant(
        "authorities: two share a name",
        "An organization cannot join under another's name.",
        "bftkit.protocol.reconfig.change:authorities_problem",
        rewriting("len(set(names)) != len(names)", "False"),
        fails(change.test_authorities_are_distinct_and_own_every_replica_and_operator),
    ),
    Mutant(
        "authorities: an operator has no owner",
        "Expelling an organization removes all of its operators.",
        "bftkit.protocol.reconfig.change:authorities_problem",
        rewriting("owned.count(key) != 1", "False"),
        fails(change.test_authorities_are_distinct_and_own_every_replica_and_operator),
    ),
    Mutant(
        "authorities: the last one is removed",
        "A group never stops verifying grants.",
        "bftkit.protocol.reconfig.change:_ownership_problem",
        rewriting("bool(old.authorities) != bool(new.authorities)", "False"),
        fails(change.test_a_change_cannot_turn_off_authorities_or_move_a_key_between_them),
    ),
)
