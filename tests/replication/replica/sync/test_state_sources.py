"""The choice of a snapshot source, also among slow, silent and Byzantine members."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from bftkit.core.merkle import MerkleRoot
from bftkit.replication.replica.inputs import SnapshotInstalled
from bftkit.replication.replica.messages import FetchSnapshot, FetchState, SnapshotAvailable, snapshot_digest
from bftkit.replication.replica.reports import (
    RejectedReport,
)
from bftkit.replication.replica.sync.node_requests import CHUNKS_AHEAD
from bftkit.replication.replica.sync.state_transfer import MAX_IDLE_TICKS, NEW_SNAPSHOT_TICKS, WRONG_CHUNK
from tests.replication.replica.parts import Host, certified, checkpoint_at
from tests.replication.replica.sync.fetching import PART, STATE, asked, download_of, fetching, offered, send_chunk
from tests.replication.replica.sync.test_catch_up import decide


def other_state(number: int) -> bytes:
    return bytes([number]) * 100


@pytest.mark.parametrize("data", [b"", b"x", b"x" * PART, STATE[PART:21]])
def test_a_source_that_sends_a_wrong_chunk_is_abandoned_at_once(data):
    host = fetching(2, (3, other_state(3)))
    assert asked(host) == {0: 2, 1: 2}
    send_chunk(host)
    send_chunk(host, data=data)
    assert host.replica.state_transfer.download is None
    assert [(report.detail, report.sender) for report in host.of(RejectedReport)] == [(WRONG_CHUNK, 2)]
    host.fire("replica/sync")
    assert (download_of(host).source, download_of(host).received) == (3, 0)


def test_chunks_are_fetched_from_all_members_that_have_the_snapshot_except_those_that_send_wrong_ones():
    host = fetching(1, 2, 3)
    assert asked(host) == {0: 1, 1: 1, 2: 2, 3: 2, 4: 3, 5: 3}
    host.hear(2, msgspec.structs.replace(host.cut(STATE).message(8, 2), data=b"rubbish"))
    assert host.replica.state_transfer.last_failure == [0, 0, 1, 0]
    host.hear(3, host.cut(STATE).message(8, 4))
    assert asked(host)[2] == 3
    assert (download_of(host).received, download_of(host).waiting) == (1, 1)
    host.executing = False
    for number in range(10):
        host.hear(1, host.cut(STATE).message(8, number))
    assert b"".join(host.arrived) == STATE


def test_no_more_chunks_are_requested_than_may_be_held_in_memory():
    state = bytes(PART * 100)
    host = fetching((1, state), (2, state), (3, state))
    for number in range(1, 100):
        host.hear(1, host.cut(state).message(8, number))
    assert download_of(host).waiting == CHUNKS_AHEAD - 1
    assert max(asked(host)) < CHUNKS_AHEAD
    send_chunk(host, 1, state)
    host.hear(2, host.cut(state).message(8, 0))
    assert download_of(host).stored == CHUNKS_AHEAD


def test_a_chunk_that_a_silent_member_does_not_send_is_requested_from_another():
    host = fetching(1, 2)
    for chunks in ((0, 1), (4, 5), (6, 7)):
        host.fire("replica/sync")
        for number in chunks:
            assert asked(host)[number] == 1
            host.hear(1, host.cut(STATE).message(8, number))
    assert {asked(host)[number] for number in (2, 3)} == {1}


def test_chunks_on_a_slow_line_are_not_requested_twice():
    """Else each new one would wait behind more of them than the one before, and the state would never be here."""
    state = bytes(PART * 60)
    host = fetching((2, state))
    host.executing = False
    for answered in range(80):
        if host.replica.state_transfer.download is None:
            break
        for _ in range(3):
            host.fire("replica/sync")
        host.hear(2, host.cut(state).message(8, host.messages(FetchSnapshot)[answered][1].number))
    assert host.replica.state_transfer.download is None


def test_a_source_that_blocks_all_others_gains_no_time():
    host = fetching(1, 2, (3, bytes(PART * 60)))
    download = download_of(host)
    for number in range(2):
        host.fire("replica/sync")
        host.fire("replica/sync")
        host.hear(2, host.cut(STATE).message(8, 2 + number))
    assert download.retry_ticks > 1
    host.hear(1, host.cut(STATE).message(8, 0))
    host.hear(1, host.cut(STATE).message(8, asked(host).popitem()[0]))
    assert download.retry_ticks == 1


def test_a_download_that_makes_progress_at_each_tick_continues():
    host = fetching(2, (3, other_state(3)))
    for _ in range(8):
        host.fire("replica/sync")
        send_chunk(host)
    assert (download_of(host).source, download_of(host).received) == (2, 8)


def test_an_idle_download_is_replaced_by_one_from_a_member_that_has_not_failed():
    host = fetching(2, (3, other_state(3)))
    host.fire("replica/sync")
    host.fire("replica/sync")
    assert download_of(host).source == 3
    assert host.replica.state_transfer.last_failure == [0, 0, 1, 0]


def test_a_confirmed_snapshot_replaces_one_that_a_single_member_offers():
    host = fetching((1, other_state(1)), 2)
    send_chunk(host, state=other_state(1))
    host.fire("replica/sync")
    assert download_of(host).source == 1, "it moves"
    host.hear(3, offered(host))
    host.fire("replica/sync")
    assert download_of(host).source == 2
    assert download_of(host).head == host.cut(STATE).head


def test_a_confirmed_snapshot_is_not_replaced_after_a_short_pause():
    host = fetching(2, 3, (1, other_state(1)))
    host.replica.state_transfer.last_failure[2] = host.replica.state_transfer.failures = 1
    host.fire("replica/sync")
    for _ in range(MAX_IDLE_TICKS):
        assert download_of(host).head == host.cut(STATE).head
        host.fire("replica/sync")


def test_lost_chunks_are_requested_again_while_no_other_member_has_an_offer():
    host = fetching(2)
    asked_after = []
    for look in range(1, 16):
        host.sent.clear()
        host.fire("replica/sync")
        if asked(host):
            assert asked(host) == {0: 2, 1: 2}
            asked_after.append(look)
    assert asked_after == [2, 5, 10], "each time it may take twice as long"
    send_chunk(host)
    for _ in range(2 * MAX_IDLE_TICKS):
        host.fire("replica/sync")
    assert (download_of(host).received, host.replica.state_transfer.failures) == (1, 0)


def test_an_idle_download_ends_in_time_even_if_the_other_sources_failed_later():
    host = fetching(2, (3, other_state(3)))
    host.replica.state_transfer.last_failure[3] = host.replica.state_transfer.failures = 1
    host.fire("replica/sync")
    for _ in range(MAX_IDLE_TICKS):
        assert download_of(host).source == 2
        host.fire("replica/sync")
    assert download_of(host).source == 3


def test_a_failed_source_is_asked_again_if_no_other_member_has_an_offer():
    host = fetching(2)
    send_chunk(host, path=())
    host.hear(2, offered(host))
    assert host.replica.state_transfer.download is None, "others may come first"
    host.fire("replica/sync")
    assert download_of(host).source == 2


def test_the_source_that_failed_longest_ago_is_retried_first():
    host = fetching(*((member, other_state(member)) for member in (1, 2, 3)))
    turns = []
    for _ in range(9):
        source = download_of(host).source
        turns.append(source)
        send_chunk(host, state=other_state(source), path=())
        host.fire("replica/sync")
    assert turns == [1, 2, 3] * 3


def test_an_offer_of_a_failed_member_does_not_replace_a_download():
    host = fetching(2)
    send_chunk(host, path=())
    host.hear(3, offered(host, other_state(3)))
    host.hear(2, offered(host, b"x"))
    host.hear(2, offered(host, certificate=certified(checkpoint_at(12, 12))))
    for _ in range(MAX_IDLE_TICKS):
        host.fire("replica/sync")
        assert download_of(host).source == 3


def newer(host: Host, position: int, gone: MerkleRoot | None = None) -> SnapshotAvailable:
    certificate = certified(checkpoint_at(position, 8))
    return offered(host, b"state at %d" % position, certificate=certificate, gone=gone)


def test_a_source_with_a_newer_snapshot_still_serves_the_one_being_fetched():
    """Else a state that takes longer than the next one is away would never be here."""
    host = fetching(2)
    for looks in range(1, 2 * MAX_IDLE_TICKS):
        send_chunk(host)
        host.hear(2, newer(host, 8 + 4 * looks))
        host.fire("replica/sync")
    assert download_of(host).received == 2 * MAX_IDLE_TICKS - 1


@pytest.mark.parametrize(("ticks", "position"), [(0, 8), (2, 12)])
def test_a_confirmed_offer_replaces_a_download_at_once_only_if_its_last_source_is_late(ticks, position):
    host = fetching(2)
    first = download_of(host)
    for _ in range(ticks):
        first.tick()
    host.hear(1, newer(host, 12, gone=first.head))
    assert download_of(host) is first
    host.hear(3, newer(host, 12, gone=first.head))
    assert download_of(host).certificate.position == position


def test_a_newer_snapshot_that_never_arrives_is_replaced_by_the_older_one_of_honest_members():
    """They make no other before the group has gone on, which it may never do."""
    host = fetching()
    host.hear(1, newer(host, 16))
    for member in (2, 3):
        host.hear(member, offered(host))
    for _ in range(MAX_IDLE_TICKS + 1):
        assert download_of(host).source == 1
        host.fire("replica/sync")
    assert (download_of(host).certificate.position, download_of(host).source) == (8, 2)


def test_a_snapshot_under_the_certificate_of_another_position_discredits_only_its_sender():
    host = fetching()
    host.executing = False
    lie = certified(checkpoint_at(16, 16))
    host.hear(1, offered(host, certificate=lie))
    for number in range(9):
        host.hear(1, host.cut(STATE).message(16, number))
    for member in (2, 3):
        host.hear(member, offered(host, gone=host.cut(STATE).head))
    assert download_of(host).sources == {1}
    host.hear(1, host.cut(STATE).message(16, 9))
    host.step(SnapshotInstalled(0, lie, host.cut(STATE).head, "it is of another height than its certificate"))
    assert host.replica.state_transfer.untrusted_until == [0, 16, 0, 0]
    host.fire("replica/sync")
    download = download_of(host)
    assert (download.certificate.position, download.source, download.stored) == (8, 2, 0)


def test_chunks_received_under_another_certificate_are_requested_again():
    """The disk keeps them by the height that they were said to be of."""
    host = fetching()
    host.hear(1, offered(host, certificate=certified(checkpoint_at(16, 16))))
    for number in range(9):
        host.hear(1, host.cut(STATE).message(16, number))
    for member in (2, 3):
        host.hear(member, offered(host))
    for _ in range(MAX_IDLE_TICKS + 2):
        host.fire("replica/sync")
    assert (download_of(host).certificate.position, download_of(host).stored) == (8, 0)


def test_a_snapshot_that_all_members_have_replaced_gives_way_to_the_new_one():
    host = fetching(2, 3)
    head = download_of(host).head
    send_chunk(host)
    host.hear(2, newer(host, 12, head))
    assert (download_of(host).source, download_of(host).received) == (3, 1)
    host.hear(3, newer(host, 12, head))
    assert (download_of(host).certificate.position, download_of(host).received) == (12, 0)
    assert host.replica.state_transfer.failures == 0


def test_a_source_that_replaces_its_offer_gains_no_time():
    host = fetching(2)
    host.replica.state_transfer.last_failure[3] = host.replica.state_transfer.failures = 1
    host.hear(3, offered(host, other_state(3)))
    for looks in range(1, MAX_IDLE_TICKS + 1):
        host.hear(2, newer(host, 8 + 4 * looks, download_of(host).head))
        assert download_of(host).certificate.position == 8 + 4 * looks
        other = certified(checkpoint_at(8 + 4 * looks, 8))
        host.hear(3, offered(host, other_state(3), certificate=other))
        host.fire("replica/sync")
    assert download_of(host).source == 3


def uncertified(host: Host, data: bytes = STATE, position: int = 8) -> SnapshotAvailable:
    """Return an offer of an application with its own `state_root`."""
    return SnapshotAvailable(certified(checkpoint_at(position, position)), host.cut(data).head)


def test_an_uncertified_snapshot_needs_f_plus_one_equal_offers():
    host = fetching()
    for member, data in ((1, other_state(1)), (2, STATE)):
        host.hear(member, uncertified(host, data))
        host.fire("replica/sync")
    assert host.replica.state_transfer.download is None
    host.hear(3, uncertified(host))
    assert download_of(host).head == host.cut(STATE).head


def test_a_member_that_has_a_newer_snapshot_still_confirms_an_earlier_one():
    host = fetching()
    host.hear(1, earlier := uncertified(host))
    recent = (snapshot_digest(earlier.certificate, earlier.head),)
    host.hear(2, replace(uncertified(host, b"newer", 12), recent=recent))
    host.fire("replica/sync")
    assert download_of(host).head == earlier.head


def test_another_snapshot_than_the_certified_one_is_rejected():
    host = fetching()
    host.hear(1, offered(host, head=host.cut(other_state(1)).head))
    assert (host.replica.state_transfer.download, len(host.of(RejectedReport))) == (None, 1)


def test_without_equal_offers_all_members_are_asked_for_a_new_snapshot():
    host = fetching()
    host.hear(1, uncertified(host))
    for _ in range(NEW_SNAPSHOT_TICKS):
        host.fire("replica/sync")
    assert [to for to, request in host.messages(FetchState) if request.needs_new] == [1, 2, 3]


def test_a_byzantine_member_that_misnames_a_snapshot_does_not_discredit_those_that_have_it():
    host = fetching()
    head = msgspec.structs.replace(host.cut(STATE).head, size=95)
    host.hear(1, offered(host, head=head))
    host.hear(2, host.cut(STATE).message(8, 0))
    assert host.of(RejectedReport) == []
    assert [message.head for _, message in host.messages(FetchSnapshot)] == [head] * 2


def test_a_useless_download_is_dropped_and_does_not_count_as_a_failure():
    host = fetching(2)
    decide(host, 8)
    host.fire("replica/sync")
    transfer = host.replica.state_transfer
    assert (transfer.download, transfer.failures, transfer.offers) == (None, 0, [None] * 4)


def with_a_deleted_snapshot(make_offer) -> Host:
    """Let member 1 offer a snapshot that the others had recently; each of them now has a different one."""
    host = fetching()
    host.hear(1, old := make_offer(host, 8))
    for member in (2, 3):
        recent = (snapshot_digest(old.certificate, old.head),)
        host.hear(member, replace(make_offer(host, 8 * member), recent=recent))
    return host


def test_a_withheld_snapshot_that_correct_members_have_deleted_does_not_outrank_their_offers():
    host = with_a_deleted_snapshot(newer)
    for _ in range(10 * MAX_IDLE_TICKS):
        host.fire("replica/sync")
    assert {message.position for _, message in host.messages(FetchSnapshot)} > {8}


def test_a_withheld_snapshot_does_not_prevent_the_request_for_a_new_one():
    host = with_a_deleted_snapshot(lambda host, position: uncertified(host, b"%d" % position, position))
    for _ in range(NEW_SNAPSHOT_TICKS):
        host.fire("replica/sync")
    assert [to for to, request in host.messages(FetchState) if request.needs_new] == [1, 2, 3]
