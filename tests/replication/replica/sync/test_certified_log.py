"""Pages of positions are verified backwards from the handoff."""

from unittest.mock import patch

import pytest
from msgspec.structs import replace

from bftkit.core.checkpoint import EMPTY_CHECKPOINT
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.replication.replica.sync import certified_log
from bftkit.replication.replica.sync.certified_log import CertifiedLog
from bftkit.replication.replica.sync.commit_log import CommitLog
from bftkit.replication.replica.sync.serving import page_through
from tests.replication.replica.parts import body_of


def log_of(count: int, false: int = 0) -> CommitLog:
    commits = CommitLog(EMPTY_CHECKPOINT, 4)
    for position in range(1, count + 1):
        ref = body_of("false" if position == false else "true", number=position).ref
        commits.add(CommitEntry(position, (ref,), CommitProof()), position)
    return commits


TRUE = log_of(40)
END = replace(EMPTY_CHECKPOINT, position=40, commit_hash=TRUE.hashes[40])


@pytest.mark.parametrize("size", [1, 3, 64])
@pytest.mark.parametrize(("own", "false"), [(0, 0), (9, 0), (9, 1), (9, 9), (39, 5), (44, 40), (44, 41)])
def test_a_log_is_completed_in_bounded_memory_or_found_false(size, own, false):
    commits = log_of(own, false)
    certified = CertifiedLog(commits, END)
    with patch.object(certified_log, "MAX_ENTRIES", 6):
        while certified.missing:
            page = page_through(TRUE, commits.position, certified.missing, size)
            assert certified.add(TRUE.hashes[page[0].position - 1], page)
            assert sum(each.entry is not None for each in certified._certified) < 6 + size
            for entry in iter(certified.next_entry, None):
                commits.add(entry, entry.position)
    assert certified.is_contradicted == (0 < false <= 40)
    assert commits.position == (own if false else 40)


def test_a_page_with_other_batches_or_another_division_into_positions_is_refused():
    certified, (*_, before, last) = CertifiedLog(log_of(38), END), TRUE
    for first, second in (((), before.refs + last.refs), (last.refs, before.refs), (before.refs, last.refs * 2)):
        assert not certified.add(TRUE.hashes[38], (replace(before, refs=first), replace(last, refs=second)))
    assert not certified.add(TRUE.hashes[37], (before, last))
