"""The rules for a restored snapshot, a backup's file and a lost log, broken on purpose."""

from functools import wraps
from inspect import iscoroutinefunction
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio

from tests.chain.protocol import test_state_sync as sync
from tests.chain.protocol.consensus import test_abstention as abstention
from tests.chain.storage import test_database_format as formats
from tests.chain.tools import test_backup_file as files, test_restoring as restoring
from tests.mutants.chain.fetching import _NAMED
from tests.mutants.chain.rows import mutants_of


def _in_a_directory(test):
    @wraps(test, assigned=("__name__",), updated=())
    def run(*arguments):
        with TemporaryDirectory() as directory:
            arguments = Path(directory), *arguments
            anyio.run(test, *arguments) if iscoroutinefunction(test) else test(*arguments)

    return run


_LOST = _in_a_directory(restoring.test_a_restored_validator_signs_nothing_until_a_later_epoch)
_NEXT_KEY = _in_a_directory(restoring.test_the_next_key_of_a_restored_home_has_lost_its_log_too)
_ALTERED = _in_a_directory(files.test_a_block_with_another_payload_or_header_is_refused)
_UNTRUSTED = _in_a_directory(files.test_validators_that_do_not_follow_from_the_genesis_need_a_trusted_hash)

# fmt: off
MUTANTS = mutants_of("backups", "bftkit.chain", {
    "protocol.execution": [
        ("a restored state has the certified hash", "restore_problem", "value.app_hash != state.app_hash", "False",
         _NAMED, False, "another state"),
        ("a deferred state has the next certified result", "restore_problem", "return divergence(",
         "return None and divergence(", _NAMED, True, "another state"),
    ],
    "protocol.machine": [
        ("a void state is marked", "Machine._ask", "events.MarkVoid(), ", "",
         sync.test_a_void_state_is_never_used_after_a_restart),
        ("a lost log keeps a key from the engine", "Machine._follow_abstention",
         "self.abstention.holds(self.state)", "False", _LOST),
        ("a lost log keeps a key from voting", "Machine._on_executed", "block.height > self.abstention.height", "True",
         _LOST),
        ("a lost log is no answer to a barrier", "Machine._signed_height", "self.abstention.height", "0", _LOST),
    ],
    "protocol.consensus.proposer": [
        ("a claim to abstain yields one block for each term", "Proposer.next_call", "proposals.is_term_over() and ", "",
         abstention.test_a_false_claim_neither_shortens_a_term_nor_replaces_a_leader, True),
        ("a claim to abstain yields one block for each timeout", "Proposer.next_call",
         "self._committed_at + context.timeout_ms", "0",
         abstention.test_a_false_claim_causes_no_stream_of_blocks_if_terms_are_short),
    ],
    "protocol.consensus.abstention": [
        ("a key may have voted above the barrier", "Abstention.on_barrier", "state.height + 1", "state.height", _LOST),
    ],
    "storage.signers": [
        ("no key starts after a failed restore", "require_no_failed_restore", "storage.exists(STAGING_DIRECTORY)",
         "False", _in_a_directory(files.test_a_key_cannot_start_as_a_new_one_after_a_failed_restore)),
    ],
    "storage.store": [
        ("a lost log holds for the next key", "ChainStore._replay", "live.lost or self", "live.lost and self",
         _NEXT_KEY, True),
        ("a lost log holds for an earlier restart", "ChainStore.__init__", "<= restored_ms(storage)", "< 0",
         _in_a_directory(restoring.test_a_restored_validator_that_repeats_a_restart_does_not_vote_again)),
    ],
    "tools.staging": [
        ("a restore overwrites no state", "require_empty", "tip >= genesis.initial_height", "False",
         _in_a_directory(restoring.test_an_application_that_has_a_state_is_not_overwritten)),
    ],
    "tools.backup_file": [
        ("a backup's votes are verified", "BackupReader._check", "problem or certificate_problem(",
         "problem and certificate_problem(", _in_a_directory(files.test_a_block_without_a_quorum_is_refused)),
        ("a backup's payloads are verified", "BackupReader.blocks", "not block.matches_header()", "False", _ALTERED),
        ("a backup's state is certified", "BackupReader.blocks", "final.certificate.result.state_hash", "state.hash",
         _in_a_directory(files.test_a_state_with_another_app_hash_is_refused)),
        ("a backup's validators follow from the genesis", "BackupReader.blocks", "state.validators == self._validators",
         "True", _UNTRUSTED),
        ("a backup has the trusted block", "BackupReader.blocks", "block.hash == trusted_hash", "bool(trusted_hash)",
         _UNTRUSTED),
        ("a hashed snapshot is the certified one", "_check_snapshot", "app_hash != certified", "False",
         _in_a_directory(files.test_a_snapshot_is_proved_by_a_function_that_hashes_it)),
    ],
    "storage.database_format": [
        ("a later format is refused", "DatabaseFormat.check", "found > self.number", "False",
         _in_a_directory(formats.test_an_application_migrates_its_own_database_in_a_transaction)),
    ],
})
# fmt: on
