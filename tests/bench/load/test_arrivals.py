"""Open loops: no call that was due is left out."""

from bftkit.bench.load.arrivals import MAX_MISSED, DueTimes


def test_instants_begin_when_the_first_is_asked_for_and_wait_for_nobody():
    dues = DueTimes(0.5)
    assert list(dues.missed(0.0, 100.0)) == []
    assert [dues.take(10.0), dues.take(17.0), dues.take(17.0)] == [10.0, 10.5, 11.0]
    assert list(dues.missed(0.0, 12.6)) == [(11.5, 1), (12.0, 1), (12.5, 1)]
    assert dues.take(12.6) == 11.5
    assert list(dues.missed(0.0, 11.5)) == []


def test_very_many_missed_times_are_grouped():
    dues = DueTimes(1 / 1024)
    dues.take(0.0)
    missed = list(dues.missed(0.0, float(1 << 20)))
    assert len(missed) <= MAX_MISSED
    assert sum(many for _, many in missed) == (1 << 30) - 1
    assert missed[0][0] == 1 / 1024
    assert missed[1][0] == (1 + missed[0][1]) / 1024
