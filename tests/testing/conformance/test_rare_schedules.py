"""The kit finds a rare kind of vote that compaction loses, and accepts sound engines in rare schedules."""

import pytest
from msgspec.structs import replace

from bftkit.core.inputs import Received
from bftkit.plugins import load_engine
from bftkit.testing.conformance import NotConforming, check_engine
from bftkit.testing.conformance.case import Trial
from bftkit.testing.conformance.commitments import _Comparison, _reports_less, commitments
from bftkit.testing.conformance.messages import sealed_fields
from bftkit.testing.conformance.recordings import Recording
from bftkit_pbft.messages import ViewChange
from tests.testing.template.simplex import simplex_spec


def test_a_compaction_that_loses_only_the_votes_to_skip_a_view_is_reported():
    edit = ("*self.votes.values())\n", '*(vote for vote in self.votes.values() if vote.kind != "nullify"))\n')
    with pytest.raises(NotConforming, match=r"kind=nullify .* the record that compacts the log must keep the vote"):
        check_engine(simplex_spec(edit), properties=["durable-votes"], members=[4])


def two_view_changes() -> tuple[Recording, ViewChange, ViewChange]:
    """Let position 1 prepare in two views without a decision, and return what member 2 reports after each."""
    withheld = [f"on commit v{view} p1 withhold from 0 1 2 3" for view in (0, 1)]
    recording = Recording(Trial(commitments, load_engine("pbft"), 4, 1).again(["cluster 4", *withheld, "attack 20"]))
    older, newer, *_ = (each for sender, each in recording.messages if sender == 2 and isinstance(each, ViewChange))
    assert [each.prepared[0].view for each in (older, newer)] == [0, 1]
    return recording, older, replace(newer, prepared=newer.prepared[:1])


def test_a_rebuilt_engine_may_report_a_newer_certificate_than_the_original_but_not_an_older_one():
    recording, older, newer = two_view_changes()
    assert not _reports_less(recording.group, 2, newer, older)
    assert _reports_less(recording.group, 2, older, newer)


def test_a_certificate_may_lose_a_surplus_signer():
    lines = ["cluster 4 interval=3 seed=8 powers=32,34,1,35", "cut 3", "submit a of 0", "run 750", "settle 60000"]
    assert Trial(sealed_fields, load_engine("hotstuff"), 4, 1).again(lines).problem() is None


def test_a_rebuilt_engine_may_keep_the_other_vote_of_a_member_that_votes_twice():
    recording, older, newer = two_view_changes()
    comparison = _Comparison(recording, 1, compacts=False)
    first, rival = Received(0, 2, newer), replace(newer, prepared=older.prepared)
    assert comparison._has_double_vote([first, Received(0, 2, rival)])
    assert not comparison._has_double_vote([first, first, Received(0, 3, rival), Received(0, 2, older)])
