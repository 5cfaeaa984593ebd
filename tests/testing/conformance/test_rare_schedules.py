"""The kit finds a rare kind of vote that compaction loses, and accepts sound engines in rare schedules."""

import pytest

from bftkit.plugins import load_engine
from bftkit.testing.conformance import NotConforming, check_engine
from bftkit.testing.conformance.case import Trial
from bftkit.testing.conformance.commitments import commitments
from bftkit.testing.conformance.messages import sealed_fields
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


def test_a_certificate_may_lose_a_surplus_signer():
    lines = [
        "cluster 4 interval=2 seed=323 powers=32,34,1,35",
        "on Proposal v1 p0 isolate 1",
        "on timeout v1 p0 isolate 3",
        "attack 20",
    ]
    assert Trial(sealed_fields, load_engine("hotstuff"), 4, 1).again(lines).problem() is None


def test_a_rebuilt_engine_may_keep_the_other_vote_of_a_member_that_votes_twice():
    """Member 2 sends two view changes for view 7, and builds the new view on the one that the original has dropped."""
    leaders = "2,2,2,0,2,0,1,2,0,3,0,3,2,1,2,2,2,2,2,2,2,2,2,3,2,2,2,2,2,2,2,0"
    lines = [
        "cluster 4 interval=2 seed=520 powers=454110216414535261,314504119990029389,384307168202282325,1"
        f" first_leaders={leaders}",
        "byzantine 2",
        "on commit v0 p3 withhold from 0 2 3",
        "on prepare v0 p3 withhold from 2",
        "on decision v0 p3 hide",
        "on prepare v3 p4 withhold from 0 1 2 3",
        "on prepare v3 p4 isolate 1",
        "on Suspect v3 p4 isolate 1 3",
        "on view-change v4 p0 mute 0",
        "on prepare v4 p3 withhold from 3",
        "on commit v4 p4 withhold from 0 2 3",
        "on commit v4 p4 mute 3",
        "on commit v4 p3 withhold from 2 3",
        "on commit v4 p3 timeout 0 3",
        "on commit v4 p3 reveal commit v4 p4 to 0",
        "on view-change v5 p0 mute 1",
        "on view-change v5 p0 isolate 1",
        "on prepare v5 p3 withhold from 0 1 2",
        "on prepare v5 p3 timeout 1",
        "on prepare v5 p4 withhold from 0 2 3",
        "on PrePrepare v5 p5 reveal Suspect v3 p4 to 0",
        "on FetchViewChange v5 p4 isolate 3",
        "on Suspect v5 p5 timeout 0 1 3",
        "on Suspect v5 p5 reveal prepare v5 p4 to 0 1 3",
        "on commit v5 p4 withhold from 0 1 2 3",
        "on view-change v6 p0 mute 0",
        "on view-change v6 p0 forge #746 to 0 1 2 3",
        "on view-change v7 p0 isolate 0",
        "on view-change v7 p0 timeout 0 1 3",
        "on FetchViewChange v6 p5 isolate 0",
        "on Suspect v6 p5 timeout 1",
        "on Suspect v6 p5 reveal prepare v4 p3 to 1 3",
        "on view-change v8 p0 isolate 3",
        "attack 62",
    ]
    assert Trial(commitments, load_engine("pbft"), 4, 1).again(lines).problem() is None
