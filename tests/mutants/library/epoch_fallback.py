"""Mutants of the fallback from an epoch without commits."""

import msgspec

from bftkit.core.epoch import Genesis, fallback_config
from tests.mutants.library.schedules import CHANGING
from tests.mutants.runner import Mutant, Schedules, doing_nothing, fails, rewriting
from tests.replication.replica.epochs import test_fallback, test_stall_detector
from tests.testing.faults.mute_engine import FOR_EVER_MS

CALM = msgspec.structs.replace(CHANGING, swaps=3, clients=2)
DUMB = Schedules("raft", profile=CALM, silent_ms=FOR_EVER_MS)
RESTARTING = Schedules(
    "raft",
    profile=msgspec.structs.replace(CALM, power_cuts=4, duration_ms=4_000),
    silent_ms=FOR_EVER_MS,
)

MUTANTS = (
    Mutant(
        "abandon: a Byzantine epoch has a fallback",
        "One member can leave both the signers and the voters without a quorum.",
        "bftkit.protocol.reconfig.change:abandoning_problem",
        doing_nothing,
        (Schedules(profile="changes"),),
    ),
    Mutant(
        "abandon: a timeout ends the pause",
        "A member votes again although others have signed in reliance on its pause.",
        "bftkit.replication.replica.epochs.stall_detector:StallDetector.update",
        rewriting(">= to_resume", ">= 0"),
        fails(test_stall_detector.test_no_delay_leaves_both_the_signers_and_the_voters_without_a_quorum),
    ),
    Mutant(
        "abandon: a restart ends the pause",
        "A member forgets its promise not to vote.",
        "bftkit.replication.replica.epochs.fallback:EpochFallback.recover",
        rewriting("self._may_sign()", "False"),
        fails(test_fallback.test_members_that_missed_the_signatures_stay_paused_even_after_a_restart),
    ),
    Mutant(
        "abandon: voters give up, too",
        "A member signs that nothing was decided, though it has cast a vote that may have decided something.",
        "bftkit.replication.replica.epochs.fallback:EpochFallback._may_sign",
        lambda original: lambda self: not self._host.guard.epoch_closed,
        fails(test_fallback.test_a_member_that_has_voted_never_signs_the_fallback, 0),
    ),
    Mutant(
        "abandon: the state stays behind",
        "After an abandoned epoch, the state still counts as part of it.",
        "bftkit.app.execution.executor:Executor.enter_epoch",
        doing_nothing,
        (DUMB,),
    ),
    Mutant(
        "abandon: forgotten by a restart",
        "Recovery does not continue the fallback that the previous run had signed.",
        "bftkit.replication.replica.epochs.fallback:EpochFallback.resume",
        doing_nothing,
        (RESTARTING,),
    ),
    Mutant(
        "abandon: the chain passes over it",
        "The fallback epoch names the epoch before the abandoned one as its parent.",
        "bftkit.protocol.reconfig.epoch_chain:fallen_back_genesis",
        lambda original: lambda genesis: Genesis(fallback_config(genesis.config), genesis.start, genesis.parent),
        (DUMB,),
    ),
)
