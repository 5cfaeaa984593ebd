"""The gateway's guard, broken on purpose."""

import anyio

from tests.mutants.runner import Mutant, fails, rewriting
from tests.web import test_connections as connections, test_guard as guard, test_server as server

_ADMIT = "bftkit.web.guard:Guard.admit"
_LOCAL = fails(guard.test_only_this_machine_reads_without_a_token_and_never_writes)


def _on_uvloop(test, *arguments):
    anyio.run(test, *arguments, backend_options={"use_uvloop": True})


MUTANTS = (
    Mutant(
        "gateway: a token waits behind a flood",
        "A flood through a proxy does not lock out the proxy's other users.",
        "bftkit.web.connections:ConnectionTable._turn",
        rewriting("self._user_in(unparsed())", "None"),
        fails(connections.test_a_token_or_a_probe_overtakes_a_costly_flood_from_its_own_address),
    ),
    Mutant(
        "gateway: a flood evicts the smallest owner",
        "A flood of connections displaces only its own.",
        "bftkit.web.connections:_Owners.oldest_of_largest",
        rewriting("max(", "min("),
        fails(connections.test_no_flood_evicts_a_modest_address_or_user),
    ),
    Mutant(
        "gateway: anonymous connections do not take turns",
        "The delay that a flood causes does not grow with its connections.",
        "bftkit.web.peer_socket:PeerSocket.pause",
        rewriting("self.turn is None or self.is_lost", "True"),
        fails(_on_uvloop, connections.test_few_anonymous_connections_are_parsed_in_one_iteration, "pipelining"),
    ),
    Mutant(
        "gateway: a reset behind data is missed",
        "A connection that its peer has reset no longer counts against the limit.",
        "bftkit.web.peer_socket:_Readability.wait",
        rewriting("elif self._is_readable():", "elif False:"),
        fails(_on_uvloop, server.test_a_reset_behind_data_frees_the_connection, b"G"),
    ),
    Mutant(
        "gateway: any run of whitespace is parsed",
        "No header takes quadratic time to reject.",
        "bftkit.web.request_parser:_is_slow_to_parse",
        rewriting("or _LONG_BLANK in framing.translate(_TO_SPACES)", ""),
        fails(_on_uvloop, server.test_a_further_request_is_answered_only_if_its_start_is_unambiguous, "a blank header"),
    ),
    Mutant(
        "gateway: any name is served",
        "A page whose name resolves to this machine reads nothing.",
        _ADMIT,
        rewriting("host_key(host) not in self._hosts and", "False and"),
        fails(guard.test_another_name_is_refused),
    ),
    Mutant(
        "gateway: any site may call",
        "A page of another site opens no WebSocket to the gateway.",
        _ADMIT,
        rewriting("if origin is not None and", "if False and"),
        fails(guard.test_another_site_is_refused),
    ),
    Mutant(
        "gateway: other machines read without a token",
        "Only loopback reads without a token.",
        _ADMIT,
        rewriting("is_loopback(peer)", "True"),
        _LOCAL,
    ),
    Mutant(
        "gateway: an image of another site reads without a token",
        "A page of another site has no query answered.",
        _ADMIT,
        rewriting("or is_embedded ", ""),
        fails(guard.test_an_image_or_script_of_another_site_reads_nothing),
    ),
    Mutant(
        "gateway: peers without a token take the places of tokens",
        "Requests without any right keep no user out.",
        _ADMIT,
        rewriting(" if rights else self.without_rights", ""),
        fails(guard.test_requests_without_any_right_take_no_place_of_a_token),
    ),
)
