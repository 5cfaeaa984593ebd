"""What is remembered across restarts, broken on purpose."""

from typing import Any

import msgspec

from bftkit_hotstuff.messages import TimedOutView
from tests.mutants.hotstuff.schedules import THREE_CHAIN, rough
from tests.mutants.runner import Mutant, doing_nothing, fails, rewriting
from tests.mutants.schedules import CRASHES, Schedules
from tests.plugins.hotstuff import test_pacemaker, test_recovery
from tests.plugins.hotstuff.lone import Lone


def _forgets_its_vote(original: Any) -> Any:
    def restore(context: Any, checkpoint: Any, records: Any) -> Any:
        state = original(context, checkpoint, records)
        state.voted_round, state.voted_block, state.timed_out, state.proposal = 0, b"", None, None
        return state

    return restore


def _overlooks_its_timeouts(original: Any) -> Any:
    def restore(context: Any, checkpoint: Any, records: Any) -> Any:
        return original(context, checkpoint, [record for record in records if not isinstance(record, TimedOutView)])

    return restore


def _unlocked(original: Any) -> Any:
    def restore(context: Any, checkpoint: Any, records: Any) -> Any:
        state = original(context, checkpoint, records)
        state.lock = None
        return state

    return restore


def _without_blocks(original: Any) -> Any:
    def snapshot(state: Any) -> Any:
        made = original(state)
        return type(made)(*[() if name == "blocks" else getattr(made, name) for name in made.__struct_fields__])

    return snapshot


def _without_what_came_with_it(original: Any) -> Any:
    def snapshot(state: Any) -> Any:
        return msgspec.structs.replace(original(state), voted_tc=None)

    return snapshot


_NEVER_VOTES = test_pacemaker.test_a_member_that_has_timed_out_never_votes_in_that_view_again

MUTANTS = (
    Mutant(
        "hotstuff: the record that replaces all others is not read",
        "A replica that restarts after a checkpoint has lost the block that the next ones build on.",
        "bftkit_hotstuff.recovery:_replay_snapshot",
        doing_nothing,
        (Schedules("hotstuff", CRASHES),),
    ),
    Mutant(
        "hotstuff: the last vote is forgotten",
        "A replica that restarts may vote again in the rounds that it has voted or timed out in.",
        "bftkit_hotstuff.recovery:restore",
        _forgets_its_vote,
        (rough(),),
    ),
    Mutant(
        "hotstuff: timeouts are forgotten",
        "A replica that restarts may vote in a view after its TIMEOUT (Jolteon Fig. 2, Timeout).",
        "bftkit_hotstuff.recovery:restore",
        _overlooks_its_timeouts,
        (rough(),),
    ),
    Mutant(
        "hotstuff: the lock is forgotten",
        "A replica that restarts is locked on nothing (HotStuff Algorithm 5).",
        "bftkit_hotstuff.recovery:restore",
        _unlocked,
        (rough(options=THREE_CHAIN),),
    ),
    Mutant(
        "hotstuff: the newest certificate is forgotten",
        "A replica that restarts knows no QC, and times out as if it had never seen one.",
        "bftkit_hotstuff.recovery:_learn",
        doing_nothing,
        (rough(),),
    ),
    Mutant(
        "hotstuff: blocks are not in the snapshot",
        "The record that replaces all others names no blocks above the checkpoint.",
        "bftkit_hotstuff.checkpointing:snapshot",
        _without_blocks,
        (Schedules("hotstuff", CRASHES),),
    ),
    Mutant(
        "hotstuff: a block is said again without its reason",
        "The record that replaces all others leaves out the timeout certificate that came with the last block.",
        "bftkit_hotstuff.checkpointing:snapshot",
        _without_what_came_with_it,
        fails(test_recovery.test_a_repeated_proposal_keeps_the_timeout_certificate_that_it_had),
    ),
    Mutant(
        "hotstuff: a recorded timeout covers no round",
        "A replica that restarts repeats its TIMEOUT, and votes in that view all the same.",
        "bftkit_hotstuff.recovery:_replay_timed_out",
        rewriting("last_round(record.view)", "state.voted_round"),
        fails(_NEVER_VOTES, "jolteon", Lone.again),
    ),
    Mutant(
        "hotstuff: a timeout is not in the snapshot",
        "A replica that restarts after a checkpoint votes in the view in which it has timed out.",
        "bftkit_hotstuff.checkpointing:snapshot",
        rewriting("state.voted_round,", "min(state.voted_round, state.round - 1),"),
        fails(_NEVER_VOTES, "jolteon", test_pacemaker.compacted_and_restarted),
    ),
    Mutant(
        "hotstuff: catching up lifts a timeout",
        "A replica that has caught up votes in the view in which it has timed out.",
        "bftkit_hotstuff.checkpointing:on_synced",
        rewriting("state.tree.prune()", "state.tree.prune(); state.voted_round = state.round - 1"),
        fails(_NEVER_VOTES, "jolteon", test_pacemaker.caught_up),
    ),
)
"""All of them."""
