"""The rules for fetching proposals, blocks and snapshots, broken on purpose."""

from bftkit.chain import StateSync
from bftkit.testing.simulator.strategies import NamesDecoys
from tests.chain import test_attacks as attacks
from tests.chain.progress import test_hostile_sources as hostile, test_open_blocks as blocks
from tests.chain.protocol import (
    test_execution as execution,
    test_fetching as fetching,
    test_machine as machine,
    test_state_sync as sync,
)
from tests.chain.protocol.consensus import test_proposals as proposals
from tests.mutants.chain.rows import mutants_of

_FALSE = machine.test_a_fetched_block_must_be_certified
_FORGED = sync.test_a_forged_offer_is_not_downloaded
_CHANGE = sync.test_a_forged_change_of_the_validators_is_not_followed
_NAMED = sync.test_a_false_snapshot_of_a_named_source_only_delays
_PIECES = fetching.test_a_long_proposal_is_judged_only_when_all_its_pieces_have_come_from_the_leader
_LOST = fetching.test_a_request_is_repeated_only_when_a_later_message_shows_that_it_is_lost
_KEEPS = hostile.test_a_leader_cannot_keep_a_request_by_making_it_count_as_lost
_REUSED = fetching.test_the_pieces_of_a_proposal_are_not_fetched_again
_STRANGERS = machine.test_a_full_node_finds_its_only_source_among_strangers_and_then_stays_with_it
_ONE_BLOCK = blocks.test_a_strangers_false_height_does_not_keep_a_validator_from_fetching_the_one_block_that_it_lacks
_REACHED = sync.test_a_snapshot_that_the_stored_blocks_have_reached_is_dropped_and_not_chosen_again
_KEPT = sync.test_a_node_that_may_not_sync_by_itself_keeps_its_state_until_its_operator_names_a_header

