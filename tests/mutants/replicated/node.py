"""The rules by which a class runs each call at most once, answers from a fresh state and is governed, broken."""

from bftkit.apps.replicated.execution.lanes import PERIOD_MS
from tests.apps.replicated.model import test_publishing as publishing
from tests.apps.replicated.node import (
    test_application as app,
    test_disk as disk,
    test_governance as governance,
    test_node as node,
    test_reading as reading,
    test_sender as sender,
    test_upgrades as upgrades,
)
from tests.apps.replicated.state import test_batching as batching
from tests.mutants.runner import Mutant, fails, rewriting

_LANES, _GOVERNANCE, _STATE = "execution.lanes:", "model.governance:", "node.state:State."
_CALLS = "node.block_calls:BlockCalls."
_APPLICATION = "node.application:ClassApplication."
_READ = "node.timed_read:TimedRead."
_SENDER = "node.sender:Sender."

_SIGNED = app.test_a_block_has_only_signed_transactions
_QUOTAS = app.test_a_block_has_at_most_the_quota_of_each_account_and_of_all_other_keys
_ONCE = app.test_a_call_runs_once_whichever_key_of_its_account_signs_it
_WINDOW = app.test_a_call_runs_only_in_the_hour_before_it_expires
_OUTLIVES = app.test_a_row_outlives_its_call_and_is_then_deleted
_OPEN = app.test_another_key_calls_only_an_open_command_whose_check_passes_and_a_refusal_is_not_final
_BLOCK = app.test_a_call_beyond_the_quota_of_a_block_leaves_no_row_and_runs_later
_ROOM = app.test_a_row_of_a_caller_counts_towards_its_half_and_its_account
_LONG = app.test_long_results_leave_the_other_names_of_an_account_room_in_the_block
_LEAVING = governance.test_an_upgrade_also_needs_the_validators_that_leave_with_it
_APPROVALS = governance.test_a_change_needs_a_quorum_of_accounts_that_approve_the_same
_CONFIRMS = governance.test_only_a_coming_validator_confirms_and_only_the_pending_change
_EITHER = governance.test_either_the_application_or_the_accounts_govern
_UPGRADE = governance.test_readers_see_an_upgrade_only_after_the_commit_of_its_verdict
_INVISIBLE = node.test_an_executed_block_is_invisible_until_its_commit_and_a_stop_forgets_it
_PRIVATE = publishing.test_no_mempool_proposer_or_validator_takes_a_private_call
_LIMIT = reading.test_a_query_ends_at_its_first_row_after_the_limit
_PASSED = reading.test_blocks_pass_a_query_which_keeps_its_state_and_leaves_no_garbage
_AT_ONCE = sender.test_a_call_is_signed_at_once_and_those_that_arrive_meanwhile_share_the_next_transaction
_SKIP = app.test_a_skipped_call_or_hook_has_no_effect_in_its_block_and_runs_in_the_next

