"""The rules by which an audit log keeps its entries and shows tampering, broken."""

from bftkit.testing.faults.disk_files import CrashMode
from tests.mutants.runner import Mutant, fails, rewriting
from tests.ops.audit import test_file as files, test_verify as verify

_AUDIT = "bftkit.ops.audit."

MUTANTS = [
    Mutant(
        "audit: the digest of a line is not compared",
        "A changed entry has another digest.",
        f"{_AUDIT}entry:decode_line",
        rewriting("!= found[1].decode()", "is None"),
        fails(files.test_a_changed_line_is_kept_and_the_log_continues_in_a_new_file, 3),
    ),
    Mutant(
        "audit: a line need not name its predecessor",
        "Each entry contains the digest of the previous line.",
        f"{_AUDIT}entry:decode_line",
        rewriting("entry.previous != after.digest", "False"),
        fails(verify.test_no_line_can_be_left_out_moved_repeated_or_taken_from_another_log),
    ),
    Mutant(
        "audit: anchors are ignored",
        "A log must contain each anchor that was kept elsewhere.",
        f"{_AUDIT}verify:verify_log",
        rewriting("set(anchors) - found", "()"),
        fails(verify.test_an_anchor_shows_a_log_that_was_cut_off_or_rewritten),
    ),
    Mutant(
        "audit: a log may start anywhere",
        "The log records each file that the node removes.",
        f"{_AUDIT}verify:verify_log",
        rewriting("str(start) not in explained", "False"),
        fails(verify.test_only_the_node_may_remove_old_files),
    ),
    Mutant(
        "audit: an entry is not synced",
        "An entry is durable before the next is written.",
        f"{_AUDIT}file:AuditFile._write",
        rewriting("self._file.sync()", "pass"),
        fails(files.test_no_durable_entry_is_lost_in_a_crash, CrashMode.NOTHING),
    ),
]
