"""The order of the pool, and what leaves it."""

from collections import Counter
from hashlib import sha256

import pytest
from hypothesis import given, strategies as st

from bftkit.chain import Admission
from bftkit.chain.protocol.mempool.check import Verdict
from bftkit.chain.protocol.mempool.entry import ENTRY_BYTES, FRAMING_BYTES, MAX_SOURCES, Entry
from bftkit.chain.protocol.mempool.pool import PEER_DIVISOR, Pool

OWN = b"own"
SIZE = 2 * 4 + ENTRY_BYTES


class Rig:
    """A pool with room for a number of transactions, whose names have four characters."""

    def __init__(self, room: int = 100, per_sender: int = 100) -> None:
        self.dropped: dict[str, str] = {}
        self.pool = Pool(
            OWN, room * SIZE, per_sender, lambda name, reason: self.dropped.update({name.decode(): reason})
        )

    def add(self, name: str, source: bytes = OWN, **admission) -> None:
        entry = Entry(name.encode(), name.ljust(4).encode(), source, Verdict(None, ""))
        self.pool.add(entry, Admission(**admission), has_power=False)

    def pay(self, sender: str, sequence: int, priority: int = 0, source: bytes = OWN) -> None:
        self.add(f"{sender}{sequence}", source, sender=sender, sequence=sequence, next_sequence=0, priority=priority)

    def best(self, count: int = 1_000) -> list[str]:
        return [entry.data.decode().strip() for entry in self.pool.ranking.best(count * (4 + FRAMING_BYTES), 1_000)]


def test_without_attributes_the_order_is_that_of_arrival():
    rig = Rig()
    for name in "cab":
        rig.add(name)
    assert (rig.best(), rig.best(2)) == (["c", "a", "b"], ["c", "a"])


def test_priority_decides_between_senders_but_not_within_one():
    rig = Rig()
    for sender, sequence, priority in (("a", 1, 9), ("a", 0, 1), ("b", 0, 5), ("c", 0, 0)):
        rig.pay(sender, sequence, priority)
    rig.add("d0", sender="d", priority=2)
    rig.add("d1", sender="d", priority=7)
    assert rig.best() == ["b0", "d0", "d1", "a0", "a1", "c0"]


def test_a_transaction_waits_for_a_gap_to_close():
    rig = Rig()
    rig.pay("a", 0)
    rig.pay("a", 2)
    assert rig.best() == ["a0"]
    rig.pay("a", 1)
    assert rig.best() == ["a0", "a1", "a2"]


def test_a_transaction_that_does_not_fit_holds_back_its_successors_only():
    rig = Rig()
    rig.pool.add(Entry(b"long", bytes(100), OWN), Admission(sender="a", priority=9), has_power=False)
    rig.add("a1", sender="a")
    rig.add("b")
    assert rig.best(3) == ["b"]


def test_a_pending_transaction_takes_no_room_and_holds_back_no_successor():
    rig = Rig()
    for sequence in range(3):
        rig.pay("a", sequence)
    assert [entry.hash for entry in rig.pool.ranking.best(4 + FRAMING_BYTES, 1, {b"a0"})] == [b"a1"]


def test_only_a_higher_priority_replaces_a_transaction():
    rig = Rig()
    for name, priority in (("old", 1), ("same", 1), ("new", 2)):
        rig.add(name, sender="a", sequence=0, priority=priority)
    rig.add("used", sender="a", sequence=0, next_sequence=1, priority=9)
    assert (rig.best(), list(rig.dropped)) == (["new"], ["same", "old", "used"])


def test_a_sender_is_limited_and_keeps_its_earliest_transactions():
    rig = Rig(per_sender=2)
    for sequence in (2, 1, 0, 3):
        rig.pay("a", sequence)
    assert (rig.best(), list(rig.dropped)) == (["a0", "a1"], ["a2", "a3"])


def test_a_peer_evicts_only_its_own_transactions():
    rig = Rig(room=2 * PEER_DIVISOR)
    rig.add("poor", b"other")
    for number in range(9):
        rig.add(str(number), b"flooder", priority=number + 1)
    assert rig.best() == ["8", "7", "poor"]


