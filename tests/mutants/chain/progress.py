"""The rules that keep a chain moving and fair, each replaced by a simpler one."""

from typing import Any

from bftkit.testing.simulator.strategies import Greedy, Slow, TakesBlocksBack, VoidReferences
from tests.chain.progress import (
    test_acceptance as acceptance,
    test_open_blocks as blocks,
    test_terms as terms,
    test_votes as votes,
    test_watchdog as watchdog,
)
from tests.chain.protocol.consensus import test_watchdog as lone_watchdog
from tests.mutants.chain.rows import mutants_of
from tests.mutants.runner import Mutant, fails, rewriting
from tests.testing.template.simplex import simplex_spec

_DISAGREEMENT = watchdog.test_the_chain_continues_soon_after_the_applications_have_disagreed_for_minutes, "pbft"
_IDLE = watchdog.test_a_light_validator_neither_grows_an_idle_chain_nor_deposes_its_leader, "pbft", Greedy
_CLOCK = watchdog.test_nothing_but_a_block_that_counts_restarts_the_clock, "pbft"
_SLOW_LINKS = watchdog.test_the_timeout_adapts_to_links_that_are_slower_than_it, "pbft", 400, 1
_SLOW_LEADER = terms.test_a_leader_that_does_not_end_its_term_is_replaced, "pbft", Slow
_RIVALS = blocks.test_the_children_of_rivals_are_void_and_hold_up_no_block
_LATE = votes.test_a_vote_counts_that_is_40_ms_late_for_a_block_that_takes_longer_than_the_interval, "pbft"
_VOUCHED = acceptance.test_a_validator_signs_an_ordered_block_that_it_refuses_if_a_third_vouches_for_it, "pbft"
_GROWTH = "step_ms * self.is_overdue"

