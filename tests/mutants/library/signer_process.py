"""The disk of a signer: the library, broken on purpose."""

from bftkit.testing.faults.disk_files import CrashMode
from tests.mutants.runner import Mutant, fails, rewriting
from tests.node.signing import test_guard_log, test_link, test_service

_DURABLE = fails(test_service.test_the_disk_has_a_vote_and_a_run_before_the_node)

MUTANTS = (
    Mutant(
        "signer process: a damaged last record looks like a torn write",
        "After a crash and disk damage it signs another content for the slot.",
        "bftkit.node.signing.guard_log:GuardLog.persist",
        rewriting("self._update_tally()", "pass"),
        fails(test_guard_log.check_crashes, [(1_000, CrashMode.NOTHING)], 1),
    ),
    Mutant(
        "signer process: it answers before its guard is durable",
        "After a crash it signs another content for the slot.",
        "bftkit.node.signing.guard_log:GuardLog.persist",
        rewriting("self._log.flush_and_sync()", "pass"),
        _DURABLE,
    ),
    Mutant(
        "signer process: the number of a run is not stored",
        "After a crash two runs get one number.",
        "bftkit.node.signing.guard_log:RunNumbers.next",
        rewriting("self._mark.write_both(self._last.to_bytes(8))", "pass"),
        _DURABLE,
    ),
    Mutant(
        "signer process: it goes on after a failed write",
        "A repeated request is signed without a record.",
        "bftkit.node.signing.guard_log:GuardLog.handle",
        rewriting("self._is_durable = False", "pass"),
        fails(test_service.test_a_request_whose_record_was_not_written_is_not_signed_later),
    ),
    Mutant(
        "signer process: a new one lacks the votes of its node",
        "It signs other contents for slots that the node has signed.",
        "bftkit.admin.signers:_votes_so_far",
        rewriting("steps.get(genesis.config.epoch, ())", "()"),
        fails(test_link.test_a_new_signer_takes_over_epoch_and_votes),
    ),
)
