"""Broken rules for grants, budgets and revocations."""

from tests.app.execution import test_grants as tests
from tests.client import test_opening
from tests.mutants.runner import Mutant, answering, doing_nothing, fails, rewriting
from tests.node.frontend import test_revocation_watch
from tests.replication.observer import test_relay
from tests.testing.byzantine import test_session_flood

MUTANTS = (
    Mutant(
        "grants: the issuer's signature is not verified",
        "Any member invents grants.",
        "bftkit.app.execution.requests:authority_claims",
        rewriting(
            "return grant.claim(cluster), (grant.public_key, statement, endorsement.signature)",
            "return ((grant.public_key, statement, endorsement.signature),)",
        ),
        fails(tests.test_a_forged_link_between_issuer_holder_and_session_voids_the_batch),
    ),
    Mutant(
        "grants: the holder's signature is not verified",
        "A copied grant opens sessions in its holder's budget.",
        "bftkit.app.execution.requests:authority_claims",
        rewriting("(grant.public_key, statement, endorsement.signature)", ""),
        fails(tests.test_a_forged_link_between_issuer_holder_and_session_voids_the_batch),
    ),
    Mutant(
        "grants: a client does not sign its grant",
        "An attacker takes a session into its own budget and evicts it.",
        "bftkit.app.execution.requests:open_session_statement",
        rewriting("endorsement.grant.digest()", "None"),
        fails(tests.test_a_forged_link_between_issuer_holder_and_session_voids_the_batch),
    ),
    Mutant(
        "grants: a revocation needs no issuer's signature",
        "Any client revokes any other.",
        "bftkit.app.execution.requests:authority_claims",
        rewriting("isinstance(request, RevokeGrant)", "False"),
        fails(tests.test_a_forged_link_between_issuer_holder_and_session_voids_the_batch),
    ),
    Mutant(
        "grants: the entrance verifies only the client",
        "A client voids the batches of a correct member.",
        "bftkit.replication.member.requests:ClientRequests._grant_problem",
        doing_nothing,
        fails(test_relay.test_a_member_orders_nothing_that_an_observer_has_forged),
    ),
    Mutant(
        "grants: any key issues for any authority",
        "An attacker opens sessions in an honest holder's name.",
        "bftkit.app.execution.grants:issuer_problem",
        doing_nothing,
        fails(test_session_flood.test_a_flood_of_sessions_evicts_no_honest_client),
    ),
    Mutant(
        "grants: an expired grant opens a session",
        "A revoked client returns when its revocation is dropped.",
        "bftkit.app.execution.grants:GrantTable.problem",
        rewriting("grant.expires_ms <= time_ms", "False"),
        fails(tests.test_an_invalid_grant_is_refused_without_voiding_the_batch),
    ),
    Mutant(
        "grants: a revoked grant opens a session",
        "A Byzantine or lagging member serves a revoked client.",
        "bftkit.app.execution.grants:GrantTable.problem",
        rewriting("grant.digest() in self._revoked", "False"),
        fails(tests.test_an_invalid_grant_is_refused_without_voiding_the_batch),
    ),
    Mutant(
        "grants: a session outlives its grant",
        "An expired grant cannot be revoked, and its session never ends.",
        "bftkit.app.execution.sessions:SessionTable.expire",
        doing_nothing,
        fails(tests.test_a_session_ends_with_its_grant_unless_it_moved_to_a_renewed_one),
    ),
    Mutant(
        "grants: a session outlives its revocation",
        "A revoked client continues through a Byzantine member.",
        "bftkit.app.execution.sessions:SessionTable.revoke",
        rewriting("problem is None", "False"),
        fails(tests.test_a_revocation_ends_the_sessions_of_one_grant_and_lasts_until_its_expiry, tests.Zeros),
    ),
    Mutant(
        "grants: a session outlives its issuer",
        "The clients of an expelled organization continue.",
        "bftkit.app.execution.sessions:SessionTable.use_authorities",
        doing_nothing,
        fails(tests.test_removing_a_key_or_an_authority_ends_its_sessions_and_revocations),
    ),
    Mutant(
        "grants: authorities share a budget",
        "An authority with many names evicts the clients of the others.",
        "bftkit.app.execution.eviction:authority_of",
        answering(""),
        fails(test_session_flood.test_a_flood_of_sessions_evicts_no_honest_client),
    ),
    Mutant(
        "grants: results are not charged",
        "A client that never acknowledges fills the memory.",
        "bftkit.app.execution.sessions:SessionTable._charge",
        rewriting("session.size", "SESSION_BYTES"),
        fails(tests.test_unacknowledged_results_displace_only_the_sessions_of_their_holder),
    ),
    Mutant(
        "grants: authorities share a block's results",
        "Large results defer the commands of other authorities.",
        "bftkit.app.execution.sessions:SessionTable.room",
        rewriting("self._block_room[session.authority]", "min(self._block_room.values())"),
        fails(tests.test_each_authority_has_its_own_result_budget_in_a_block),
    ),
    Mutant(
        "grants: a request opens many sessions",
        "Replayed requests evict their holder's live sessions.",
        "bftkit.app.execution.sessions:SessionTable._retire",
        doing_nothing,
        fails(tests.test_replayed_requests_of_closed_and_evicted_sessions_open_nothing),
    ),
    Mutant(
        "grants: a request below the window is accepted",
        "Old requests can be replayed.",
        "bftkit.app.execution.grants:GrantTable.fresh_ms",
        rewriting("grant.stamp < stamps[0]", "False"),
        fails(tests.test_replayed_requests_of_closed_and_evicted_sessions_open_nothing),
    ),
    Mutant(
        "grants: a withheld request never expires",
        "A member collects requests and orders them at once.",
        "bftkit.app.execution.grants:OPEN_WITHIN_MS",
        lambda original: 1 << 50,
        fails(tests.test_a_withheld_request_expires_and_the_refusal_names_a_valid_timestamp),
    ),
    Mutant(
        "grants: issuers share the room for revocations",
        "An attacker keeps others from revoking.",
        "bftkit.app.execution.grants:GrantTable.revoke",
        rewriting("self._counts[grant.issuer] >=", "len(self._revoked) >="),
        fails(tests.test_only_a_current_key_revokes_and_only_within_its_own_budget),
    ),
    Mutant(
        "grants: the root omits revocations",
        "A forged snapshot admits a revoked client.",
        "bftkit.app.execution.sessions:SessionTable.root",
        rewriting("self.grants.row_keys()", "()"),
        fails(tests.test_the_root_covers_revocations),
    ),
    Mutant(
        "grants: unverified revocations apply",
        "A forged snapshot disconnects honest clients.",
        "bftkit.node.frontend.revocation_watch:RevocationWatch._update",
        rewriting(" or self._lacks_state()", ""),
        fails(test_revocation_watch.test_the_revocations_in_a_snapshot_apply_once_it_is_verified),
    ),
    Mutant(
        "grants: an old refusal counts",
        "A member makes a client sign requests that it can replay.",
        "bftkit.client.session:ClientSession._on_not_opened",
        rewriting("reply.signed_ms == self._open_request.signed_ms", "True"),
        fails(test_opening.test_neither_one_replica_nor_an_old_refusal_makes_a_client_sign_again),
    ),
    Mutant(
        "grants: their signatures are free",
        "A Byzantine member triples the work for its batches.",
        "bftkit.app.execution.executor:is_overweight",
        answering(False),
        fails(tests.test_the_executor_accepts_the_fullest_batch_of_a_correct_member_and_no_fuller_one, 3),
    ),
    Mutant(
        "grants: an origin ignores their signatures",
        "A burst of new sessions voids a correct member's batch.",
        "bftkit.replication.replica.batching.mempool:Mempool.close_batch",
        rewriting("following.weight", "1"),
        fails(tests.test_the_executor_accepts_the_fullest_batch_of_a_correct_member_and_no_fuller_one, 3),
    ),
    Mutant(
        "grants: any name is stored",
        "Long names exceed the bytes that are charged for them.",
        "bftkit.app.execution.grants:issuer_problem",
        rewriting("not CERTIFICATE_NAME.fullmatch(grant.name)", "False"),
        fails(tests.test_the_state_stores_only_names_that_a_certificate_can_have, "evil/" + "x" * 65),
    ),
)