# fmt: off
_RULES = {
    "protocol.fetching": [
        ("sources are drawn by power", "Fetcher.draw", "validators.by_power(validators.keys, period)",
         "validators.keys", proposals.test_a_missing_block_is_requested_from_the_leader_and_then_by_power),
        ("a peer without power gets a turn", "Fetcher.draw", "int(period % 4 == 0)", "0",
         fetching.test_a_peer_without_power_gets_a_turn_although_a_validator_keeps_the_request_busy),
        ("the oldest peer gets a turn", "Fetcher.draw", "if period % 3:", "if True:", _STRANGERS, True, 500, 3),
        ("a peer that has supplied nothing gets a turn", "Fetcher.draw", "if period % 5:", "if True:",
         hostile.test_a_stranger_that_sends_each_block_just_in_time_does_not_hide_a_faster_peer),
        ("an only source cannot fill the window of others", "Fetcher.fetch", "frozenset(sources)", "frozenset()",
         hostile.test_the_only_source_of_pruned_blocks_does_not_keep_a_node_from_a_snapshot),
        ("less urgent requests are no load", "Fetcher.fetch", "self._load(peer, later)", "self._load(peer)",
         hostile.test_two_sources_cannot_keep_a_request_by_making_a_correct_one_look_busy),
        ("a new source is asked soon", "Fetcher.fetch", " * (group <= asked[2])", "",
         hostile.test_false_claims_on_an_idle_chain_do_not_delay_the_next_block),
        ("a late reply says little about other peers", "Fetcher.on_reply", "<< MAX_DOUBLINGS", "<< 60",
         hostile.test_a_very_late_reply_does_not_let_its_sender_keep_the_next_request),
        ("a request moves when it is late", "Fetcher.fetch", "not self._load(peer)", "False",
         fetching.test_a_faulty_source_costs_little_time, "is silent"),
        ("a request is with one peer", "Fetcher.fetch", "context.tick_ms << moves", "0",
         fetching.test_a_request_is_with_one_peer_until_that_peer_is_late),
        ("the window shrinks on a full link", "Fetcher.on_reply", "took_ms <= link.fastest_ms", "0 <= link.fastest_ms",
         fetching.test_pieces_do_not_delay_the_heartbeats_of_raft),
        ("a burst is no queue", "Fetcher.on_reply", "self._prompt_at + link.fastest_ms", "0",
         fetching.test_the_pieces_of_a_block_fill_a_long_link),
        ("a lost request is repeated", "Fetcher.on_heard", "link.owed = {}", "pass", _LOST),
        ("a slow request is not repeated", "Fetcher.tick", "if key not in present", "", _LOST),
        ("an outage is no reply time", "Fetcher.on_reply", "self._patience_ms(link))", "10**9)",
         attacks.test_an_outage_does_not_lengthen_the_next_one),
        ("a peer that lacks something is not asked at once", "Fetcher.on_reply", "link.lacks.add(request)", "pass",
         fetching.test_a_peer_that_lacks_what_it_claims_is_asked_once_in_a_tick),
        ("pieces that no block needs are dropped", "Fetcher.keep", "if key in needed}", "}", _PIECES),
        ("a whole block lends its pieces", "Fetcher.borrow", "in whole if missing", "in () if missing",
         _REUSED, "proposal", 3),
    ],
    "protocol.consensus.proposals": [
        ("a detached block is not judged", "Proposals._unaccepted", "not is_detached(candidate.block)", "True",
         _PIECES),
        ("a detached block is not accepted", "Proposals.judge", " or is_detached(candidate.block)", "",
         proposals.test_a_verdict_does_not_apply_to_a_copy_of_the_block_without_its_payload),
        ("only a needed block is assembled", "Proposals.attach", "self._targets()", "self.candidates",
         fetching.test_a_block_that_nothing_needs_is_not_assembled_from_known_pieces),
        ("an ordered block is fetched before all others", "Proposals.wants", "self._wants(decided, None, fetcher) or ",
         "", hostile.test_a_leader_that_starves_one_validator_does_not_halt_the_chain, "pbft", NamesDecoys),
        ("the leader is not asked first for an ordered block", "Proposals.wants", "decided, None",
         "decided, self.ordering.leader", _KEEPS, "pbft", hostile.KeepsProposals),
        ("joined pieces match their header", "Proposals.attach", "fetcher.has_right_lengths(block)", "True",
         fetching.test_pieces_of_other_lengths_make_no_block),
        ("a payload beyond the limit is not fetched", "Proposals.add", ">= context.max_payload_bytes", "< 0",
         fetching.test_a_payload_beyond_the_limit_is_not_fetched),
    ],
    "protocol.machine": [
        ("a detached block is not stored", "Machine._advance", " or is_detached(candidate.block)", "",
         fetching.test_a_certificate_does_not_make_a_block_final_without_its_payload),
        ("a validator that is behind hears a large set", "Machine._on_status", "status.height + depth < state.height",
         "False", sync.test_a_key_that_has_got_power_in_a_large_set_hears_enough_validators_to_sync),
        ("only validators get the pieces of open blocks", "Machine._on_fetch", " and is_validator", "",
         fetching.test_a_validator_serves_the_pieces_of_an_open_block_only_to_validators),
    ],
    "protocol.peers": [
        ("a level validator asks no stranger again", "Peers.holders", "and self.is_latest(height - 1)", "and False",
         attacks.test_a_level_validator_stops_asking_a_stranger_that_it_has_asked_before),
    ],
    "protocol.catch_up": [
        ("level validators are asked for a final block's pieces", "CatchUp.wants", "0 if is_voting else 1", "1",
         _KEEPS, "hotstuff", hostile.KeepsAllPayloads),
        ("a fetched block has a certificate", "CatchUp._on_blocks", "problem = certificate_problem(",
         "problem = None and certificate_problem(", _FALSE, "too few votes"),
        ("a fetched certificate is for its block", "CatchUp._on_blocks", "!= (block.height, block.hash)", "is None",
         _FALSE, "another block's certificate"),
        ("a fetched block matches its header", "CatchUp._on_blocks", "not is_consistent(block)", "False",
         _FALSE, "another payload"),
        ("a fetched block continues the chain", "CatchUp._on_blocks", "state.certificate.block_hash",
         "block.header.parent_hash", _FALSE, "another parent"),
        ("a piece has its hash", "CatchUp.on_reply", ".digest() == reply.request.digest", "", _PIECES),
        ("few pieces are in memory", "CatchUp.detached", "room > 0", "True",
         fetching.test_the_pieces_of_final_blocks_in_memory_are_bounded),
        ("few payloads are assembled at once", "CatchUp.take", " and room > 0", "",
         hostile.test_blocks_that_repeat_one_piece_are_not_all_assembled_at_once),
        ("blocks are fetched no faster than they are executed", "CatchUp.wants", "committed + 1 >= state.height",
         "True", execution.test_blocks_do_not_pile_up_in_memory_for_a_slow_application),
        ("a validator fetches the one block that it lacks", "CatchUp.wants",
         " and state.height != self._overdue_height", "", _ONE_BLOCK, "pbft"),
        ("a slow source of blocks does not prevent state sync", "CatchUp._is_stranded", ".includes_correct(pruned)",
         " is None", sync.test_a_liar_that_keeps_the_blocks_and_sends_one_now_and_then_does_not_keep_the_node_behind),
        ("new validators can report the pruning", "CatchUp._is_stranded", "(is_stuck and", "(False and",
         sync.test_it_follows_the_changes_although_all_validators_that_it_knew_have_left_and_keeps_them),
        ("one claim of pruning is no proof", "CatchUp._is_stranded", "(is_stuck and", "(True or",
         sync.test_a_liar_that_claims_to_have_pruned_causes_no_search),
        ("an archive keeps its blocks", "CatchUp.why_no_snapshot", "<= context.genesis.initial_height", "< 0",
         sync.test_a_node_that_has_kept_all_blocks_gives_them_up_only_if_its_operator_has_configured_state_sync, None),
        ("an operator can forbid a second sync", "CatchUp.why_no_snapshot", "context.state_sync.automatic", "True",
         _KEPT, StateSync(automatic=False), "is not automatic"),
    ],
    "protocol.state_sync": [
        ("a third of the power offers a snapshot", "Download._is_supported", "validators.includes_correct(keys)",
         "bool(keys)", sync.test_a_snapshot_that_less_than_a_third_offers_is_not_downloaded, sync.LIAR),
        ("a correct validator stands for a snapshot's result", "Download._is_supported",
         "validators.includes_correct([*keys, *snapshot.offer.certificate.signers])", "True",
         sync.test_a_named_source_cannot_date_a_forged_result_back_before_a_change),
        ("a state is given up only for pruned blocks", "Download._is_supported", "self._own_height + 1", "-1",
         sync.test_a_node_keeps_its_state_if_the_validators_that_offer_a_snapshot_still_have_its_next_block),
        ("a snapshot is above the stored blocks", "Download.advance", "max(self._lowest, height + 1)", "self._lowest",
         sync.test_a_void_state_is_never_used_although_a_source_then_offers_a_snapshot_that_the_node_has_passed),
        ("a snapshot that the blocks have reached is dropped", "Download.advance", "self._drop_current()", "pass",
         _REACHED),
        ("an offer that the blocks have reached is dropped", "Download.advance", "each.state.height > height", "True",
         _REACHED),
        ("a named source alone does not take a validator's state", "Download._may_give_up_state",
         "validators.includes_correct(pruned)", "bool(pruned)",
         sync.test_a_named_source_cannot_take_the_state_of_a_validator_that_can_get_its_blocks),
        ("a snapshot needs its next block", "Download._is_supported", " <= height + 1", "",
         sync.test_a_download_that_the_pruning_overtakes_continues_with_a_newer_snapshot_and_keeps_its_chunks, False),
        ("a failed snapshot is not chosen at once", "Download._is_supported", " or snapshot.name in self._failed", "",
         _NAMED, False, "garbage"),
        ("only a newer snapshot replaces the current one", "Download._choose", "> lowest", "> -1",
         sync.test_a_liar_that_withdraws_its_offers_does_not_switch_the_node_back_and_forth),
        ("the validators' snapshot replaces a named source's", "Download._choose", "is_genuine > self._is_genuine",
         "False", sync.test_a_named_source_that_withholds_its_snapshot_is_left_for_the_validators),
        ("a change has a certificate", "Download.on_changes", "or certificate_problem(", "or None and (",
         _CHANGE, "result"),
        ("a change's certificate is for its header", "Download.on_changes", "!= (header.height, header.hash)",
         "is None", _CHANGE, "header"),
        ("a change follows the trusted header", "Download.on_changes", "result.height < self._since", "False",
         _CHANGE, "older"),
        ("a snapshot is bounded", "Download._verified", "> self._settings.max_bytes", "< 0",
         _FORGED, "exceed max_bytes"),
        ("the chunks are bounded", "Download.on_piece", "len(data) > self._room", "False",
         sync.test_a_named_source_cannot_send_more_than_it_has_offered),
        ("an offer's certificate is for its header", "Download._verified", "certificate.block_hash", "block.hash",
         _FORGED, "for another block"),
        ("the consensus state is certified", "Download._verified", "!= certificate.result.state_hash", "is None",
         _FORGED, "not match its certificate"),
        ("a consensus state brings no votes", "Download._verified", "state.certificate.votes or ", "",
         _FORGED, "consensus state does not"),
        ("an offer's block matches its header", "Download._verified", "not is_consistent(block)", "False",
         _FORGED, "block does not match its header"),
        ("an offer's votes are verified", "Download._verified", "context.verify", "lambda *_: True",
         _FORGED, "signature of"),
        ("a snapshot is not below the trusted header", "Download._verified", "block.height <= self._lowest", "False",
         sync.test_a_snapshot_below_the_trusted_header_is_refused_because_former_validators_could_continue_it),
        ("the trusted validators are the header's", "Download._trust", "!= header.validators_hash", "is None",
         _FORGED, "not the validators of header"),
        ("the trusted header has its hash", "Download._trust", "self._settings.trusted_hash)", "header.hash)",
         _FORGED, "another hash than trusted_hash"),
        ("trust expires", "Download.tick", "raise TrustExpired", "TrustExpired",
         sync.test_an_expired_header_stops_the_node),
        ("a node's own validators expire", "Download.__init__", "state.height + 1, state.time_ms",
         "state.height + 1, 1 << 60",
         _KEPT, StateSync(trust_period_s=1), "the trust period"),
    ],
}
# fmt: on

MUTANTS = mutants_of("chain", "bftkit.chain", _RULES)
