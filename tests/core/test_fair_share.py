"""Space and turns are divided between authorities, however many names one of them has."""

from typing import NamedTuple

from hypothesis import given, strategies as st

from bftkit.core.fair_share import FairQueue, Usage, fair_choice

HOLDERS = st.sampled_from([b"", b"a/x", b"a/y", b"a/z", b"b/x", b"c/x", b"c/y"])


class Item(NamedTuple):
    holder: bytes
    number: int = 0


def test_turns_alternate_between_authorities_and_then_between_their_holders():
    items = [Item(holder) for holder in b"a/x a/x a/y a/z b/x b/x c/x".split()]
    assert b" ".join(each.holder for each in fair_choice(items, 9, b"a/x")) == b"b/x c/x a/x b/x a/y a/z a/x"


@given(st.lists(HOLDERS), st.integers(0, 10))
def test_items_that_are_put_back_are_served_next(holders, count):
    queue = FairQueue([Item(holder, number) for number, holder in enumerate(holders)], b"")
    taken = [queue.popleft() for _ in range(min(count, len(holders)))]
    queue.put_back(taken)
    assert [queue.popleft() for _ in taken] == taken


@given(st.lists(HOLDERS), HOLDERS)
def test_each_item_is_served_once_and_in_the_order_of_its_holder(holders, after):
    items = [Item(holder, number) for number, holder in enumerate(holders)]
    assert sorted(fair_choice(items, len(items), after), key=lambda item: item.holder) == sorted(items)


def test_each_authority_finds_room_and_the_total_is_bounded():
    usage = Usage()
    for holder in (b"%d/%d" % (authority, name) for authority in range(20) for name in range(20)):
        while usage.has_room(holder, 64):
            usage.add(holder)
    assert [usage.by_authority[name] for name in (b"0", b"1", b"2")] == [64, 32, 16]
    assert usage.total <= 128
    for holder, amount in list(usage.by_holder.items()):
        usage.add(holder, -amount)
    assert (usage.total, len(usage.by_holder), len(usage.by_authority)) == (0, 0, 0)


def test_displacement_ends_with_equal_shares():
    usage, hostile = Usage(), [b"evil/%d" % name for name in range(40)]
    for holder in hostile:
        usage.add(holder)
    for holder in [b"acme/shop"] * 40 + [b"acme/till"] * 40 + hostile:
        if (other := usage.displaced_by(holder)) is not None:
            usage.add(other, -1)
            usage.add(holder)
    assert (usage.by_authority[b"evil"], usage.by_holder[b"acme/shop"], usage.by_holder[b"acme/till"]) == (20, 10, 10)
