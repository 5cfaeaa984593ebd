"""The security rules of the default transport, broken on purpose."""

from tests.chain.network import test_tls as network
from tests.mutants.chain.rows import mutants_of

_CLIENT = network.test_a_client_cannot_impersonate
_MISMATCH = network.test_both_sides_report_a_mismatch
_BOOK = network.test_the_book_keeps_the_newest_record_of_every_validator

# fmt: off
MUTANTS = mutants_of("transport", "bftkit.chain.network", {
    "handshake": [
        ("a seed's connection gives way to a direct one", "Identity.connect", "address in (None, hello.record.address)",
         "True", network.test_a_seed_that_forwards_to_a_validator_does_not_keep_its_link),
        ("a peer's record is verified", "Identity._check", "not hello.record.is_signed(self.network)", "False",
         _CLIENT, "forged record"),
        ("a client proves its node key", "Identity.accept", "not verify(hello.record.node_key, statement, hello.proof)",
         "False", _CLIENT, "copied record"),
        ("a proof names the server's certificate", "proof_statement", "client, certificate,", "client,",
         _CLIENT, "relay"),
        ("a proof names the server's nonce", "Identity.accept", "self.record.certificate, nonce)",
         "self.record.certificate, hello.nonce)", _CLIENT, "replay"),
        ("a server's record names its certificate", "Identity.connect", "hello.record.certificate != certificate",
         "False", network.test_a_server_cannot_impersonate),
        ("only the expected server gets a proof", "Identity.connect", "if expected not in", "if None not in",
         network.test_advertising_the_address_of_another_node_does_not_cut_its_connections),
        ("another network is reported", "Identity._check", "hello.network != self.network", "False",
         _MISMATCH, "other-network"),
    ],
    "address_book": [
        ("the newest record wins", "AddressBook.is_new", "record.serial >", "record.serial !=", _BOOK),
        ("a validator's record is never evicted", "AddressBook.add", "self.select(are_validators=False)",
         "list(self.records.values())", _BOOK),
    ],
    "connection": [
        ("a frame is bounded", "Connection._parse", "self._inbox.max_message_bytes if", "1 << 32 if",
         network.test_an_oversized_or_unknown_frame_closes_the_connection, (0, network.LIMIT + 1)),
        ("large messages of strangers share bounded memory", "Inbox.reserve", "[: self._slots]", "",
         network.test_large_messages_of_strangers_wait_for_each_other_but_delay_no_validator),
        ("unread messages are bounded", "Connection._parse", "self._unread_bytes < WINDOW_BYTES", "True",
         network.test_validators_take_turns_and_get_most_of_them),
        ("validators get most turns", "Inbox.add", "if connection.is_validator", "if False",
         network.test_validators_take_turns_and_get_most_of_them),
    ],
    "tls": [
        ("a second node with the same key is reported", "TlsTransport._is_expected", '"own-key"', '""',
         _MISMATCH, "own-key"),
        ("gossip is verified", "TlsTransport._on_gossip", "not record.is_signed(self._network)", "False",
         network.test_a_forged_record_closes_the_connection),
        ("an earlier run displaces no connection", "TlsTransport._run",
         "self._rank(rival.session) > self._rank(connection.session)", "False",
         network.test_a_restarted_peer_replaces_its_connection_but_an_earlier_run_does_not),
        ("a node that syncs dials full nodes", "TlsTransport._targets", "(len(validators), OUTBOUND_OTHERS)",
         "(len(validators), 0)", network.test_a_node_dials_all_validators_only_while_it_syncs),
        ("handshakes are bounded", "TlsTransport._accept", "len(self._handshakes) >= MAX_HANDSHAKES", "False",
         network.test_idle_sockets_do_not_keep_a_validator_out),
        ("a stranger evicts no validator", "TlsTransport._evict_others", " if not each.is_validator", "",
         network.test_strangers_displace_neither_a_validator_nor_an_established_full_node),
    ],
})
# fmt: on
