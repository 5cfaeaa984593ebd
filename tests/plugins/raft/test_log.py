"""The log by itself, against a plain list of terms."""

from hypothesis import given, strategies as st

from bftkit_raft.log import RaftLog
from tests.plugins.raft.parts import entry

terms = st.lists(st.integers(2, 6), max_size=12).map(sorted)


def made(base: int, listed: list[int]) -> RaftLog:
    return RaftLog(base, 1, [entry(term) for term in listed])


@given(st.integers(1, 5), terms)
def test_terms_by_position(base, listed):
    log = made(base, listed)
    assert (log.last, log.last_term) == (base + len(listed), max(listed, default=1))
    held = [(position, term) for position in range(20) for term in range(8) if log.holds(position, term)]
    assert held == list(enumerate([1, *listed], base))


@given(terms, st.integers(1, 7))
def test_where_a_term_ends(listed, term):
    assert made(10, listed).last_up_to_term(term) == 10 + sum(one <= term for one in listed)


@given(terms, st.integers(0, 12))
def test_replacing_and_compacting(listed, at):
    keep = min(at, len(listed))
    log = made(10, listed)
    log.replace_from(10 + keep + 1, (entry(9),))
    assert log == made(10, [*listed[:keep], 9])
    log = made(10, listed)
    for position in (10 + keep, 10):
        log.compact_through(position)
        assert (log.base, log.base_term) == (10 + keep, [1, *listed][keep])
        assert log.entries_after(log.base, 99) == tuple(map(entry, listed[keep:]))
