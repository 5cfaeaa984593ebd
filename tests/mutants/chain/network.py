"""The security rules of the default transport, broken on purpose."""

from tests.chain.network import (
    test_budget as budget,
    test_closed_port as chain,
    test_node_keys as keys,
    test_protocol_number as protocol,
    test_tls as network,
)
from tests.chain.protocol import test_barrier
from tests.chain.protocol.health import test_health as health
from tests.mutants.chain.rows import mutants_of

_BARRIER = test_barrier.test_only_a_full_node_that_stays_without_a_quorum_fails_its_barriers
_CLIENT = network.test_a_client_cannot_impersonate
_CLOSED = network.test_a_closed_port_sends_a_stranger_no_byte
_REFUSAL = network.test_both_sides_report_a_refusal
_BOOK = network.test_a_node_keeps_only_the_newest_record_of_each_validator
_PLACES = network.test_strangers_take_neither_the_place_of_a_listed_key_nor_many_file_descriptors
_SEED = network.test_a_shared_seed_that_first_answers_with_the_node_itself_and_then_with_one_partner_gives_a_mesh
_FORWARDER = network.test_a_seed_that_forwards_to_a_validator_does_not_keep_or_disturb_its_link
_CHARGED = chain.test_the_work_for_a_peers_message_is_charged_to_its_budget
_LIGHT = budget.test_light_validators_share_a_bounded_time_and_a_correct_one_is_still_heard
_MOVING = network.test_stake_that_moves_through_many_keys_leaves_a_bounded_number_of_sockets
_QUOTA = network.test_light_validators_leave_half_of_a_low_limit_on_open_files_and_give_way_to_a_heavy_one
_NO_TIME = network.test_a_listed_key_gets_in_while_the_strangers_have_no_time_left

