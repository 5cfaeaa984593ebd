"""What a replica knows after a crash, broken on purpose."""

from typing import Any

import msgspec

from tests.mutants.runner import Mutant, doing_nothing, fails, starting_unarmed
from tests.mutants.schedules import CRASHES, ROUGH, Schedules
from tests.plugins.pbft import test_recovery


def _without_proofs(original: Any) -> Any:
    return lambda state: msgspec.structs.replace(original(state), prepared=())


def _without_votes(original: Any) -> Any:
    return lambda state: msgspec.structs.replace(original(state), accepted=())


def _without_the_view(original: Any) -> Any:
    return lambda state: msgspec.structs.replace(original(state), view=0, active=True, view_change=None, new_view=None)


MUTANTS = (
    Mutant(
        "pbft: an accepted proposal is forgotten",
        "A restarted replica does not know what it has voted for.",
        "bftkit_pbft.recovery:_replay_accepted",
        doing_nothing,
        fails(test_recovery.test_a_backup_accepts_no_other_proposal_after_a_restart),
    ),
    Mutant(
        "pbft: a prepared certificate is forgotten",
        "P of a VIEW-CHANGE lacks what prepared before a crash (PBFT §4.4).",
        "bftkit_pbft.recovery:_replay_proof",
        doing_nothing,
        (Schedules("pbft", msgspec.structs.replace(ROUGH, crashes=6, power_cuts=2)), Schedules("pbft", CRASHES)),
    ),
    Mutant(
        "pbft: the view is forgotten",
        "A replica that left a view votes in it again after a crash (PBFT §4.4).",
        "bftkit_pbft.recovery:_replay_view_left",
        doing_nothing,
        (Schedules("pbft", msgspec.structs.replace(ROUGH, crashes=8)), Schedules("pbft", CRASHES)),
    ),
    Mutant(
        "pbft: no timer after a restart",
        "A restarted replica never repeats its votes.",
        "bftkit_pbft.engine:PbftEngine.start",
        starting_unarmed("retransmit"),
        (Schedules("pbft", CRASHES), Schedules("pbft", CRASHES)),
    ),
    Mutant(
        "pbft: the record of a checkpoint lacks P",
        "The record that replaces all earlier ones says nothing of what prepared above the checkpoint.",
        "bftkit_pbft.checkpointing:snapshot",
        _without_proofs,
        (
            Schedules("pbft", msgspec.structs.replace(ROUGH, crashes=6, power_cuts=2, interval=4)),
            Schedules("pbft", CRASHES),
        ),
    ),
    Mutant(
        "pbft: the record of a checkpoint lacks the view",
        "A replica that restarts after a checkpoint returns to the first view, whose primary the group has replaced.",
        "bftkit_pbft.checkpointing:snapshot",
        _without_the_view,
        (Schedules("pbft", msgspec.structs.replace(ROUGH, crashes=12, interval=2)),),
    ),
    Mutant(
        "pbft: an accepted NEW-VIEW is forgotten",
        "A restarted primary begins its view again with another NEW-VIEW, which contradicts the first (PBFT §4.4).",
        "bftkit_pbft.recovery:_replay_view_entered",
        doing_nothing,
        (Schedules("pbft", msgspec.structs.replace(ROUGH, crashes=6, power_cuts=4)),),
    ),
    Mutant(
        "pbft: the record of a checkpoint lacks accepted proposals",
        "A primary that restarts after a checkpoint proposes other batches for positions that it has used already.",
        "bftkit_pbft.checkpointing:snapshot",
        _without_votes,
        fails(test_recovery.test_a_snapshot_says_what_the_records_before_it_said),
    ),
)
"""All of them."""
