"""The stalls that a simpler rule for leaders, their terms or their timeout has caused."""

from types import SimpleNamespace

from msgspec.structs import replace

from bftkit.testing.simulator.strategies import Greedy, TakesBlocksBack, VoidReferences
from tests.chain import test_costs as costs
from tests.chain.progress import (
    test_absent_leaders as absent,
    test_patient_attacks as attacks,
    test_slow_settings as slow,
    test_terms as terms,
    test_watchdog as watchdog,
)
from tests.chain.protocol.leader import test_watchdog as lone
from tests.mutants.chain.rules import broken, by
from tests.mutants.runner import Mutant, answering, doing_nothing, fails
from tests.testing.template.simplex import simplex_spec

_WATCHDOG = "protocol.leader.watchdog:Watchdog"
_PACE = "protocol.leader.pace"
_CLOCK = watchdog.test_nothing_but_a_block_that_counts_restarts_the_clock
_SLOW_LINKS = watchdog.test_the_timeout_adapts_to_links_that_are_slower_than_it
_SILENT = watchdog.test_a_silent_validator_costs_the_same_in_every_rotation


def _suspecting_only_with_a_block(original):
    return lambda ordering: original(ordering) if ordering.requests() else None


def _always_due(original):
    def schedule_due_block(demand, state, epoch):
        original(demand, state, epoch)
        return demand.next_block_at(state)

    return schedule_due_block


def _restarting_the_clock_with_each_decision(original):
    def watch(self, state, epoch, *, can_take_block):
        position = epoch.ordering.progress.position
        if position != getattr(self, "seen_position", None):
            self.seen_position = position
            original(self, state, epoch, can_take_block=False)  # no block is due for a moment
        return original(self, state, epoch, can_take_block=can_take_block)

    return watch


def _forgetting_a_begun_block(original):
    def is_proposed(proposals):
        proposals._proposed = None
        return original(proposals)

    return is_proposed


def _skipping_any_view(original):
    def is_absent(self, state, ordering, *, is_block_due):
        in_first_view = SimpleNamespace(view=0, leader=ordering.leader, ordered=ordering.ordered, names_parents=False)
        return original(self, state, in_first_view, is_block_due=is_block_due)

    return is_absent


def _beginning_a_term_with_each_epoch(original):
    def on_new_epoch(self, state):
        original(self, replace(state, handoff=replace(state.handoff, serial=state.epoch)))

    return on_new_epoch


def _not_resuming(original):
    def construct(proposer, *parts):
        original(proposer, *parts)
        proposer.is_resuming = False

    return construct


def _ignoring_all(original):
    return lambda *arguments, **options: None


def _taking(extreme):
    return by(lambda votes, power: extreme([each.value for each in votes], default=0))


def _taking_equal_turns(original):
    return lambda handoff: original(replace(handoff, first_leader=handoff.serial % len(handoff.validators.keys)))


_A_LATE_LEADER = (
    broken(
        "a silent leader is suspected",
        "protocol.epoch.ordering:Ordering.suspect",
        doing_nothing,
        watchdog.test_a_transaction_replaces_the_silent_leader_of_an_idle_chain,
        "pbft",
    ),
    broken(
        "an engine without a block is told to replace its leader",
        "protocol.epoch.ordering:Ordering.suspect",
        _suspecting_only_with_a_block,
        watchdog.test_an_engine_that_rotates_by_itself_passes_a_silent_leader_although_no_other_has_a_block,
        simplex_spec(),
    ),
    broken(
        "no block is due without work",
        "protocol.leader.demand:Demand.schedule_due_block",
        _always_due,
        watchdog.test_a_light_validator_neither_grows_an_idle_chain_nor_deposes_its_leader,
        "pbft",
        Greedy,
    ),
    broken(
        "a void decision is no progress",
        f"{_WATCHDOG}.watch",
        _restarting_the_clock_with_each_decision,
        _CLOCK,
        "pbft",
        VoidReferences,
    ),
    broken(
        "a leader cannot take its block back",
        "protocol.epoch.proposals:Proposals.is_proposed",
        _forgetting_a_begun_block,
        _CLOCK,
        "pbft",
        TakesBlocksBack,
    ),
    broken(
        "void positions make a block due",
        "protocol.epoch.proposals:MAX_VOID_POSITIONS",
        by(10**9),
        attacks.test_a_leader_cannot_keep_the_engine_of_an_idle_chain_busy,
        "pbft",
    ),
    broken(
        "a disconnected leader is suspected at once",
        f"{_WATCHDOG}.is_absent",
        answering(False),
        costs.test_with_a_term_of_0_a_disconnected_validator_costs_at_most_a_fifth_of_the_rate,
        "pbft",
        0,
    ),
    broken(
        "views are not skipped without end",
        f"{_WATCHDOG}.is_absent",
        _skipping_any_view,
        attacks.test_cut_links_cannot_use_up_the_views_of_an_epoch,
    ),
    Mutant(
        "chain: a view that no quorum has reached is not timed",
        "An engine names no leader for the host to time until a quorum has reached the view.",
        "bftkit_pbft.state:State.leader",
        by(property(lambda state: state.primary)),
        fails(watchdog.test_a_liar_cannot_keep_a_validator_one_view_ahead),
    ),
)