# fmt: off
MUTANTS = mutants_of("transport", "bftkit.chain", {
    "network.handshake": [
        ("another protocol is refused", "_check_protocol", "number != PROTOCOL_NUMBER", "False",
         protocol.test_a_client_and_a_server_each_name_the_peer_with_another_protocol, b"", "protocol 1"),
        ("a replacement is verified", "Identity._check_verdict", "self._check_record(replacement.record)", "pass",
         keys.test_only_a_newer_record_of_its_own_makes_a_node_sign_again, "forged"),
        ("a seed's connection gives way to a direct one", "Identity.connect", "address == record.address", "True",
         _FORWARDER),
        ("a peer's record is verified", "Identity._check_record", "not record.is_signed(self.network)", "False",
         _CLOSED, "forged record"),
        ("a knock is verified", "Identity.check", "if not verify(", "if False and verify(", _CLOSED, "copied record"),
        ("a client proves its node key", "Identity.accept", "if not verify(", "if False and verify(",
         _CLIENT, "copied knock"),
        ("a proof names the server's certificate", "proof_statement", "client, certificate,", "client,",
         _CLIENT, "relay"),
        ("a proof names the server's nonce", "proof_statement", "certificate, nonce)", "certificate)",
         _CLIENT, "replay"),
        ("a server's record names its certificate", "Identity.connect", "record.certificate != certificate",
         "False", network.test_a_server_cannot_impersonate),
        ("a second node with the same key is reported", "Identity._check_twin", '"own-key"', '""',
         _REFUSAL, 0, {}, ("own-key", "own-key")),
    ],
    "network.tls_stream": [
        ("a frame is bounded", "TlsStream.next_frame", "(limit if", "(1 << 32 if",
         network.test_an_oversized_or_unknown_frame_closes_the_connection, (0, network.LIMIT + 1)),
        ("a handshake is bounded", "TlsStream._read_until", "left -= self.read", "self.read",
         network.test_a_handshake_has_a_bounded_length),
        ("a server cannot send many certificates", "TlsStream._read_until", "MAX_STEP_BYTES", "8_192",
         budget.test_openssl_gets_no_chain_of_costly_certificates),
    ],
    "network.budget": [
        ("handshakes are bounded", "Budget.take_place", "len(rivals) >= self.places", "False", _PLACES),
        ("all sockets are bounded", "SocketQuota._make_room", "> self._limit:", "< 0:",
         _QUOTA, "handshakes"),
        ("a light validator's socket gives way", "SocketQuota._make_room", "holders[each].share", "0",
         _QUOTA, "dials"),
        ("a stalled handshake loses its place", "Budget.take_place", "perf_counter() <", "0 <",
         network.test_stalled_handshakes_give_way_to_a_new_stranger),
        ("reading is charged", "Budget.__exit__", "self._clock() - self._began.pop()", "0",
         budget.test_work_is_charged_and_only_a_borrower_is_spared_the_pauses_of_its_thread, True),
        ("a loan is charged to the lender", "Budget.wait", "self._lender.spend(SLICE_S)", "pass",
         budget.test_a_lender_pays_the_debt_of_its_borrower),
    ],
    "network.listener": [
        ("silent sockets are bounded", "accept_knocks", "len(waiting) > budget.places", "False", _PLACES),
        ("accepting takes only a share", "accept_knocks", "spent / share - spent", "0",
         budget.test_forged_knocks_take_only_a_share_and_a_validator_behind_them_gets_in),
        ("accepting gets its share of a busy event loop", "accept_knocks", "began - behind_since", "0",
         budget.test_a_busy_node_refuses_a_full_backlog_before_a_client_behind_it_gives_up),
    ],
    "network.connection": [
        ("unread messages are bounded", "Connection._read", "self.unread_bytes < window", "True",
         network.test_peers_take_turns_and_their_unread_messages_are_bounded),
        ("a slice ends between two frames", "Connection._read", " and perf_counter() < end", "",
         budget.test_a_slice_ends_between_two_frames),
        ("reading stops without credit", "Connection.run", "stream.budget.has_credit() and ", "", _NO_TIME),
        ("a closed connection holds no buffer", "Connection.close", "stream.release()", "stream.unsent.clear()",
         network.test_a_closed_connection_frees_its_buffers_without_the_garbage_collector),
    ],
    "validator": [
        ("a peer pays for a worker's time", "Validator._on_worked", "each[1]", "0",
         chain.test_the_time_of_a_worker_is_charged_to_the_sender),
        ("a peer pays for admit", "Validator._after_turn", "self._outboxes.charge(*", "(",
         chain.test_a_stranger_pays_for_admit, "plain"),
    ],
    "network.outboxes": [
        ("a peer pays for its replies", "Outboxes._reply", "charge(serve.peer", "charge(b''",
         _CHARGED, 7, chain.FetchBlocks(1)),
        ("a reply waits for its peer's credit", "Outboxes._reply", "self._wait_for_credit is not None", "False",
         chain.test_queued_requests_are_not_read_from_the_disk_while_their_peer_has_no_credit, 7),
    ],
    "network.tls": [
        ("a port is closed by default", "TlsTransport._on_knock", "not self._is_public", "False",
         _CLOSED, "unlisted key"),
        ("an admitted key has its own budget", "TlsTransport._on_knock", "[(own, is_direct), *budgets]", "budgets",
         _PLACES),
        ("a seed's knocks take no place of a direct dial", "TlsTransport._on_knock",
         "knock.address == self._identity.record.address", "True",
         network.test_new_knocks_that_the_seeds_of_a_key_pass_on_do_not_keep_it_out, b""),
        ("a copied knock takes no place of its key", "TlsTransport._on_knock", "> own.knocks[is_direct]",
         "> (0, 0)", network.test_copies_of_a_knock_do_not_keep_its_key_out),
        ("a removed key is disconnected", "TlsTransport._review", "if self._is_public else 0", "",
         network.test_a_listed_key_is_admitted_until_it_is_removed),
        ("a former validator is admitted for a while", "TlsTransport._review", "self._former, [", "[",
         network.test_a_former_validator_stays_connected_for_a_while),
        ("former validators are bounded", "TlsTransport.set_validators", "[-MAX_MEMBERS:]", "", _MOVING),
        ("a key that is no longer admitted loses its handshakes", "TlsTransport._review", "old.keys() - known", "()",
         _MOVING),
        ("a former validator is no longer dialled", "TlsTransport._review", "target not in targets", "False", _MOVING),
        ("a node talks to the nodes at its seeds", "TlsTransport._review",
         " | dialled.intersection(self._seeds.values())", "",
         network.test_a_node_that_knows_only_old_validators_reaches_the_new_ones_through_its_seed),
        ("a seed is dialled again while validators are missing", "TlsTransport._targets", "(lacks_validators and",
         "(False and", _SEED),
        ("a peer's record causes no lookup", "TlsTransport._dial", "] if expected", "] if False",
         network.test_a_peers_record_causes_no_lookup_and_cannot_stop_a_node, "silent.test:1"),
        ("the newest record wins", "TlsTransport._learn", "record.serial >", "record.serial !=", _BOOK),
        ("gossip is verified", "TlsTransport._learn", "not record.is_signed(self._network)", "False",
         network.test_a_forged_record_closes_the_connection),
        ("a peer pays for its messages", "TlsTransport.charge", "self._budgets.get(peer, self._strangers)",
         "self._strangers", _CHARGED, 7, chain.Status(0)),
        ("shares follow power", "TlsTransport.set_validators", "power / total", "1 / len(powers)", _LIGHT),
        ("a dial waits behind no stranger", "TlsTransport._dial", "self._budgets.get(target)",
         "self._strangers", network.test_a_node_dials_while_the_strangers_have_no_time_left, True),
        ("a seed pays for its earlier dials", "TlsTransport._review", "old.get(seed) or ", "",
         budget.test_the_dials_of_a_seed_have_one_budget_and_the_seeds_divide_one_share),
        ("an old node key is refused", "TlsTransport._replacement_of", "not newest.replaces(record)", "True",
         keys.test_an_old_node_key_is_disconnected_and_stays_refused_after_restarts, 1),
        ("a newer record from a peer disconnects the old key", "TlsTransport._learn", "if key in self._connections",
         "if False", keys.test_a_node_that_hears_of_the_newer_record_from_another_disconnects_the_old_key),
        ("a record is checked again after its handshake", "TlsTransport._run",
         "self._replacement_of(session.record) is not None", "False",
         keys.test_a_handshake_that_began_before_the_replacement_gives_no_connection),
        ("a displaced node gives way", "TlsTransport._on_replaced", "self._has_connected and", "False and",
         keys.test_of_two_nodes_with_one_key_the_earlier_says_why_it_has_lost_and_returns_later),
        ("a relay prefers its seeds", "TlsTransport._review", "(key not in dialled, key not in known)", "0",
         network.test_a_relay_lists_its_seed_and_its_listed_keys_before_older_strangers),
    ],
    "protocol.barrier": [
        ("a full node has time to dial before a barrier fails", "Barriers.obstacle", "self._isolated_ms <=", "0 >",
         _BARRIER, False),
        ("a barrier fails on a full node without a quorum", "Barriers.tick", "if is_isolated", "if False",
         _BARRIER, False),
        ("a validator's barrier waits for a quorum", "Barriers.obstacle", " or key in validators", "", _BARRIER, True),
    ],
    "protocol.status": [
        ("a validator reports no stranger's claim", "_what_is_missing", "or not is_validator", "or True",
         health.test_a_validator_without_a_quorum_does_not_wait_for_a_stranger),
        ("one peer cannot feign a halt", "_what_is_missing", "chain_height >= height", "True",
         health.test_one_liar_does_not_make_an_idle_chain_look_halted, 0),
    ],
})
# fmt: on
