"""The rules by which a client repeats a request and reports its outcome, broken on purpose."""

from bftkit import Client
from tests.apps.replicated.client import test_client as client, test_retry as retry
from tests.mutants.runner import Mutant, fails, rewriting

RETRY, CLIENT = "bftkit.apps.replicated.client.retry:Retry", "bftkit.apps.replicated.client.client:Client"

_DOUBT = fails(retry.test_after_a_possible_delivery_every_failure_is_an_unknown_outcome)
_REFUSAL = fails(client.test_a_refusal_after_a_lost_response_leaves_the_outcome_unknown, Client)

MUTANTS = [
    Mutant(
        "a client reports only its last attempt",
        "After a possible delivery, every failure is an unknown outcome.",
        f"{RETRY}.failed",
        rewriting("_may_have_run |=", "_may_have_run ="),
        _DOUBT,
    ),
    Mutant(
        "a node without a result has not run the command",
        "A command can still run after its node has stopped waiting for it.",
        "bftkit.apps.replicated.client.retry:_UNDELIVERED",
        lambda codes: codes | {"outcome_unknown"},
        _DOUBT,
    ),
    Mutant(
        "a client reports a conflict after a lost response",
        "A later call may have replaced the result of this one.",
        f"{RETRY}._refusal",
        rewriting(" and not self._may_have_run", ""),
        _DOUBT,
    ),
    Mutant(
        "a client takes a repeated call for a new one",
        "The caller may have sent the call before.",
        f"{RETRY}.__init__",
        rewriting("= is_repeat, False", "= False, False"),
        fails(retry.test_a_repeated_call_is_in_doubt_from_the_start),
    ),
    Mutant(
        "a hung node takes a client's whole timeout",
        "An attempt leaves time for the other nodes.",
        f"{RETRY}.next_attempt",
        rewriting("part_s, LONGEST", "LONGEST"),
        fails(retry.test_a_hung_node_leaves_time_for_the_others),
    ),
    Mutant(
        "a client changes the request that it repeats",
        "Every attempt has the same lane, number and expiry.",
        f"{CLIENT}._send",
        rewriting(
            "lambda: request,",
            'lambda: request._replace(headers=(("Idempotency-Key", os.urandom(8).hex()),)),',
        ),
        fails(client.test_the_same_request_goes_round_the_nodes_and_runs_once, Client, False),
    ),
    Mutant(
        "a client uses a lane again without a result",
        "A later call in the lane would replace the result that `resubmit` needs.",
        f"{CLIENT}.submit",
        rewriting(
            "        lanes.release(call)\n",
            "",
            "call := lanes.new_call(command, self.now_ms(), timeout)",
            "lanes.release(call := lanes.new_call(command, self.now_ms(), timeout)) or call",
        ),
        _REFUSAL,
    ),
    Mutant(
        "a client takes a late refusal of the length for a result",
        "A node refuses a long command without looking at its lane.",
        f"{CLIENT}._send",
        rewriting("if retry.is_in_doubt and", "if False and"),
        _REFUSAL,
    ),
    Mutant(
        "a forked client keeps its parent's lanes",
        "Two processes with one lane would take each other's results.",
        f"{CLIENT}._parts",
        rewriting("opened[0] == os.getpid()", "True"),
        fails(client.test_a_forked_process_has_its_own_lanes),
    ),
    Mutant(
        "a client calls a node of another chain",
        "A repeated call could run once on each chain.",
        f"{CLIENT}._next_attempt",
        rewriting("chain.genesis_hash == self._genesis_hash.hex()", "True"),
        fails(client.test_no_call_goes_to_another_chain, Client),
    ),
    Mutant(
        "a client resumes events at their first height",
        "No event is lost or repeated.",
        f"{CLIENT}.event_blocks",
        rewriting("after = block.height", "pass"),
        fails(client.test_events_resume_without_a_gap_or_a_repetition, Client),
    ),
    Mutant(
        "a stale watch resumes without the barrier",
        "The answers of a watch never go back in time.",
        f"{CLIENT}.answers",
        rewriting("                stale = False\n", ""),
        fails(client.test_a_stale_watch_resumes_behind_the_barrier, Client),
    ),
]
