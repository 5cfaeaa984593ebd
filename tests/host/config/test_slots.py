"""Slots of equal length: when they begin, and with which of them an engine may take over."""

from datetime import UTC, datetime, timedelta

import pytest

from bftkit.host.config.genesis_schema import SlotsSection

ORIGIN = datetime(2030, 1, 1, tzinfo=UTC)


def test_slots_begin_one_after_the_other():
    slots = SlotsSection(origin=ORIGIN, slot_ms=400, slots_per_epoch=3)
    assert [slots.start_of(slot) - ORIGIN for slot in (0, 3, 6)] == [
        timedelta(milliseconds=1_200 * n) for n in range(3)
    ]


def test_a_hundred_years_of_slots_do_not_drift():
    century = timedelta(days=36_500)
    slots = SlotsSection(origin=ORIGIN, slot_ms=333)
    assert slots.start_of(century // timedelta(milliseconds=333)) - ORIGIN == century // timedelta(
        milliseconds=333
    ) * timedelta(milliseconds=333)


def test_an_engine_takes_over_with_the_first_slot_of_a_slot_epoch():
    slots = SlotsSection(origin=ORIGIN, slots_per_epoch=32)
    with pytest.raises(ValueError, match=r"invalid slot 33: .*length 32.*; the next slot epoch begins at 64"):
        slots.start_of(33)


def test_a_slot_without_a_start_is_refused():
    with pytest.raises(ValueError, match=r"slots\.origin"):
        SlotsSection().start_of(1)
    with pytest.raises(ValueError, match="after the year 9999"):
        SlotsSection(origin=ORIGIN).start_of(10**15)
