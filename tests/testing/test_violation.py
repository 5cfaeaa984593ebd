"""Identifying the rule that a violation breaks."""

from bftkit.testing.violation import rule_of


def test_a_rule_is_known_without_its_numbers():
    one = "n3 executes position 17 at height 12 after (3, 4)"
    assert rule_of(one) == rule_of("n0 executes position 2 at height 1 after (1, 1)")
    assert rule_of(one) != rule_of("n3 signs conflicting statements for ('prepare', 0, 1)")