# Each row has the rule, the function, the code and its replacement, and the test with its arguments.
# fmt: off
_RULES: dict[str, list[tuple[Any, ...]]] = {
    "consensus.ordering": [
        ("offers end with their view", "Ordering._follow_view", "self._withdraw_offers()",
         "pass", *_DISAGREEMENT),
        ("only a child of the last block counts", "follow", "(height + 1, block_hash)",
         "(height + 1, block.parent_hash)", _RIVALS, "pbft"),
        ("an engine without a block is told to replace its leader", "Ordering.suspect", "self.leader is not None",
         "self._offered or self._requests",
         watchdog.test_an_engine_that_rotates_by_itself_passes_a_silent_leader_although_no_other_has_a_block,
         simplex_spec()),
    ],
    "consensus.watchdog": [
        ("a silent leader is suspected", "Watchdog.watch", "ordering.suspect()", "pass",
         watchdog.test_a_transaction_replaces_the_silent_leader_of_an_idle_chain, "pbft"),
        ("a void decision is no progress", "Watchdog.watch", "ordering.ordered[0]", "ordering.progress[0]",
         *_CLOCK, VoidReferences),
        ("the timeout does not double", "Watchdog._grow", _GROWTH, "self.timeout_ms * self.is_overdue",
         *_DISAGREEMENT),
        ("the timeout grows", "Watchdog._grow", _GROWTH, "0", *_SLOW_LINKS),
        ("the timeout grows also if the block comes after all", "Watchdog._grow", _GROWTH,
         f"{_GROWTH} * (view != ordering.view)",
         *_SLOW_LINKS[:2], 1_000, 4),
        ("the timeout grows if the grace is too short", "Watchdog._grow", "step_ms * is_late", "0",
         _SLOW_LINKS[0], "hotstuff", 1_000, 4),
        ("only a fast block shortens the timeout", "Watchdog.on_final", "if FAST_DIVISOR * took_ms", "if 0",
         *_SLOW_LINKS),
        ("a fast block shortens the timeout", "Watchdog.on_final", "self.timeout_ms // 2", "self.timeout_ms",
         watchdog.test_a_silent_validator_costs_the_same_in_every_rotation, "pbft"),
    ],
    "consensus.proposer": [
        ("no block is due without work", "Proposer.due_at", "not (self._work or", "not (True or", *_IDLE),
        ("work is passed on to a silent leader", "Proposer._note_work",
         "self._mempool[1].remind(", "(",
         watchdog.test_a_validator_cannot_frame_the_leader_with_suspicions_or_with_work, "pbft", 200),
        ("a leader spaces its blocks", "Proposer.next_call", "max(self._pace_ms, interval_ms)", "interval_ms",
         blocks.test_a_leader_spaces_its_blocks_so_that_no_transaction_waits_for_a_burst, "pbft"),
        ("the interval counts from the commit", "Proposer.next_call", "self._committed_at + interval_ms", "0", *_LATE),
    ],
    "consensus.proposals": [
        ("a dead block is void", "Proposals._is_void", "return height <= ordered_height + 1 and",
         "return ref.height <= ordered_height and", _RIVALS, "raft"),
        ("validators keep the depth too", "Proposals._unaccepted", "[: self._context.genesis.depth]", "",
         blocks.test_a_validator_that_lacks_certificates_validates_no_block_beyond_the_depth),
        ("only the leader's block is due", "Proposals.is_proposed", "(each.sender,", "(ordering.leader,", *_IDLE),
        ("a leader cannot take its block back", "Proposals.is_proposed", "if self._proposed == place:",
         "if setattr(self, '_proposed', None):", *_CLOCK, TakesBlocksBack),
        ("a block that the engine needs is due", "Proposals.is_proposed", "ordering.requests() or ", "",
         lone_watchdog.test_a_block_that_the_engine_needs_is_due_although_it_never_arrives),
        ("a term is a time", "Proposals.is_term_over", "self._context.now - self._began >= term_ms + grace_ms",
         "self._state.height - self._state.epoch >= 32", *_SLOW_LEADER),
        ("all validators watch the term", "Proposals.is_term_over", "return ", "return False if grace_ms else ",
         *_SLOW_LEADER),
        ("a term has a grace", "Proposals.is_term_over", "term_ms + grace_ms", "term_ms",
         terms.test_correct_leaders_end_their_terms_without_being_suspected, "pbft"),
        ("a refusal expires", "Proposals._judged_from", "candidate.judged_at + context.tick_ms", "10**15",
         acceptance.test_a_refusal_expires_so_that_a_short_disagreement_costs_no_leader, "pbft"),
        ("a validator vouches", "Proposals.receive", "elif candidate.is_accepted and", "elif False and", *_VOUCHED),
        ("a refusal keeps the vouchers", "Proposals.judge", "self.refusal = problem", "candidate.vouchers.clear()",
         *_VOUCHED),
        ("a validator vouches for a block of an earlier view", "Proposals.receive",
         "candidate.view != self.ordering.view", "False",
         acceptance.test_raft_gets_past_a_stale_block_that_only_its_leader_has_accepted, 3, ["raft"]),
        ("a leader does not vouch at once", "Proposals.receive", "candidate.view != self.ordering.view", "True",
         acceptance.test_the_leader_of_a_majority_cannot_overrule_the_applications_that_refuse_its_block),
        ("one voucher is too few", "Proposals.is_vouched", ") and self._state", ") or self._state",
         acceptance.test_a_leader_that_vouches_for_its_own_invalid_block_is_replaced, "pbft"),
        ("an acceptance is logged", "Proposals.judge", "context.outputs.append(Write(candidate.proposal))", "pass",
         acceptance.test_an_acceptance_outlasts_a_power_failure_during_which_the_price_moves, "pbft"),
        ("a block that nothing needs is dropped", "Proposals._evict", "del self.candidates[key]", "pass",
         blocks.test_a_leader_that_floods_rivals_for_minutes_adds_few_to_memory_and_disk, "pbft", "Prepare"),
    ],
    "consensus.votes": [
        ("a vote that waits goes to all", "Votes.repeat", "self.next.validators.keys", "()",
         votes.test_the_votes_go_to_all_if_the_collector_keeps_its_certificates, "pbft"),
        ("a late vote is kept", "Votes.on_vote", "vote.height != tally.height", "tally is self.last", *_LATE),
        ("a certified result is signed too", "Votes.cast", "(is_late and result != self._state.certificate.result)",
         "is_late", *_LATE),
        ("no vote for the genesis is kept", "Votes.on_vote", " or vote.height < context.genesis.initial_height", "",
         votes.test_a_vote_for_the_genesis_does_not_spoil_the_first_block),
    ],
    "handoff": [
        ("substitutes are drawn anew in each epoch", "Handoff.leaders",
         "FirstLeaders((first,), replace(rotation, offset=offset))",
         "FirstLeaders(tuple((first + view) % len(self.validators.keys) for view in range(9)), rotation)",
         terms.test_silent_neighbours_do_not_cost_one_timeout_after_another_in_every_rotation),
        ("turns go by power", "Handoff.leaders", "self.first_leader",
         "self.serial % len(self.validators.keys)",
         terms.test_a_light_validator_that_proposes_at_once_gets_no_transaction_of_a_quiet_chain, "pbft"),
    ],
    "state": [
        ("a turn is paid for", "ChainState._next_turn", "*_take_turn(priorities, validators, serial + 1)",
         "0, tuple(priorities)", watchdog.test_a_silent_validator_costs_the_same_in_every_rotation, "pbft"),
    ],
    "machine": [
        ("a large set asks for a missed decision", "Machine._tick", "self._ask_for_decisions(proposals)", "pass",
         votes.test_in_a_large_set_a_lost_vote_of_the_engine_costs_no_timeout),
        ("an early message starts the catch-up", "Machine._keep_early", "self.peers.on_height(peer, height)", "pass",
         blocks.test_a_validator_that_misses_a_proposal_of_a_busy_chain_votes_again_within_20_delays, "hotstuff",
         {"term_ms": 60_000}),
        ("a block out of turn keeps no validator waiting", "Machine._tick", "is_stuck = ",
         "is_stuck = (proposals and proposals.candidates) or ",
         blocks.test_a_block_out_of_turn_does_not_make_an_idle_chain_send_statuses_to_all, "pbft"),
    ],
}
# fmt: on

MUTANTS = (
    *mutants_of("progress", "bftkit.chain.protocol", _RULES),
    Mutant(
        "progress: a Raft leader builds before it knows what it inherits",
        "A new Raft leader first commits the blocks that it inherits.",
        "bftkit_raft.election:become_leader",
        rewriting("if entry.block)", "if False)"),
        fails(blocks.test_a_raft_leader_that_inherits_a_block_and_crashes_leaves_no_entry_that_halts_the_chain, 5),
    ),
    Mutant(
        "progress: a view that no quorum has reached is not timed",
        "An engine names no leader for the host to time until a quorum has reached the view.",
        "bftkit_pbft.state:State.leader",
        lambda original: property(lambda state: state.primary),
        fails(watchdog.test_a_liar_cannot_keep_a_validator_one_view_ahead),
    ),
)