_THE_TERM = (
    broken(
        "all validators watch the term",
        f"{_WATCHDOG}.is_grace_over",
        answering(False),
        terms.test_a_leader_with_prompt_blocks_cannot_live_on_the_block_interval,
    ),
    broken(
        "a term has a grace",
        f"{_WATCHDOG}.is_grace_over",
        by(lambda self, state: self.is_term_over()),
        terms.test_correct_leaders_end_their_terms_without_being_suspected,
        "pbft",
    ),
    broken(
        "no block sets the clock back after the term",
        f"{_WATCHDOG}.allowance_ms",
        by(lambda self: self.timeout_ms),
        attacks.test_a_leader_cannot_stretch_its_term_by_ordering_accepted_blocks_slowly,
    ),
    broken(
        "a change of stake does not restart the term",
        f"{_WATCHDOG}.on_new_epoch",
        _beginning_a_term_with_each_epoch,
        attacks.test_a_change_of_stake_does_not_cut_a_term_short_or_prolong_it,
    ),
    broken(
        "a restarted leader ends its term",
        "protocol.leader.proposer:Proposer.__init__",
        _not_resuming,
        attacks.test_a_restarted_leader_ends_its_term_before_the_others_would_refuse_its_block,
    ),
    broken(
        "turns go by power",
        "formats.handoff:Handoff.leaders",
        _taking_equal_turns,
        terms.test_a_light_validator_that_proposes_at_once_gets_no_transaction_of_a_quiet_chain,
        "pbft",
    ),
)

_THE_TIMEOUT = (
    broken("the timeout learns", f"{_PACE}:Pace.add", _ignoring_all, _SLOW_LINKS, "pbft", 400, 1),
    broken(
        "a stall lengthens the timeout only in steps",
        f"{_PACE}:MAX_STEP_TIMEOUTS",
        by(10**6),
        lone.test_a_long_stall_lengthens_the_timeout_without_limit_but_in_steps,
    ),
    broken("one leader does not lengthen the timeout", f"{_PACE}:_reached", _taking(max), _SILENT, "pbft"),
    broken(
        "Byzantine blocks alone do not keep the timeout short",
        f"{_PACE}:_reached",
        _taking(min),
        attacks.test_a_substitute_with_fast_blocks_does_not_keep_the_timeout_too_short_for_the_correct_leaders,
        "pbft",
    ),
    broken(
        "a call that is slow at one validator gets its time",
        "protocol.calls:Calls.own_limit_ms",
        answering(0),
        slow.test_a_validator_that_every_quorum_needs_gets_the_time_that_its_validate_has_needed,
    ),
    broken(
        "a leader that cannot lead is skipped",
        "protocol.peers:Peers.cannot_lead",
        answering(False),
        absent.test_a_leader_that_cannot_lead_costs_no_more_than_a_crashed_one,
        "pbft",
        absent.loses_its_signer,
    ),
    broken(
        "an abandoned block is recalled",
        "protocol.spreading.deliveries:Deliveries.tick",
        doing_nothing,
        slow.test_a_leader_stops_sending_its_block_when_it_is_replaced,
    ),
)

MUTANTS = (*_A_LATE_LEADER, *_THE_TERM, *_THE_TIMEOUT)
