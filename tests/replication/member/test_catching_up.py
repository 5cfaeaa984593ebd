"""When a replica counts as in step with its group."""

from bftkit.replication.member.catching_up import BEHIND_CHECKS, IN_STEP_CHECKS, CatchingUp


def test_a_replica_that_has_missed_nothing_is_in_step_at_once():
    lag = CatchingUp()
    assert not lag.is_known
    lag.check(7, 7, 7)
    assert (lag.is_known, lag.is_behind) == (True, False)


def test_a_returning_replica_must_follow_a_busy_group_for_a_while():
    lag = CatchingUp()
    lag.check(1_000, 1_000, 100)
    # It has all decisions, but executes them late. Then it is level for a moment only, after each fetch.
    for target in range(1_010, 1_400, 10):
        lag.check(target, target, target if target > 1_200 and target % 30 == 0 else target - 50)
        assert lag.is_behind
    verdicts = []
    for target in range(1_400, 1_400 + 10 * IN_STEP_CHECKS, 10):
        lag.check(target, target - 2, target - 8)
        verdicts.append(lag.is_behind)
    assert verdicts == [True] * (IN_STEP_CHECKS - 1) + [False]


def test_missing_decisions_make_a_replica_lag_again_and_slow_execution_does_not():
    lag = CatchingUp()
    for target in range(100):
        lag.check(target, target, 0)
    assert not lag.is_behind
    for target in range(100, 100 + BEHIND_CHECKS):
        lag.check(target, 99, 0)
    assert not lag.is_behind
    lag.check(200, 99, 0)
    assert lag.is_behind
