"""The price of a message."""

import pytest

from bftkit.replication.replica.message_cost import processing_us


@pytest.mark.parametrize(
    ("fields", "signatures", "data", "expected"),
    [(0, 0, 0, 20), (99, 0, 299, 20), (200, 1, 0, 72), (24_000, 0, 0, 260), (100, 2_000, 262_144, 100_894)],
)
def test_a_message_costs_a_flat_price_its_bytes_and_its_signatures(fields, signatures, data, expected):
    assert processing_us(fields, signatures, data=data) == expected
