"""What a peer pays for a turn."""

import pytest

from bftkit.chain.runtime import driver


def test_a_peer_pays_for_all_its_work_but_not_for_a_pause_of_the_thread(monkeypatch):
    clocks, readings = {"wall": 0.0, "cpu": 0.0}, []
    monkeypatch.setattr(driver, "perf_counter", lambda: clocks["wall"])
    monkeypatch.setattr(driver, "thread_time", lambda: readings.append(1) or clocks["cpu"])
    meter = driver.Meter()

    def work(peer, seconds, pause=0.0):
        clocks["wall"] += seconds + pause
        clocks["cpu"] += seconds
        meter.charge(peer)

    for _ in range(1_000):
        work(b"brief", 0.000_01)
    assert len(readings) < 25
    work(b"paused", 0.001, pause=5)
    work(None, 1)
    work(b"costly", 2)
    assert meter.seconds == pytest.approx({b"brief": 0.01, b"paused": 0.001, b"costly": 2}, abs=driver.BRIEF_S)