def test_a_peer_cannot_evict_what_another_has_sent_too():
    rig = Rig(room=2 * PEER_DIVISOR)
    rig.pay("a", 0, source=b"flooder")
    rig.pool.entries[b"a0"].note_copy(b"other", has_power=False)
    rig.pay("a", 1, source=b"other")
    for number in range(9):
        rig.add(str(number), b"flooder", priority=number + 1)
    assert rig.best() == ["8", "7", "a0", "a1"]


def test_the_copies_of_a_transaction_take_bounded_memory_and_leave_room_for_validators():
    entry = Entry(b"", b"", b"first")
    for number in range(2 * MAX_SOURCES):
        entry.note_copy(b"%d" % number, has_power=False)
    for _ in range(2):
        entry.note_copy(b"validator", has_power=True)
    assert entry.other_sources[MAX_SOURCES:] == (b"validator",)


@given(st.lists(st.tuples(st.integers(0, 9), st.sampled_from([b"a", b"b", b"correct"])), max_size=80))
def test_colluding_peers_cannot_evict_what_a_peer_within_its_share_has_sent(steps):
    rig, protected = Rig(room=2 * PEER_DIVISOR), set()
    for number, key in steps:
        name = str(number % 2 if key == b"correct" else number)
        protected |= {name.encode()} if key == b"correct" else set()
        if entry := rig.pool.entries.get(name.encode()):
            entry.note_copy(key, has_power=False)
        else:
            rig.add(name, key, priority=int(name))
        counts = Counter(each.source for each in rig.pool.entries.values())
        assert protected <= set(rig.pool.entries) and max(counts.values()) <= 2
        assert {key: (each.count, each.size) for key, each in rig.pool.sources.items()} == {
            key: (count, count * SIZE) for key, count in counts.items()
        }
        assert rig.pool.size == len(rig.pool.entries) * SIZE
        assert all(len(each.log) <= 2 * each.count for each in rig.pool.sources.values())


def test_transactions_that_cannot_be_proposed_evict_none_that_can():
    rig = Rig(room=2)
    rig.pay("a", 0)
    rig.pay("a", 1)
    rig.pay("b", 1, priority=1_000)
    assert (rig.best(), list(rig.dropped)) == (["a0", "a1"], ["b1"])


def test_a_gap_from_another_peer_evicts_nothing():
    rig = Rig(room=PEER_DIVISOR)
    for sequence in range(PEER_DIVISOR):
        rig.pay("a", sequence)
    rig.pay("b", 1, priority=1_000, source=b"peer")
    assert list(rig.dropped) == ["b1"]


def test_a_full_pool_evicts_the_lowest_priority_with_its_successors():
    rig = Rig(room=3)
    for sender, sequence, priority in (("a", 1, 9), ("a", 0, 1), ("b", 0, 5), ("c", 0, 2)):
        rig.pay(sender, sequence, priority)
    assert (rig.best(), list(rig.dropped)) == (["b0", "c0"], ["a0", "a1"])


def test_a_high_priority_behind_a_low_one_evicts_nothing():
    rig = Rig(room=2 * PEER_DIVISOR)
    rig.pay("a", 0, priority=1)
    for sequence in (1, 2):
        rig.pay("a", sequence, priority=10**12, source=b"peer")
    rig.pay("b", 0, priority=5, source=b"peer")
    assert list(rig.dropped) == ["a2"]


def test_a_transaction_that_was_set_aside_is_evicted_first():
    rig = Rig(room=2)
    rig.add("poor")
    rig.add("junk", priority=9)
    rig.pool.set_aside(rig.pool.entries[b"junk"].queue, now=0, hold_ms=1, problem="")
    rig.add("new")
    assert list(rig.dropped) == ["junk"]


def test_a_pool_with_room_ranks_nothing_for_eviction():
    rig = Rig()
    for sequence in range(9):
        rig.pay("a", sequence)
    assert not rig.pool.sources[OWN].heap and rig.pool.sources[OWN].worst().hash == b"a8"


def test_the_senders_of_a_block_go_to_the_back_of_the_rotation():
    rig = Rig()
    for name in ("a0", "a1", "a2", "b0", "b1", "c0", "d0"):
        rig.pay(name[0], int(name[1]))
    rig.pool.remove_all([rig.pool.entries[name] for name in (b"a0", b"b0", b"d0", b"a1")])
    assert [entry.hash for entry in rig.pool.ranking.waiting(())] == [b"c0", b"b1", b"a2"]
    assert rig.pool.size == rig.pool.sources[OWN].size == 3 * SIZE


