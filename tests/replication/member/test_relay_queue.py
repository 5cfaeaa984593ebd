"""Whatever a hostile organization sends into a chain of observers, other paths keep their requests and their turns."""

from hypothesis import HealthCheck, given, settings, strategies as st

from bftkit.replication.member.gossip.relay_queue import NAME_BYTES, RelayQueue

HONEST = (b"acme/o1", b"acme/o2", b"acme/shop")
CAPACITY = 64 * NAME_BYTES
_names = st.sampled_from((*HONEST, b"", b"evil", b"other/a"))
_paths = st.builds(
    lambda hops, name, forged: (*HONEST[:hops], b"evil/%d" % name, *forged),
    st.integers(0, 2),
    st.integers(0, 9),
    st.lists(_names, max_size=3),
)
_floods = st.lists(st.tuples(_paths, st.integers(0, 80), st.integers(0, 20_000)), max_size=8)


@settings(deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
@given(_floods, _floods)
def test_a_flood_at_each_hop_at_most_halves_the_share_of_a_path(before, after):
    queue = RelayQueue(CAPACITY)
    for path, count, size in (*before, (HONEST, 1, 1), *after):
        queue.extend(path, [bytes(size)] * count)
    served = [queue.popleft() for _ in range(len(queue))]
    assert (HONEST, bytes(1)) in served[: 2 ** len(HONEST)]
    assert sum(len(item) + NAME_BYTES * len(path) for path, item in served) <= CAPACITY
