"""A committed batch outlives the membership of its origin."""

from bftkit.core.batch import make_batch
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.replica.recovery import recover
from bftkit.testing.faults.profile import Profile
from bftkit.testing.simulation import seeded_world


def test_a_committed_batch_of_a_removed_member_is_taken_from_a_peer():
    settings = seeded_world(0, engine="raft", replicas=3, profile=Profile()).settings
    replica = recover(settings, None, (), 0).replica
    replica.start(0)
    body = make_batch(0, 3, [b"x"], 1)
    replica.decisions.decide(CommitEntry(1, (body.ref,), CommitProof()))
    replica.dissemination.on_body(1, body)
    assert replica.bodies.holds(body.ref)