# Each row has the rule, the function, its text, what replaces that, and the test with its arguments.
# fmt: off
_RULES = [
    ("a transaction is signed", "node.transaction:check", "if not verify(", "if False and not verify(", _SIGNED),
    ("a signature covers the genesis", "node.transaction:_signed_bytes", "genesis_hash + ", "", _SIGNED),
    ("a key without an account signs one call", "node.transaction:decode", "not transaction.account", "False", _SIGNED),
    ("a valid block keeps the quotas", _APPLICATION + "signatures_in", "if calls[share] >", "if 0 >", _QUOTAS),
    ("a valid block has no private call", _APPLICATION + "signatures_in", "raise private", "pass", _PRIVATE),
    ("a query of a private part is refused", "model.machine:TypedMachine.query",
     "self.require_published(request, program)", "pass", _PRIVATE),
    ("the next version's parts are private too", "model.machine:_private_from", "other.version > active.version",
     "False", publishing.test_a_private_call_cannot_follow_the_block_that_upgrades_to_its_version),
    ("a proposer keeps the quotas", _APPLICATION + "propose", "calls[share] + len(", "len(", _QUOTAS),
    ("a false account uses the quota of strangers", "node.summary:Summary.share_of", "if transaction.key in",
     "if True or transaction.key in", _QUOTAS),
    ("a busy account goes last", _APPLICATION + "admit", "priority=-", "priority=0 * ",
     app.test_an_account_that_fills_blocks_gets_a_lower_priority_for_a_while),
    ("a number runs once", _LANES + "Lanes.fate", ">= call.number", "> call.number", _ONCE),
    ("a lane belongs to an account", _LANES + "lane_id", "caller.account, ", "",
     app.test_a_lane_belongs_to_one_name_in_one_account),
    ("a lane belongs to a name", _LANES + "lane_id", "caller.name, ", "",
     app.test_a_lane_belongs_to_one_name_in_one_account),
    ("a result belongs to one command", _LANES + "LaneRow.is_of", "sha256(call.command).digest()", "self.digest",
     app.test_a_lane_takes_only_higher_numbers_and_reports_a_conflict),
    ("an expired call does not run", _LANES + "Lanes.fate", "expires_ms <= time_ms", "expires_ms < time_ms", _WINDOW),
    ("an early call does not run", _LANES + "Lanes.fate", "time_ms + PERIOD_MS", "time_ms + 2 * PERIOD_MS", _WINDOW),
    ("a call that may still run stays in the mempool", _CALLS + "run", "is_applied &= fate", "fate", _WINDOW),
    ("the previous period counts", _LANES + "Lanes._read", "self._period - 1", "self._period",
     _OUTLIVES, PERIOD_MS - 1),
    ("the previous period is kept", _LANES + "Lanes.begin", "period < self._period - 1", "period < self._period",
     _OUTLIVES, PERIOD_MS - 1),
    ("a deleted row's call stays expired", _LANES + "Lanes.fate", "low <= second <= high", "False",
     app.test_no_call_runs_again_after_the_time_is_set_back, 10_000),
    ("a row of the next period counts", _LANES + "Lanes._read", "last + 1", "self._period + 1",
     app.test_no_call_runs_again_after_the_time_is_set_back, 1),
    ("older periods are deleted", _LANES + "Lanes.begin", "(before - 1, before)", "(before,)", _OUTLIVES, 0),
    ("the state confirms an account", _GOVERNANCE + "Governor.signs_for", "key in _KEY_LISTS.decode(data)", "True",
     governance.test_an_account_changes_its_own_keys_at_once),
    ("a removed key signs nothing more", _CALLS + "_refusal",
     "self._governor.signs_for(transaction.key, transaction.account)",
     "state.share_of(transaction)", governance.test_an_account_changes_its_own_keys_at_once),
    ("another key needs an open command and its check", _CALLS + "_refusal", "if failure is None", "if True",
     _OPEN),
    ("the execution repeats the check", _CALLS + "run", "transaction.account or not is_skipped", "transaction.account",
     app.test_the_execution_repeats_the_check_of_another_key),
    ("a block has a quota", _LANES + "Lanes.fate", "Fate.BLOCK_FULL if", "Fate.RUNS if", _BLOCK),
    ("a long result counts as further calls", _LANES + "Lanes.record", "len(new) // BYTES_PER_CALL", "0", _BLOCK),
    ("long results take half of a block", _LANES + "Lanes.fate", " + self._long.get(caller, 0)", "", _LONG, 20_000),
    ("one long result leaves room", _LANES + "Lanes.record", "0)) // 2", "0)) * 9", _LONG, 1 << 20),
    ("a usage is not negative", _LANES + "Lanes.record", "max(0, self._usage[usage]", "(self._usage[usage]",
     app.test_a_built_in_call_that_replaces_a_longer_result_makes_no_usage_negative),
    ("governance has a reserve", _LANES + "_usage_keys", "* built_in", "* 0", _ROOM),
    ("an approval covers the types of the options", _GOVERNANCE + "_options_of", "repr(value)", "value",
     governance.test_options_that_only_python_finds_equal_make_another_change, 1.0),
    ("only a block makes a call expire", _CALLS + "obstacles", "min(now_ms, call.expires_ms - 1)", "now_ms",
     app.test_only_a_committed_block_makes_a_call_expire_and_the_call_causes_one),
    ("a mempool admits only a key of the account", _CALLS + "obstacles", 'transaction.account not in ("", share)',
     "False", app.test_a_key_signs_only_for_an_account_that_has_it),
    ("only a key of the account learns a result", "node.node:Node._relay",
     "raise TransactionRejected(not_a_signer(transaction))",
     "pass", sender.test_a_false_account_learns_no_result_but_a_key_that_removes_itself_does),
    ("a new key uses no other quota", _CALLS + "run", "share == transaction.account", "True",
     app.test_a_key_that_a_block_adds_signs_from_the_next_block),
    ("leaving validators confirm an upgrade", _GOVERNANCE + "Charter.missing", "self.confirmers()",
     "self.validators_after(change)", _LEAVING, 0, 4, {"version": 2}),
    ("a current quorum confirms an upgrade", _GOVERNANCE + "Charter.confirmed_schema", "if _is_new_program(change)",
     "if False",
     _LEAVING, 2, 3, {"engine": "raft"}),
    ("a period has a quota", _LANES + "Lanes.fate", "return Fate.OVER_QUOTA", "pass", _ROOM),
    ("a caller gets half of the quota", _LANES + "_usage_keys", 'lane_id(caller, "")', "share.encode()", _ROOM),
    ("a lane is free only after a result", "node.node:Node.submit",
     "call := self._lanes.new_call(command, self.now_ms(), timeout)",
     "self._lanes.release(call := self._lanes.new_call(command, self.now_ms(), timeout)) or call",
     sender.test_a_lane_is_used_again_only_after_a_result),
    ("a cancelled command is not sent", "node.sender:Sender.order", "self._queue.pop(waiter, None)", "pass",
     sender.test_a_command_is_not_sent_after_its_caller_is_cancelled),
    ("a refusal is fresh", "node.sender:Sender._deliver", "await self._chain.barrier()", "pass",
     sender.test_a_refusal_counts_only_after_a_barrier),
    ("a query waits at the barrier", "node.node:Node._catch_up", "await self.validator.barrier()", "pass",
     node.test_a_node_that_is_cut_off_answers_no_query_and_executes_its_command_once),
    ("a query waits for the first block", "node.node:Node._catch_up", "genesis.initial_height)",
     "genesis.initial_height - 1)", node.test_a_query_waits_for_the_first_block),
    ("nothing is visible before its commit", _STATE + "execute", "self._show(parent)", "pass", _INVISIBLE),
    ("no reader passes over a gap", "node.events:EventFeed.skip_to", "height > self._floor", "False",
     reading.test_a_reader_cannot_pass_over_blocks_that_its_node_has_skipped),
    ("readers take turns", "node.readers:Readers.run",
     "self._queues.get(name) or self._queues.setdefault(name, _Queue())", "_Queue()",
     reading.test_readers_take_turns_by_name_and_get_half_of_the_time),
    ("an account approves once", _GOVERNANCE + "Governance._approve", "self._withdraw(account)\n        #", "#",
     _APPROVALS),
    ("approvals count for one change", _GOVERNANCE + "Governance._approve",
     "list(self._digests.values()).count(digest)", "len(self._digests)",
     _APPROVALS),
    ("a change needs the threshold", _GOVERNANCE + "Governance._approve", "(digest) - 1", "(digest) - 2", _APPROVALS),
    ("an adoption ends the approvals", _GOVERNANCE + "Governance._approve", "self._approvals.clear()", "pass",
     _APPROVALS),
    ("only confirmations are open", _GOVERNANCE + "Governor.check_open", "raise rejection", "return rejection",
     governance.test_a_key_without_an_account_approves_nothing),
    ("the accounts may be excluded", _GOVERNANCE + "Governance._approve", "if charter.application_governs", "if False",
     _EITHER),
    ("the application may be excluded", _GOVERNANCE + "Governor.govern", "if not self._charter().application_governs",
     "if False", _EITHER),
    ("a new validator confirms", _GOVERNANCE + "Charter.confirmed_schema", " or self.missing()", "",
     governance.test_a_new_validator_gets_power_only_when_it_and_a_quorum_have_confirmed),
    ("a quorum confirms", _GOVERNANCE + "Charter.confirmed_schema", "all(quorums)", "True",
     governance.test_a_removal_waits_for_a_quorum_of_the_remaining_validators, "pbft", 3),
    ("all confirm a swap", _GOVERNANCE + "Charter.missing", "_is_new_program(change) or ", "",
     governance.test_a_swap_waits_for_all_validators_except_those_that_it_names, 0),
    ("the validators agree on the schema", _GOVERNANCE + "Charter.confirmed_schema", "len(set(digests)) > 1", "False",
     governance.test_validators_with_different_schemas_do_not_upgrade_until_they_agree),
    ("a confirmation names its change", _GOVERNANCE + "Governance._require_awaited", "serial == charter.serial",
     "True", _CONFIRMS),
    ("only a validator confirms", _GOVERNANCE + "Governance._require_awaited", "key in charter", "charter",
     _CONFIRMS),
    ("confirmations end with their change", _GOVERNANCE + "Governance._adopt", "+ 1, {}", "+ 1, charter.ready",
     _CONFIRMS),
    ("a change is valid when it takes effect", _GOVERNANCE + "Governor.conclude", "self._require_valid(change)", "pass",
     governance.test_a_change_that_needs_no_validator_passes_a_pending_one_and_may_invalidate_it),
    ("a node upgrades only to the confirmed schema", _STATE + "_take_effect",
     "self._next_schema(state) != schema", "False",
     governance.test_a_node_without_the_validators_class_stops_at_the_upgrade_and_continues_with_it, governance.Rival,
     "another schema"),
    ("a restart keeps the near expiries", _LANES + "Lanes.allow_distant_expiries", "2 * PERIOD_MS", "0",
     app.test_after_a_restart_the_hours_of_the_wrong_time_refuse_calls_only_while_one_may_be_repeated),
    ("a rehearsal leaves no trace", "node.upgrades:rehearse", "machine.schema.tentative()", "machine.rows.lock",
     upgrades.test_a_failed_upgrade_changes_nothing_and_a_corrected_class_replays_it, "exception"),
    ("a success needs the validator's own", "node.upgrades:is_acceptable", "bool(verdict.failure) and is_awaited",
     "is_awaited", upgrades.test_a_proposer_can_neither_forge_nor_withhold_a_verdict),
    ("only an awaited validator cancels an upgrade", "node.upgrades:is_acceptable", " and is_awaited", "",
     upgrades.test_a_failure_that_others_do_not_see_counts_only_from_an_awaited_validator),
    ("calls wait for the verdict", _STATE + "execute", "transactions, has_work = (), False", "pass",
     upgrades.test_calls_and_timers_wait_for_the_verdict_and_evidence_begins_the_trial_again),
    ("a verdict names its trial", _STATE + "_carry_out", "trial.height != verdict.trial", "False",
     upgrades.test_calls_and_timers_wait_for_the_verdict_and_evidence_begins_the_trial_again),
    ("a removal outranks a pending change", _GOVERNANCE + "Governance._adopt", "if charter.pending and", "if False and",
     governance.test_a_pending_change_cannot_bring_back_an_account_that_was_removed_later),
    ("readers use the committed version", _STATE + "_show", "self._rows.generation += 1", "pass", _UPGRADE),
    ("a query has a time limit", _READ + "_on_access", "> self._limit_s", "> 1e9", _LIMIT, 10, 7),
    ("a query has a limit on its CPU time", _READ + "_on_access", "> QUERY_LIMIT_S", "> 1e9", _LIMIT, 0, 41),
    ("a long query keeps its tree", _READ + "_pause", "rows.application, self._own\n", "[rows.application] * 2\n",
     _PASSED, 0),
    ("the store keeps a long query's nodes", _READ + "_pause", "self._pin.enter_context(store.pinned())", "pass",
     _PASSED, 0),
    ("a paused query leaves no attribute", "model.transaction:ObjectState.suspended",
     "self._require_only_rows_changed()\n        own = {name: getattr(self, name) for name in _OF_READER}",
     "own = dict(vars(self))", reading.test_no_block_sees_an_attribute_that_a_paused_query_has_assigned),
    ("readers get half of the time", "node.readers:Readers._end_turn", "2 * ", "",
     reading.test_each_read_is_followed_by_a_pause_of_its_length),
    ("a watch passes the barrier", "node.node:Node.answers", "stale=stale", "stale=True",
     node.test_a_watch_passes_the_barrier_unless_it_may_be_stale),
    ("an idle node signs at once", _SENDER + "run", "if self._expects_more() and ", "if ", _AT_ONCE),
    ("a busy node collects calls", _SENDER + "_expects_more", "bool(self._flights)", "False", _AT_ONCE),
    ("a node waits for the callers that it has answered", _SENDER + "_expects_more", "self._answered", "0",
     sender.test_callers_that_were_answered_together_share_their_next_transaction),
    ("few transactions are in flight", _SENDER + "run", " or not self._has_room()", "",
     sender.test_a_slow_block_holds_up_no_call_until_a_bounded_number_of_transactions_is_in_flight),
    ("a batch has a bounded size", _SENDER + "_next_batch", "room < 0", "False",
     sender.test_a_transaction_is_bounded, 3, 60_000, 2),
    ("a batch has a bounded number of calls", _SENDER + "_next_batch", "len(waiters) == most", "False",
     sender.test_a_transaction_has_at_most_the_quota_of_its_account),
    ("a sync includes the held commits", "state.batching:BatchingDatabase.sync", "self.write()", "pass",
     batching.test_readers_see_every_commit_and_a_crash_leaves_a_whole_one),
    ("a note for the audit log is not repeated", _STATE + "commit", " and is_plain", "",
     disk.test_a_block_for_the_audit_log_is_written_at_once),
    ("a skipped call does not run", _CALLS + "run", "elif is_skipped:", "elif False:", _SKIP, "write", ["a"], 2),
    ("a skip ends with its last block", _STATE + "_skipped_in", " <= each.last", "", _SKIP, "write", ["a"], 2),
    ("a skipped hook does not run", "execution.user_code:CommandRunner._run_hook", "hook.name in self.skipped", "False",
     _SKIP, "count", ["a", "a"], 1),
]
# fmt: on

MUTANTS = [
    Mutant(
        f"class: {rule}",
        f"{rule.capitalize()}.",
        f"bftkit.apps.replicated.{target}",
        rewriting(old, new),
        fails(*test),
    )
    for rule, target, old, new, *test in _RULES
]
