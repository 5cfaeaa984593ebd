"""An engine's time scale and message kinds are observed, not configured."""

from bftkit.plugins import load_engine
from bftkit.testing.engines.traits import observe_traits


def test_the_time_scale_and_the_kinds_are_observed():
    pbft = load_engine("pbft")
    fast, slow = (observe_traits(pbft, 4, pbft.options_type(view_timeout_ms=ms)) for ms in (40, 8_000))
    assert slow.normal_kinds == ("PrePrepare", "prepare", "commit")
    assert "view-change" in slow.other_kinds
    assert 40 <= fast.timeout_ms <= 80
    assert 8_000 <= slow.timeout_ms <= 16_000
