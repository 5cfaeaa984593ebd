"""The rules of the signer, broken on purpose."""

from bftkit.testing.faults.disk import CrashMode
from tests.chain.signer import test_guard as guard, test_simulated as simulated
from tests.mutants.chain.rows import mutants_of

_ONCE = guard.test_a_vote_is_repeated_but_never_contradicted
_KINDS = guard.test_only_known_kinds_are_signed_and_nothing_else_that_starts_like_a_vote
_CRASH = guard.test_a_signed_vote_survives_a_crash_at_any_point
_TWICE = guard.test_a_second_signer_starts_only_when_the_first_can_no_longer_sign
_IMPORT = simulated.test_an_import_covers_the_open_vote_and_a_late_one_that_the_log_lacks
_AFTER = simulated.test_a_barrier_is_answered_with_the_height_that_the_signer_reports_after_the_question

# fmt: off
MUTANTS = mutants_of("signer", "bftkit.chain", {
    "signer.guard": [
        ("a height has one result", "Guard._admit", "height == last[0]", "False", _ONCE),
        ("an earlier height is closed", "Guard._admit", "height < last[0]", "False", _ONCE),
        ("a vote is repeated", "Guard._admit", "last == (height, result_hash)", "False", _ONCE),
        ("an unknown vote is not repeated", "Guard._admit", "result_hash != ZERO_DIGEST", "True",
         guard.test_nothing_is_signed_at_the_height_of_an_imported_vote_whose_result_is_unknown),
        ("another genesis resets no record", "Guard._admit", "self._votes | {", "{} | {",
         guard.test_a_restarted_chain_has_its_own_record_and_resets_no_other),
        ("the record is bounded", "Guard._admit", "len(self._votes) >= MAX_GENESES", "False",
         guard.test_a_flood_of_geneses_neither_grows_the_record_nor_displaces_the_real_one),
        ("unknown bytes are refused", "Guard._admit", "data.startswith(_UNGUARDED)", "True", _KINDS),
        ("a vote is parsed exactly", "parse_vote", "data == vote_bytes(*vote)", "data.startswith(_VOTE)", _KINDS),
        ("a vote is recorded", "Guard._admit", "write_record(self._storage, self._public_key, votes)", "pass",
         _CRASH, CrashMode.NOTHING),
        ("a vote that is not recorded is refused", "Guard._admit", 'f"a vote that it cannot record: {error}"', "None",
         guard.test_a_vote_that_cannot_be_recorded_is_not_signed_even_if_it_is_repeated),
        ("a recovered record is made durable", "Guard.__init__", 'storage.sync_directory("")', "pass",
         _CRASH, CrashMode.KILL),
        ("a record has one signer", "Guard.__init__", "opened.callback(storage.lock(LOCK_FILE).release)", "pass",
         _TWICE),
        ("a stopped signer admits nothing", "Guard.close", "self._is_closed = True", "pass", _TWICE),
        ("a damaged record is refused", "read_record", "read_checked(storage, RECORD_FILE, _FORMAT + public_key)",
         "storage.read(RECORD_FILE, DIGEST_BYTES, storage.size(RECORD_FILE))",
         guard.test_a_signer_does_not_start_with_a_lost_damaged_or_foreign_record),
    ],
    "keys.stopped_node": [
        ("an import covers the open vote", "last_vote", "vote.height >= final.height", "False", _IMPORT),
        ("an import covers a lost log", "last_vote", "lost.height >= result.height", "False",
         simulated.test_an_import_from_a_restored_node_covers_the_votes_of_its_lost_log),
    ],
    "protocol.barrier": [
        ("a barrier's question waits for the signer", "Barriers.on_question", "signing.is_guarded", "False", _AFTER),
        ("the own answer comes from the signer", "Barriers.advance", "not context.signing.is_guarded", "True",
         simulated.test_a_restored_validator_does_not_count_its_own_log_for_a_barrier, 1),
    ],
    "protocol.consensus.signing": [
        ("an earlier reply answers no question", "Signing.on_signed", "return questions",
         "return questions | self._questions", _AFTER),
        ("strangers cause few requests", "Signing.add_question", "|= has_power", "= True",
         simulated.test_a_peer_without_power_cannot_keep_the_signer_busy),
    ],
    "protocol.machine": [
        ("the signer's height answers a barrier", "Machine._on_signed", "max(answer.height, ", "max(0, ", _AFTER),
    ],
})
# fmt: on
