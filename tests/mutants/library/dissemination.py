"""What a replica fetches, keeps and forgets of batches, broken on purpose."""

import msgspec

from bftkit.testing.faults.profile import Profile
from tests.mutants.runner import Mutant, Schedules, rewriting

LOSSY = Profile(duration_ms=600, loss=0.25, clients=3, envelopes=8, think_ms=10, checkpoint_interval=2)
"""Members that miss votes and bodies, and learn of decisions from their peers."""


MUTANTS = (
    Mutant(
        "bodies: one that arrives after its commit waits for another",
        "A batch whose body comes late stays in its track for ever, and is proposed again.",
        "bftkit.replication.replica.batching.dissemination:Dissemination._store",
        rewriting("not self._bodies.is_committed(body.ref.digest)", "True"),
        (Schedules(profile=msgspec.structs.replace(LOSSY, lost_bulk=4)),),
    ),
    Mutant(
        "bodies: those of a commit are not fetched",
        "A replica that learns of a commit without having voted for it lacks the batch, and executes nothing more.",
        "bftkit.replication.replica.batching.dissemination:Dissemination.on_decided",
        rewriting("self._fetch([", "(["),
        (Schedules(profile=LOSSY),),
    ),
)
"""All of them."""
