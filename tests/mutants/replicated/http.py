"""The rules by which the HTTP API admits a caller, broken on purpose."""

from tests.apps.replicated.http import test_api as api, test_users as users
from tests.mutants.runner import Mutant, fails, rewriting

_RIGHTS = users.test_each_right_allows_only_its_own_routes_and_methods
_PRIVATE = users.test_the_api_is_private_by_default
_REVOCATION = users.test_revocation_refuses_the_next_request_and_ends_the_open_websockets


def _mutant(name, breaks, target, old, new, test) -> Mutant:
    return Mutant(f"http: {name}", breaks, f"bftkit.apps.replicated.http.{target}", rewriting(old, new), fails(test))


MUTANTS = [
    _mutant(
        "every node is public",
        "Without `public`, a request needs a token.",
        "users:Users.identify",
        "not shown and self._config.public",
        "not shown",
        _PRIVATE,
    ),
    _mutant(
        "a token of another account is valid",
        "A token works only at the nodes of its account.",
        "users:Users.refresh",
        "token.account == self._account",
        "True",
        _PRIVATE,
    ),
    _mutant(
        "an anonymous caller may write",
        "`public` opens only reads and signed transactions.",
        "users:User.__init__",
        "(READ, RELAY)",
        "(READ, RELAY, WRITE)",
        users.test_a_public_node_opens_only_reads_and_transactions,
    ),
    _mutant(
        "any origin may read a public node",
        "A browser without a token needs a listed origin.",
        "users:Users.identify",
        "origin is not None and",
        "False and",
        users.test_browsers_need_a_listed_origin_or_a_token,
    ),
    _mutant(
        "a writer may govern",
        "The built-in commands need a right of their own.",
        "users:User.require_method",
        "else GOVERN if",
        "else WRITE if",
        _RIGHTS,
    ),
    _mutant(
        "a reader may write",
        "The right `read` allows no command.",
        "users:User.require_method",
        "require(general,",
        "require(READ, general,",
        _RIGHTS,
    ),
    _mutant(
        "a route needs no right",
        "Blocks, metrics and transactions each need a right.",
        "api:Api._route",
        "user.require(*rights)",
        "pass",
        _RIGHTS,
    ),
    _mutant(
        "events need no right",
        "A stream starts only if its user has the right.",
        "streams:Streams.follow",
        "check()",
        "pass",
        _RIGHTS,
    ),
    _mutant(
        "the right is checked against the URL",
        "The right is that of the method in the body.",
        "api:_authorize",
        "name != procedure.name",
        "False",
        users.test_the_right_is_checked_against_the_method_in_the_body,
    ),
    _mutant(
        "a revoked token keeps its WebSockets",
        "Revocation ends the open streams.",
        "users:Users.refresh",
        "user.rights = None",
        "pass",
        _REVOCATION,
    ),
    _mutant(
        "a slow body outlives its token",
        "A token must still be valid when its body has arrived.",
        "api:Api._body",
        "user.require()",
        "pass",
        users.test_a_token_that_is_revoked_while_its_body_arrives_runs_nothing,
    ),
    _mutant(
        "tokens share their idempotency keys",
        "A call carries the name of its token.",
        "api:Api._submit",
        "Call(user.name,",
        'Call("",',
        api.test_an_idempotency_key_is_a_lane_of_its_token,
    ),
    Mutant(
        "http: one refused call refuses its transaction",
        "A refusal means that none of the calls runs.",
        "bftkit.apps.replicated.node.sender:Sender.relay",
        rewriting("if all(type(each)", "if any(type(each)"),
        fails(api.test_a_transaction_is_refused_only_if_all_its_calls_are),
    ),
]