def test_a_replacement_keeps_its_successors_ready():
    rig = Rig()
    for sequence in (0, 1, 3):
        rig.pay("a", sequence)
    rig.add("new", sender="a", sequence=0, next_sequence=0, priority=1)
    assert rig.best() == ["new", "a1"]


def test_a_final_transaction_leaves_no_gap():
    rig = Rig()
    for sequence in (0, 1):
        rig.pay("a", sequence)
    rig.pool.remove(rig.pool.entries[b"a0"])
    assert rig.best() == ["a1"]


def test_among_equal_priorities_the_largest_source_makes_room():
    rig = Rig(room=2 * PEER_DIVISOR)
    for number in range(2 * PEER_DIVISOR):
        rig.add(str(number), b"%d" % (number // 2))
    rig.add("late", b"newcomer")
    assert "late" in rig.best()


def test_new_keys_make_a_bounded_number_of_sources():
    rig = Rig(room=10_000)
    for number in range(2 * MAX_SOURCES):
        rig.add(str(number), b"%d" % number)
    assert len(rig.pool.sources) == MAX_SOURCES + 1


def test_a_recheck_removes_reranks_and_closes_gaps():
    rig = Rig()
    for sender, sequence in (("a", 0), ("a", 2), ("b", 0), ("c", 0)):
        rig.pay(sender, sequence)
    verdicts: list[Admission | str] = [Admission(sender="a", sequence=each, next_sequence=2) for each in (0, 2)]
    verdicts += ["no funds", Admission(sender="c", sequence=0, next_sequence=0, priority=1)]
    rig.pool.recheck(list(rig.pool.entries.values()), verdicts)
    assert (rig.best(), rig.dropped["b0"]) == (["c0", "a2"], "no funds")


@pytest.mark.parametrize(
    "wrong", [{"priority": 1.5}, {"sender": 1}, {"sequence": 1}, {"sender": "a", "next_sequence": 1}]
)
def test_an_invalid_admission_is_refused_where_it_is_made(wrong):
    with pytest.raises(TypeError):
        Admission(**wrong)


@given(st.lists(st.tuples(st.sampled_from("abc"), *[st.integers(0, 5)] * 3), max_size=60))
def test_the_limits_and_each_senders_order_always_hold(steps):
    rig, places = Rig(room=8, per_sender=4), {}
    for number, (sender, sequence, priority, source) in enumerate(steps):
        name = sha256(bytes([number])).hexdigest()[:4]
        places[name] = sender, sequence
        rig.add(
            name,
            b"%d" % source if source else OWN,
            sender=sender,
            sequence=sequence,
            next_sequence=0,
            priority=priority,
        )
        entries = rig.pool.entries.values()
        assert rig.pool.size == len(entries) * SIZE <= 8 * SIZE
        assert len(entries) + len(rig.dropped) == number + 1
        assert all(count <= 2 for key, count in Counter(each.source for each in entries).items() if key != OWN)
        for each in "abc":
            held = {places[key.decode()][1] for key in rig.pool.entries if places[key.decode()][0] == each}
            proposed = [places[name][1] for name in rig.best() if places[name][0] == each]
            assert proposed == list(range(min(set(range(9)) - held))) and len(held) <= 4


@given(st.lists(st.tuples(st.integers(0, 3), st.sampled_from("ab"), *[st.integers(0, 3)] * 3), max_size=40))
def test_each_sender_has_the_place_of_its_first_transaction(steps):
    rig = Rig(room=6)
    for number, (action, sender, sequence, expected, priority) in enumerate(steps):
        place = {"sender": sender, "next_sequence": expected, "priority": priority}
        chosen = list(rig.pool.entries.values())[sequence::2]
        if action < 2:
            rig.add(str(number), sequence=sequence, **place)
        elif action == 2:
            rig.pool.recheck(chosen, [Admission(sequence=each.position, **place) for each in chosen])
        else:
            rig.pool.remove_all(chosen, "dropped" * (priority % 2))
        firsts = {entry.queue: first for entry in rig.pool.entries.values() if (first := entry.queue.ready(0))}
        assert set(rig.pool.ranking.rotation) == set(rig.pool.ranking._ranked) == set(firsts)
        for queue, first in firsts.items():
            assert (queue.ticket.negated_priority, queue.ticket.arrival) == (-first.priority, first.arrival)
