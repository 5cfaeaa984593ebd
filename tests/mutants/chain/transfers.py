"""The stalls that a simpler rule has caused on the way of blocks, snapshots, transactions and swap requests."""

from bftkit.chain.protocol.mempool.selection import Kind
from tests.chain import test_attacks as attacks, test_key_failures as key_failures
from tests.chain.progress import (
    test_hostile_sources as hostile,
    test_patient_attacks as patient,
)
from tests.chain.protocol.mempool import test_gossip as gossip, test_selector as selector
from tests.chain.protocol.sync import test_fetching as fetching, test_state_sync as sync
from tests.mutants.chain.rules import broken, by
from tests.mutants.runner import answering, doing_nothing

_FETCHER = "protocol.sync.fetching:Fetcher"
_CATCH_UP = "protocol.sync.catch_up:CatchUp"
_DOWNLOAD = "protocol.sync.state_sync:Download"


def _counting_every_request(original):
    return lambda fetcher, peers, less_urgent: original(fetcher, peers, ())


def _asking_only_peers_that_are_ahead(original):
    return lambda catch_up, height, is_voting: original(catch_up, height, is_voting=False)


def _never_overdue(original):
    return lambda catch_up, height, committed, is_voting: original(catch_up, -2, committed, is_voting=is_voting)


_FETCHING = (
    broken(
        "a peer without power is asked although a validator keeps the request busy",
        "protocol.sync.fetching:_lets_other_peer_lead",
        answering(False),
        fetching.test_a_peer_without_power_is_asked_although_a_validator_keeps_the_request_busy,
    ),
    broken(
        "a peer that has supplied nothing is asked too",
        "protocol.sync.fetching:_prefers_suppliers",
        answering(True),
        hostile.test_a_stranger_that_sends_each_block_just_in_time_does_not_hide_a_faster_peer,
    ),
    broken(
        "an only source cannot fill the window of others",
        "protocol.sync.fetching:_group_of",
        answering(frozenset()),
        hostile.test_the_only_source_of_pruned_blocks_does_not_keep_a_node_from_a_snapshot,
    ),
    broken(
        "less urgent requests are no load",
        f"{_FETCHER}._least_busy",
        _counting_every_request,
        hostile.test_two_sources_cannot_keep_a_request_by_making_a_correct_one_look_busy,
    ),
    broken(
        "a new source is asked soon",
        "protocol.sync.fetching:_moves_that_count",
        by(lambda asked, group: asked.moves),
        hostile.test_false_claims_on_an_idle_chain_do_not_delay_the_next_block,
    ),
    broken(
        "a late reply says little about other peers",
        f"{_FETCHER}._estimate_for_others",
        by(lambda fetcher, reply_ms: reply_ms),
        hostile.test_a_very_late_reply_does_not_let_its_sender_keep_the_next_request,
    ),
    broken(
        "an outage is no reply time",
        f"{_FETCHER}._time_after_loss",
        by(lambda fetcher, link, took_ms: took_ms),
        attacks.test_an_outage_does_not_lengthen_the_next_one,
    ),
    broken(
        "the window of requests shrinks on a full link",
        "protocol.sync.fetching:_has_queued",
        answering(False),
        fetching.test_pieces_do_not_delay_the_heartbeats_of_raft,
    ),
)

_CATCHING_UP = (
    broken(
        "level validators are asked for a final block's pieces",
        f"{_CATCH_UP}._piece_holders",
        _asking_only_peers_that_are_ahead,
        hostile.test_a_leader_cannot_keep_a_request_by_making_it_count_as_lost,
        "pbft",
        hostile.KeepsAllPayloads,
    ),
    broken(
        "a validator fetches the one block that it lacks",
        f"{_CATCH_UP}._lead",
        _never_overdue,
        fetching.test_a_validator_asks_for_the_one_block_that_it_lacks_once_the_votes_have_had_a_tick_to_arrive,
    ),
    broken(
        "only a newer snapshot replaces the current one",
        f"{_DOWNLOAD}._height_to_beat",
        answering(-1),
        sync.test_a_liar_that_withdraws_its_offers_does_not_switch_the_node_back_and_forth,
    ),
    broken(
        "the validators' snapshot replaces a named source's",
        f"{_DOWNLOAD}._is_more_genuine",
        answering(False),
        sync.test_a_named_source_that_withholds_its_snapshot_is_left_for_the_validators,
    ),
)

_TRANSACTIONS = (
    broken(
        "a validator's copy of a transaction stops no relay",
        "protocol.mempool.gossip:Gossip._is_relayed",
        by(lambda self, entry: entry.source == self._settings.key or entry.source not in self._informed),
        gossip.test_a_validator_that_sends_a_transaction_first_does_not_keep_it_from_the_leader,
        4,
    ),
    broken(
        "transactions that no block has taken are sent again",
        "protocol.mempool.gossip:Gossip._take_overdue",
        answering([]),
        gossip.test_a_transaction_outlives_the_pools_of_all_validators,
    ),
    broken(
        "a lost view casts suspicion on a selection",
        "protocol.mempool.selector:Selector.on_lost_view",
        doing_nothing,
        selector.test_a_transaction_that_only_the_other_validators_refuse_stops_no_chain,
        "pbft",
        True,
    ),
    broken(
        "the rotation begins the block after one that has left a sender out",
        "protocol.mempool.selector:Selector._opening_after",
        answering(Kind.BEST),
        selector.test_under_a_limit_on_gas_the_rotation_takes_one_place_in_every_other_block,
    ),
    broken(
        "what propose refuses by name leaves the pool",
        "protocol.leader.proposer:Proposer._drop_refused",
        doing_nothing,
        selector.test_a_refused_transaction_leaves_at_once_and_its_submitter_learns_why,
        None,
    ),
)

_SWAPS = (
    broken(
        "a swap request keeps its height while it waits for the key",
        "protocol.swap:SwapRequests._needs_new_height",
        answering(True),
        key_failures.test_a_swap_request_is_signed_although_blocks_come_faster_than_signatures,
    ),
    broken(
        "swap requests that a validator forwards count",
        "protocol.swap:SwapRequests.on_granted",
        doing_nothing,
        patient.test_a_swap_request_that_is_hidden_from_the_leader_does_not_depose_it,
        "pbft",
        "hotstuff",
    ),
)

MUTANTS = (*_FETCHING, *_CATCHING_UP, *_TRANSACTIONS, *_SWAPS)
