"""States as streams: parts come back as they were given, however the stream was cut."""

from __future__ import annotations

import pytest
from hypothesis import given, strategies as st

from bftkit.app.execution.blocks import LastBlock
from bftkit.app.execution.snapshot_codec import SnapshotHeader, SnapshotStream, open_snapshot_stream
from bftkit.core.ids import canonical
from bftkit.errors import ApplicationError, StorageError
from bftkit.host.storage.snapshots.file import in_chunks
from bftkit.protocol.reconfig.commands import ChangeState

HEAD = SnapshotHeader(7, b"sessions", ChangeState(2), LastBlock())


@given(st.lists(st.binary(max_size=40), max_size=8), st.integers(1, 60))
def test_parts_come_back_as_they_were_given(parts, chunk_bytes):
    head, found = open_snapshot_stream(in_chunks(SnapshotStream(HEAD, parts), chunk_bytes))
    assert (head, list(found)) == (HEAD, parts)


@given(st.integers(0, 80))
def test_a_stream_that_ends_too_early_is_no_state(length):
    whole = b"".join(SnapshotStream(HEAD, [b"one", b"two"]))
    if length >= len(whole):
        return
    ends = {len(whole) - 11 * count for count in (1, 2)}
    try:
        _, parts = open_snapshot_stream([whole[:length]])
        list(parts)
    except StorageError:
        assert length not in ends
    else:
        assert length in ends, "it ends behind a part"


def test_a_state_can_be_read_again():
    image = SnapshotStream(HEAD, [b"one"])
    assert b"".join(image) == b"".join(image)


def test_a_malformed_header_is_no_state():
    with pytest.raises(StorageError, match="cannot decode"):
        open_snapshot_stream([(3).to_bytes(8, "big") + canonical([7, 8])])


def broken():
    yield b"one"
    raise ZeroDivisionError("oh")


@pytest.mark.parametrize("parts", [["text"], broken(), None])
def test_a_state_machine_that_gives_no_parts_is_named(parts):
    with pytest.raises(ApplicationError):
        list(SnapshotStream(HEAD, parts))


@pytest.mark.parametrize("stream", [[], [b""], [bytes(8)], [b"\xff" * 100]])
def test_what_is_no_state_is_refused(stream):
    with pytest.raises(StorageError):
        open_snapshot_stream(stream)
