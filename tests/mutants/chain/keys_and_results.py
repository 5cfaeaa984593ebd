"""The rules for a signer's seat, a lost log, committed results and fresh reads, broken on purpose."""

from tests.chain.keys.signer import test_seats as seats, test_simulated as signer
from tests.chain.protocol import test_barrier as barrier, test_execution as execution, test_machine as machine
from tests.chain.protocol.key import (
    test_abstention as abstention,
    test_lost_logs as lost_logs,
    test_wrong_directory as wrong_directory,
)
from tests.chain.protocol.sync import test_fetching as fetching, test_repair as repair
from tests.mutants.chain.rules import broken, by
from tests.mutants.runner import answering, doing_nothing

_ABSTENTION = "protocol.key.abstention:Abstention"


def _counting_any_answer(original):
    return lambda answers, height, validators: original(dict.fromkeys(answers, 0), height, validators)


def _trusting_any_certificate(original):
    return lambda copy, trusted, settings: original(copy, copy.final.certificate.result, settings)


def _believing_one_answer(answers, height, validators):
    return any(signed <= height for signed in answers.values())


def _taking_all_for_level(original):
    return lambda inquiry, own_height: original(inquiry, 10**15)


def _content_with_one_answer(original):
    return lambda inquiry, state, peers: 0 if inquiry._level_peers(state.height) else original(inquiry, state, peers)


def _always_online(original):
    return lambda inquiry, *, is_online: original(inquiry, is_online=True)


def _taking_the_seat_at_once(original):
    def on_signer(node, *answer):
        node._may_take_seat = True
        original(node, *answer)

    return on_signer


_SEATS = (
    broken(
        "a takeover of the signer is a lost log",
        "protocol.key.seat:Seat.is_foreign",
        answering(False),
        seats.test_twins_that_start_together_stop_no_other_validator,
        "raft",
        0,
    ),
    broken(
        "a node with a lost log leaves the seat to one that the chain needs",
        f"{_ABSTENTION}.on_signer",
        _taking_the_seat_at_once,
        wrong_directory.test_a_standby_leaves_the_signer_to_a_needed_validator_that_is_not_in_the_genesis,
    ),
    broken(
        "a message waits until the signer knows of its step",
        "protocol.key.seat:Seat.has_noted",
        answering(True),
        seats.test_a_copy_of_a_running_node_and_its_original_do_not_both_speak_in_an_engine,
    ),
    broken(
        "an epoch needs the signer's grant",
        f"{_ABSTENTION}._lacks_grant",
        answering(False),
        seats.test_a_standby_takes_over_from_a_node_that_is_cut_off_from_the_signer,
        "raft",
        "empty",
    ),
)

_LOST_LOGS = (
    broken(
        "a log is compared with its signer",
        f"{_ABSTENTION}._is_older_than_signer",
        answering(False),
        abstention.test_a_log_that_lacks_only_steps_which_its_signer_has_noted_is_lost,
    ),
    broken(
        "a start waits for the blocks that a quorum reports",
        "protocol.key.inquiry:Inquiry._level_peers",
        _taking_all_for_level,
        lost_logs.test_the_engine_waits_for_the_blocks_that_a_quorum_reports_but_not_for_those_of_a_liar,
    ),
    broken(
        "a sole quorum listens on after the first answer",
        "protocol.key.inquiry:Inquiry._wait_alone_ms",
        _content_with_one_answer,
        lost_logs.test_a_peer_that_is_set_back_with_the_founder_does_not_end_its_wait,
    ),
    broken(
        "a sole quorum does not count the time before it can connect",
        "protocol.key.inquiry:Inquiry.tick",
        _always_online,
        lost_logs.test_the_wait_of_a_lone_validator_omits_the_time_in_which_it_could_hear_nobody,
        "offline",
    ),
    broken(
        "final blocks are searched for the key's own votes",
        f"{_ABSTENTION}.on_blocks",
        doing_nothing,
        lost_logs.test_a_running_validator_stops_signing_at_a_block_with_its_twins_vote,
    ),
    broken(
        "a sole quorum looks for its vote in the next change of the validators",
        f"{_ABSTENTION}.wants",
        answering([]),
        lost_logs.test_an_emptied_founder_learns_of_its_votes_from_peers_that_have_pruned_them,
        (1, 1, 1, 1),
    ),
    broken(
        "peers cannot shorten an abstention",
        f"{_ABSTENTION}._highest_possible_vote",
        by(lambda abstention, barrier_height: barrier_height + 1),
        lost_logs.test_peers_cannot_shorten_the_abstention_below_the_vote_that_has_caused_it,
    ),
)

_RESULTS = (
    broken(
        "a commit needs a certificate for the application's own result",
        "protocol.execution:divergence",
        answering(None),
        execution.test_a_faulty_engine_stops_the_node_with_nothing_committed_and_a_restart_repairs_it,
    ),
    broken(
        "a fetched block is certified",
        "protocol.sync.catch_up:finality_problem",
        answering(None),
        machine.test_a_fetched_block_must_be_certified,
        "too few votes",
    ),
    broken(
        "only a block with the trusted result replaces a stored one",
        "protocol.sync.repair:verify_copy",
        _trusting_any_certificate,
        repair.test_only_a_verified_copy_replaces_a_stored_block,
        "a certified fork",
    ),
    broken(
        "only a certified header replaces a stored change of the validators",
        "protocol.sync.repair:change_problem",
        answering(None),
        repair.test_a_forged_header_does_not_replace_a_pruned_one,
    ),
    broken(
        "a fetched piece has its hash",
        "protocol.sync.catch_up:is_requested_piece",
        answering(True),
        fetching.test_a_long_proposal_is_judged_only_when_all_its_pieces_have_come_from_the_leader,
    ),
)

_READS = (
    broken(
        "a barrier needs the answers of a quorum",
        "protocol.barrier:has_passed",
        by(_believing_one_answer),
        barrier.test_a_barrier_needs_the_answers_of_a_quorum,
    ),
    broken(
        "a barrier waits for the blocks that the answers name",
        "protocol.barrier:has_passed",
        _counting_any_answer,
        barrier.test_a_low_lie_is_outvoted,
    ),
    broken(
        "a validator with a signer answers a barrier with the signer's height",
        "protocol.barrier:Barriers._needs_signer",
        by(False),
        signer.test_a_barrier_is_answered_with_the_height_that_the_signer_reports_after_the_question,
    ),
)

MUTANTS = (*_SEATS, *_LOST_LOGS, *_RESULTS, *_READS)
