"""Idempotency keys and the gateway's guard, broken on purpose."""

from tests.app.typed import test_idempotency as keys
from tests.mutants.runner import Mutant, fails, rewriting
from tests.web import test_guard as guard

_CLAIM, _ADMIT = "bftkit.app.typed.idempotency:IdempotencyKeys._claim", "bftkit.web.guard:Guard.admit"
_IN_TIME = fails(keys.test_a_repeat_that_is_sent_in_time_is_never_executed_however_late_it_is_ordered)
_FULL = fails(keys.test_a_full_share_or_table_refuses_new_keys_and_keeps_the_old_ones)
_LOCAL = fails(guard.test_only_this_machine_reads_without_a_token_and_never_writes)

MUTANTS = (
    Mutant(
        "keys: a repeat is executed",
        "Of the calls with one key, only the first is executed (decision 0078).",
        _CLAIM,
        rewriting("row.until_ms > header.time_ms", "False"),
        fails(keys.test_a_repeat_gets_the_first_result_and_height_also_from_a_snapshot),
    ),
    Mutant(
        "keys: another call gets the first result",
        "A key belongs to one call (decision 0078).",
        _CLAIM,
        rewriting("row.digest != digest", "False"),
        fails(keys.test_a_key_belongs_to_one_call),
    ),
    Mutant(
        "keys: callers share their keys",
        "No caller can take the key, or read the result, of another (decision 0078).",
        "bftkit.app.typed.idempotency:_name_of",
        rewriting("caller() + ", ""),
        fails(keys.test_a_key_belongs_to_one_caller),
    ),
    Mutant(
        "keys: an exception is not kept",
        "A repeat gets the outcome of the first call (decision 0078).",
        "bftkit.app.typed.idempotency:IdempotencyKeys.apply",
        rewriting("not is_local(error)", "False"),
        fails(keys.test_a_refusal_is_final_for_its_key),
    ),
    Mutant(
        "keys: a late call is executed",
        "A call whose key may have expired on its way is refused (decision 0078).",
        _CLAIM,
        rewriting("header.time_ms >= keyed.sent_ms + DELAY_MS", "False"),
        _IN_TIME,
    ),
    Mutant(
        "keys: a key does not outlast the delay of a repeat",
        "A key outlasts every repeat that was sent in time (decision 0078).",
        _CLAIM,
        rewriting("+ REPEAT_MS + DELAY_MS", "+ REPEAT_MS"),
        _IN_TIME,
    ),
    Mutant(
        "keys: an old agreed time shortens the life of a key",
        "A Byzantine origin cannot make a key expire early (decision 0078).",
        _CLAIM,
        rewriting("max(header.time_ms, keyed.sent_ms)", "header.time_ms"),
        fails(keys.test_a_block_with_an_old_time_does_not_shorten_the_life_of_a_key),
    ),
    Mutant(
        "keys: expired keys stay",
        "The keys in the state are bounded, and their room comes back (decision 0078).",
        _CLAIM,
        rewriting("self._remove(expired)", "pass"),
        fails(keys.test_expired_keys_leave_the_state),
    ),
    Mutant(
        "keys: one caller may fill the table",
        "A caller has a share of the keys (decision 0078).",
        _CLAIM,
        rewriting("self._used.get(client, 0) >= CALLER_BYTES", "False"),
        _FULL,
    ),
    Mutant(
        "keys: the table has no limit",
        "The keys in the state are bounded (decision 0078).",
        _CLAIM,
        rewriting("self._total() >= TOTAL_BYTES", "False"),
        _FULL,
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
        rewriting(" if rights else self._without_rights", ""),
        fails(guard.test_requests_without_any_right_take_no_place_of_a_token),
    ),
)
