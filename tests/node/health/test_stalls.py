"""Which work counts as stalled."""

from itertools import count

from bftkit.node.health.stalls import StallSampler


def after_three_seconds(sampler: StallSampler, blocked_in: str | None = None) -> str:
    return [sampler.sample(250 * step, blocked_in) for step in range(13)][-1]


def test_work_that_advances_is_not_stalled_however_long_it_lasts():
    numbers = count()
    assert not after_three_seconds(StallSampler(lambda: next(numbers), lambda: (5, next(numbers))))


def test_a_command_is_named_also_if_it_blocks_the_event_loop():
    sampler = StallSampler(lambda: None, lambda: (5, 2))
    reason = after_three_seconds(sampler, "apply")
    assert reason == "command 5/2 has not returned for 3 s"
    assert sampler.stalled_command == (5, 2)


def test_a_command_is_not_blamed_while_the_disk_hangs():
    sampler = StallSampler(lambda: 0, lambda: (5, 2))
    reason = after_three_seconds(sampler)
    assert (sampler.disk_hangs, reason.startswith("its disk hangs"), sampler.stalled_command) == (True, True, None)


def test_another_function_that_blocks_the_event_loop_is_named():
    reason = after_three_seconds(StallSampler(lambda: None, lambda: None), "check (bank.py)")
    assert reason.startswith("its event loop is blocked")
    assert reason.endswith("check (bank.py)")


def test_no_work_is_blamed_for_a_suspended_process():
    sampler = StallSampler(lambda: 0, lambda: (5, 2))
    assert [sampler.sample(now_ms) for now_ms in (0, 600_000, 600_100)] == ["", "", ""]
