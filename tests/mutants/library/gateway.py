"""The gateway's guard, broken on purpose."""

from pathlib import Path
from tempfile import TemporaryDirectory

import anyio
import pytest

from tests.client import test_admin_queries as queries
from tests.mutants.runner import Mutant, answering, fails, rewriting
from tests.web import (
    test_documents as documents,
    test_frame_limit as frames,
    test_guard as guard,
    test_relay as relay,
    test_server as server,
    test_streams as streams,
    test_users as users,
)

_ADMIT = "bftkit.web.guard:Guard.admit"
_LOCAL = fails(guard.test_only_this_machine_reads_without_a_token_and_never_writes)
_STREAMS = fails(frames.test_the_parser_gets_a_stream_exactly_as_long_as_it_keeps_to_the_limits)


def _in_a_directory(test):
    with TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as monkeypatch:
        anyio.run(test, Path(directory), monkeypatch)


MUTANTS = (
    Mutant(
        "gateway: bytes are read as base64",
        "A printed key names the same account in every interface (decision 0143).",
        "bftkit.app.typed.json_values:scalar_from_json",
        rewriting("bytes_from_text(value)", "msgspec.convert(value, bytes)"),
        fails(lambda: documents.test_a_printed_key_is_read_as_that_key("url")),
    ),
    Mutant(
        "gateway: a watch costs one unit, whatever its size",
        "One token cannot use up the gateway's allowance of watches at the members.",
        "bftkit.web.streams:_watch_units",
        rewriting(" + len(query) // 1024", ""),
        fails(_in_a_directory, streams.test_long_watches_of_one_token_do_not_use_up_the_allowance_at_the_members),
    ),
    Mutant(
        "gateway: an international name is converted",
        "A stranger cannot make the gateway decode anything expensive.",
        "bftkit.web.guard:check_head",
        rewriting(" and value.isascii()", ""),
        fails(guard.test_a_head_that_is_expensive_to_decode_is_refused_before_it_is_decoded),
    ),
    Mutant(
        "gateway: time is free",
        "An expensive token leaves half of the event loop to the others.",
        "bftkit.web.users:User.await_time",
        rewriting("self._time_paid_at > time.monotonic() + TIME_BURST_S", "False"),
        fails(anyio.run, users.test_a_user_beyond_its_time_waits_and_others_do_not),
    ),
    Mutant(
        "gateway: a check is not a read",
        "The checks of one user's transactions wait at the gateway, and not ahead of the reads of other users.",
        "bftkit.web.calls:CallRoutes._check_and_submit",
        rewriting("admission.user.reading(timeout)", "anyio.Lock()"),
        fails(
            _in_a_directory,
            relay.test_checks_count_as_reads_and_a_peer_that_leaves_frees_only_what_is_not_at_the_members,
        ),
    ),
    Mutant(
        "gateway: a cancelled read is free",
        "A user cannot put more reads at the members by abandoning them.",
        "bftkit.web.users:_Reads.release",
        rewriting("if is_abandoned:", "if False:"),
        fails(anyio.run, users.test_a_cancelled_read_counts_until_the_timeout),
    ),
    Mutant(
        "gateway: slow reads are as many as fast ones",
        "The reads of one user do not outlast the timeout of another user.",
        "bftkit.web.users:User._add_read_time",
        rewriting("self._reads.record(seconds)", "pass"),
        fails(anyio.run, users.test_a_user_gets_only_as_many_reads_as_a_member_runs_in_half_of_the_timeout),
    ),
    Mutant(
        "gateway: users share a watch",
        "A token pays only for the watches that it holds.",
        "bftkit.web.streams:StreamRoutes.watch",
        rewriting(
            "_Topic(admission.user, query)",
            "next((each for each in self._shared if each.query == query), _Topic(admission.user, query))",
        ),
        fails(
            _in_a_directory, lambda directory, _: streams.test_a_token_pays_for_no_reader_of_another_token(directory)
        ),
    ),
    Mutant(
        "gateway: one member chooses the time of a query",
        "A Byzantine member cannot make an innocent token appear expensive.",
        "bftkit.client.admin_queries:_PendingQuery.meter",
        rewriting("[-weak]", "[-1]"),
        fails(
            anyio.run,
            queries.test_the_time_of_a_query_is_metered_whatever_its_outcome_and_no_liar_can_raise_it,
            b"aaaa",
        ),
    ),
    Mutant(
        "gateway: pings are free",
        "A reader cannot fill the memory with pongs that it does not read.",
        "bftkit.web.frame_limit:FRAME_RATE",
        lambda original: float("inf"),
        fails(frames.test_a_burst_of_pings_passes_and_a_longer_one_does_not),
    ),
    Mutant(
        "gateway: pieces of frames are free",
        "A reader cannot occupy the event loop by sending its frames one byte at a time.",
        "bftkit.web.frame_limit:with_frame_limit",
        rewriting("max(count, 1)", "count"),
        _STREAMS + fails(frames.test_each_piece_of_a_split_frame_counts),
    ),
    Mutant(
        "gateway: invalid text reaches uvicorn",
        "A reader cannot fill the log with tracebacks.",
        "bftkit.web.frame_limit:_is_utf_8",
        answering(True),
        _STREAMS,
    ),
    Mutant(
        "gateway: closing does not wait for calls",
        "An orderly stop answers the calls in flight.",
        "bftkit.web.gateway:Gateway.close",
        rewriting("any(quota.taken for quota in self._quotas)", "False"),
        fails(_in_a_directory, server.test_a_stop_answers_the_calls_in_flight_and_ends_the_streams),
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
        rewriting("self.anonymous_calls if name == ANONYMOUS else ", ""),
        fails(guard.test_requests_without_any_right_take_no_place_of_a_token),
    ),
)
