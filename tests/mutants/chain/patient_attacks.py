"""The rules that defeat the attacks in `tests/chain/progress/test_patient_attacks.py`, or keep costs low."""

from tests.chain import test_costs as costs
from tests.chain.progress import test_patient_attacks as attacks
from tests.chain.protocol.consensus import test_watchdog as watchdog
from tests.mutants.chain.rows import mutants_of

_STAKE = attacks.test_a_change_of_stake_does_not_cut_a_term_short_or_prolong_it
_UNWANTED = attacks.test_a_transaction_that_no_other_validator_admits_is_reported_and_dropped
_IN_A_ROW = attacks.test_byzantine_leaders_in_a_row_cannot_make_each_view_longer_than_the_last, "pbft"
_LINEAR = costs.test_messages_grow_linearly_in_large_sets, "hotstuff"

# fmt: off
MUTANTS = mutants_of("patient attacks", "bftkit.chain.protocol", {
    "state": [
        ("a change does not end the term", "ChainState._next_turn", "block.header.ends_term or", "True or", _STAKE),
    ],
    "swap": [
        ("forwarded requests count", "SwapRequests.on_granted", "self._forwarded = requests", "pass",
         attacks.test_a_swap_request_that_is_hidden_from_the_leader_does_not_depose_it, "pbft", "hotstuff"),
        ("forwarded requests are verified", "SwapRequests.on_granted", "if not requests_problem(",
         "if True or requests_problem(", attacks.test_forwarded_swap_requests_are_verified),
    ],
    "peers": [
        ("a disconnected leader is suspected at once", "Peers.is_cut_off", "return key !=", "return False and key !=",
         costs.test_with_a_term_of_0_a_disconnected_validator_costs_at_most_a_fifth_of_the_rate, "pbft", 0),
        ("a status goes to one validator of a large set", "Peers.status_receivers", "if own is None or", "if True or",
         *_LINEAR),
    ],
    "consensus.proposer": [
        ("unheard work goes to all", "Proposer._note_work", " if is_alone else", " if False else",
         attacks.test_a_transaction_that_a_silent_leader_hands_to_one_validator_reaches_all),
        ("a majority's leader knows the time", "Proposer.next_call", " and knows_time", "",
         attacks.test_a_leader_of_a_majority_with_a_wrong_clock_waits_for_the_clocks_of_the_others),
        ("work that reaches no leader is reported", "Proposer._note_work", "if self.is_unheard(proposals)", "if False",
         _UNWANTED),
        ("a restarted leader ends its term", "Proposer._block", " or self.is_resuming", "",
         attacks.test_a_restarted_leader_ends_its_term_before_the_others_would_refuse_its_block),
    ],
    "consensus.proposals": [
        ("a relay cannot displace a proposal", "Proposals.add", "known.sender = peer", "pass",
         attacks.test_a_validator_that_relays_a_proposal_first_cannot_displace_it),
        ("a missing parent is fetched at once", "Proposals.add", "block.hash in self._missing", "False",
         attacks.test_a_validator_fetches_a_withheld_branch_without_a_tick_for_each_block),
        ("void positions make a block due", "Proposals.is_proposed", "> MAX_VOID_POSITIONS", "< 0",
         attacks.test_a_leader_cannot_keep_the_engine_of_an_idle_chain_busy, "pbft"),
        ("a voucher does not override the clock", "Proposals.unjudged", "is_ready and context.is_timely",
         "self.is_vouched(candidate) or is_ready and context.is_timely",
         attacks.test_no_voucher_makes_a_block_from_the_future_final),
        ("a view ends for a quorum", "Proposals.receive", " and self.ordering.leader is not None", "",
         attacks.test_a_validator_that_is_alone_in_the_next_view_does_not_vouch),
    ],
    "consensus.watchdog": [
        ("a block in overtime is a fault", "Watchdog.watch", "has_block and is_overtime", "False",
         attacks.test_a_leader_cannot_stretch_its_term_by_ordering_accepted_blocks_slowly),
        ("views are not skipped without end", "Watchdog.watch", "ordering.view < MAX_SKIPPED_VIEW", "True",
         attacks.test_cut_links_cannot_use_up_the_views_of_an_epoch),
        ("Byzantine blocks alone do not keep the timeout short", "Watchdog.on_final", "self._is_too_short", "False",
         attacks.test_a_substitute_with_fast_blocks_does_not_keep_the_timeout_too_short_for_the_correct_leaders,
         "pbft"),
        ("Byzantine leaders alone do not make the timeout long", "Watchdog._grow", "wanted_ms <= limit_ms", "True",
         *_IN_A_ROW),
        ("a fast block ends the proof that the limit is too low", "Watchdog.on_final", "self._failed.clear()", "pass",
         *_IN_A_ROW),
        ("only failures at the limit lift it", "Watchdog._grow", "self.timeout_ms >= limit_ms", "True",
         watchdog.test_leaders_that_have_failed_within_a_short_timeout_do_not_prove_a_long_one_too_short),
        ("the leaders of skipped views have failed", "Watchdog._grow", "ordering.leaders_since(view)", "[]",
         watchdog.test_the_timeout_grows_without_limit_for_a_validator_that_skips_the_views_of_all_leaders_but_one),
        ("a suspicion is repeated", "Watchdog.watch", "elif not context.has_come(", "elif True or context.has_come(",
         watchdog.test_a_suspicion_is_repeated_with_each_tick),
        ("a new leader restarts the clock", "Watchdog.watch", "ordering.view, leader)", "ordering.view, None)",
         watchdog.test_a_new_leader_of_the_same_view_gets_a_whole_timeout),
    ],
    "consensus.ordering": [
        ("a new collector gets the checkpoint vote", "Ordering._follow_view", "self._context.send([leader], own)",
         "pass", attacks.test_checkpoint_votes_that_a_collector_keeps_go_to_the_next_leader),
    ],
    "machine": [
        ("the wait counts from the oldest open block", "Machine._tick", "state.height >= self._awaited_height",
         "state.height >= self._awaited_height or state.height != self.catch_up._ticked_height",
         attacks.test_a_collector_cannot_stretch_its_term_by_releasing_certificates_slowly),
        ("only a new chain's term waits for a quorum", "Machine._grace_ms", " * is_new", "",
         attacks.test_a_leader_cannot_prolong_its_term_by_reconnecting),
        ("the grace does not grow within a term", "Machine._grace_ms", "watchdog.grace_ms", "watchdog.timeout_ms",
         attacks.test_a_leader_cannot_prolong_its_term_with_late_blocks_that_move_stake, "pbft", 2, 600),
        ("a fetched block shortens the timeout too", "Machine._extend", "if self.proposals is not None and",
         "if self.votes.certificate and",
         attacks.test_a_validator_that_serves_each_certificate_first_does_not_keep_the_timeouts_long, "pbft"),
        ("a needless propose is cancelled", "Machine._time_call",
         "context.outputs.append(events.Cancel())\n        elif", "pass\n        elif",
         attacks.test_a_hung_builder_is_cancelled_and_loses_only_its_turns),
        ("the next leader collects too", "Machine._vote_receivers", "if ends_epoch(", "if False and ends_epoch(",
         attacks.test_the_next_leader_collects_the_votes_for_the_last_block_of_a_term),
        ("only a leader's block is accepted", "Machine._block_problem",
         "block.proposer not in proposals.ordering.leaders", "False",
         attacks.test_a_leader_cannot_give_its_turn_to_an_ally),
        ("votes go to the collector of a large set", "Machine._vote_receivers", "context.is_large(validators)", "False",
         *_LINEAR),
        ("a change does not restart the term's clock", "Machine._enter_epoch", "self._term[0] != state.handoff.serial",
         "True", _STAKE),
        ("a failed collector is not tried again", "Machine._tick",
         "self._term_without_collector = state.handoff.serial", "pass",
         attacks.test_a_collector_that_keeps_the_certificates_of_many_blocks_costs_one_wait),
        ("an expiry ends the pauses", "Machine._watch", "proposals.on_expired()", "pass",
         attacks.test_a_correct_leader_is_not_paused_after_half_an_hour_of_accepted_blocks_that_were_never_ordered),
        ("isolation does not count towards a term", "Machine._grace_ms", " + isolated_ms * is_new", "",
         attacks.test_a_leader_that_starts_late_is_not_refused_for_the_time_without_a_quorum),
    ],
})
# fmt: on
