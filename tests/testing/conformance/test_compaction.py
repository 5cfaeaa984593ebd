"""The kit finds a rare kind of vote that compaction loses, and accepts what a restart may legitimately change."""

import pytest

from bftkit.plugins import load_engine
from bftkit.testing.conformance import NotConforming, check_engine
from bftkit.testing.conformance.case import Trial
from bftkit.testing.conformance.commitments import commitments
from tests.testing.template.simplex import simplex_spec


def test_a_compaction_that_loses_only_the_votes_to_skip_a_view_is_reported():
    edit = ("*self.votes.values())\n", '*(vote for vote in self.votes.values() if vote.kind != "nullify"))\n')
    with pytest.raises(NotConforming, match=r"kind=nullify .* the record that compacts the log must keep the vote"):
        check_engine(simplex_spec(edit), properties=["durable-votes"], members=[4])


def test_a_rebuilt_engine_may_report_a_newer_certificate_than_the_original():
    """Member 2 finds the certificate of round 12 in a commit proof, and reports it instead of that of round 11."""
    leaders = "0,0,3,2,0*6,1,0*6,3,0*3,3,2,0,0,2,0,2,2,0,2,0"
    lines = [
        f"cluster 4 interval=2 seed=147 powers=18,33,18,33 first_leaders={leaders}",
        "byzantine 0",
        "on vote v4 p0 withhold from 0 1 2 3",
        "on vote v5 p0 withhold from 0 1 3",
        "on vote v6 p0 withhold from 0 2 3",
        "on bodies v10 p0 withhold from 1 2 3",
        "on decision v12 p7 hide",
        "on Proposal v13 p0 forge #927 to 2",
        "attack 66",
    ]
    assert Trial(commitments, load_engine("hotstuff"), 4, 1).again(lines).problem() is None
