"""Epoch leases, and the rate limit of relayed nonces."""

from bftkit.protocol.reconfig.lease import LEASE_MS, RELAYED_PER_SECOND, ConfirmationRelay, EpochLease


def lease_of(wall: list[int], secret: bytes = b"secret") -> EpochLease:
    lease = EpochLease(secret, lambda: wall[0])
    lease.enter_epoch(1, 2)
    return lease


def test_a_lease_counts_from_the_oldest_nonce_that_the_quorum_needs():
    lease = lease_of([0])
    for _ in range(2):
        lease.add(0, lease.nonce(5_000))
    assert not lease.is_valid(5_000)
    lease.add(1, lease.nonce(100))
    assert (lease.is_valid(99 + LEASE_MS), lease.is_valid(100 + LEASE_MS)) == (True, False)


def test_nonces_of_another_run_or_epoch_or_with_an_altered_time_do_not_count():
    lease = lease_of([0])
    earlier = lease.nonce(0)
    lease.enter_epoch(2, 1)
    other = lease_of([0], b"other")
    other.enter_epoch(2, 1)
    for nonce in (earlier, other.nonce(0), b"\x01" + lease.nonce(0)[1:], b"", b"short"):
        lease.add(0, nonce)
        assert not lease.is_valid(0)


def test_a_suspension_that_only_the_wall_clock_shows_ends_the_lease():
    lease = lease_of(wall := [0])
    for _ in range(2):
        assert not lease.is_valid(0)
        for member in range(2):
            lease.add(member, lease.nonce(0))
        assert lease.is_valid(0)
        wall[0] += LEASE_MS


def test_a_sender_that_floods_a_relay_leaves_room_for_the_others():
    relay = ConfirmationRelay[str]()
    assert sum(relay.admit(b"%d" % each, b"flood", "flood", 0) for each in range(1_000)) == RELAYED_PER_SECOND // 4
    for each in range(10_000):
        relay.admit(b"%d" % each, b"%d" % (each // 100), "flood", 0)
    assert relay.admit(b"nonce", b"other", "other", 0)
    assert [relay.take_requesters(b"nonce", member) for member in (0, 0, 1)] == [["other"], [], ["other"]]
