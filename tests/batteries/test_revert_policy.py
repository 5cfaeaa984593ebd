"""The policy returns to the proven engine only if too many views were lost."""

from __future__ import annotations

import pytest

from bftkit.batteries.revert_policy import RevertOptions, decide
from bftkit.errors import EngineError
from bftkit.plugins import load_policy
from bftkit.protocol.reconfig.policy import LogFigures

OPTIONS = RevertOptions(engine="pbft", engine_options={"view_timeout_ms": 900}, lost_views=5)


@pytest.mark.parametrize(("engine", "lost_views"), [("pbft", 50), ("hotstuff", 4), ("raft", None)])
def test_the_policy_proposes_nothing_without_a_reason(engine, lost_views):
    assert decide(OPTIONS, LogFigures(engine, 3, 900, 100, lost_views)) is None


def test_the_policy_returns_after_too_many_lost_views():
    proposal = decide(OPTIONS, LogFigures("hotstuff", 3, 900, 100, 5))
    assert proposal is not None
    assert (proposal.engine, proposal.options, proposal.allow_downgrade) == ("pbft", {"view_timeout_ms": 900}, False)
    assert proposal.why == "hotstuff has lost 5 views within 100 positions"


def test_the_policy_is_loaded_by_name():
    assert load_policy("retreat").decide is decide
    with pytest.raises(EngineError, match=r"policy 'advance' is not installed \(installed: .*retreat"):
        load_policy("advance")
