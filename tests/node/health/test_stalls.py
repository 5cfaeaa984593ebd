"""Which work counts as stalled."""

from itertools import count
from threading import Event
from types import SimpleNamespace

from bftkit.node.health.stalls import StallSampler
from bftkit.node.health.watchdog import Watchdog


def after_three_seconds(sampler: StallSampler, *, is_loop_blocked: bool = False) -> str:
    return [sampler.sample(250 * step, is_loop_blocked=is_loop_blocked) for step in range(13)][-1]


def test_work_that_advances_is_not_stalled_however_long_it_lasts():
    numbers = count()
    assert not after_three_seconds(StallSampler(lambda: next(numbers), lambda: (5, next(numbers))))


def test_a_command_is_named_also_if_it_blocks_the_event_loop():
    sampler = StallSampler(lambda: None, lambda: (5, 2))
    reason = after_three_seconds(sampler, is_loop_blocked=True)
    assert reason == "command 5/2 has not returned for 3 s"
    assert sampler.stalled_command == (5, 2)


def test_a_command_is_not_blamed_while_the_disk_hangs():
    sampler = StallSampler(lambda: 0, lambda: (5, 2))
    reason = after_three_seconds(sampler)
    assert (sampler.disk_hangs, reason.startswith("its disk hangs"), sampler.stalled_command) == (True, True, None)


def test_only_the_log_names_the_function_that_blocks_the_event_loop():
    def log(text: str) -> None:
        logged.append((text, sampler.reason))
        is_logged.set()

    class Hurried(StallSampler):
        def sample(self, now_ms: int, **options: bool) -> str:
            return [StallSampler.sample(self, next(times), **options) for _ in range(13)][-1]

    sampler, times, is_logged, logged = Hurried(lambda: None, lambda: None), count(0, 250), Event(), []
    with Watchdog(sampler, SimpleNamespace(on_loop_blocked=lambda thread: None), None, log).watching():
        is_logged.wait(60)
    text, reason = logged[0]
    assert reason.startswith("its event loop is blocked")
    assert ("now in" in text, "now in" in reason) == (True, False)


def test_no_work_is_blamed_for_a_suspended_process():
    sampler = StallSampler(lambda: 0, lambda: (5, 2))
    assert [sampler.sample(now_ms) for now_ms in (0, 600_000, 600_100)] == ["", "", ""]
