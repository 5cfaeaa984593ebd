"""What a replica does about blocks that do not reach it, broken on purpose."""

from typing import Any

from bftkit.core.log import CommitEntry
from bftkit.testing.engines.group import EngineGroup
from bftkit_hotstuff.messages import Certificates
from bftkit_hotstuff.validation import window_length
from tests.mutants.hotstuff.schedules import UnderLoad, committed_under_load
from tests.mutants.runner import DirectCheck, GroupTest, Mutant, doing_nothing, fails
from tests.plugins.hotstuff import test_schedules, test_voting
from tests.plugins.hotstuff.lone import Lone, receivers
from tests.plugins.hotstuff.parts import chain_of


def with_a_cut_link(group: EngineGroup) -> str | None:
    """Cut the link between two successive leaders. That may cost the detours of their messages, and little more."""
    usual = committed_under_load(group, 300)
    group.deliverable = lambda sender, receiver, what: {sender, receiver} != {2, 3}
    committed_under_load(group, 100)
    beside = committed_under_load(group, 300)
    return None if beside >= 0.8 * usual else f"{beside} blocks are committed in the time of {usual}"


def with_a_member_that_waits_for_a_state(group: EngineGroup) -> str | None:
    """Let a member that was away get new blocks, and no committed positions. It may keep one window of blocks."""
    window = window_length(group.instances[3].engine.state.context)
    group.crash(3)
    committed_under_load(group, 2_000)
    group.deliverable = lambda sender, receiver, what: receiver != 3 or not isinstance(what, CommitEntry)
    group.restart(3)
    committed_under_load(group, 500)
    kept = group.instances[3].engine.state.tree.uncommitted
    return None if kept <= window + 1 else f"it keeps {kept} blocks, and a window has {window}"


def _only_proposals(original: Any) -> Any:
    def relay(state: Any, author: int, message: Any, out: Any) -> None:
        if not isinstance(message, Certificates):
            original(state, author, message, out)

    return relay


OFTEN_IDLE = GroupTest(test_schedules.test_a_cut_link_costs_few_rounds_if_the_group_is_often_idle, ((2, 3),))


def _look_at_the_last_qc() -> str | None:
    """A leader's last QC is passed on to a member that this leader does not reach."""
    voter, (first, second) = Lone(own=0), chain_of(2)
    voter.see(first)
    voter.state.relays[second.author, 3] = voter.now + 1_000
    out = voter.hear(second.author, Certificates(second.justify, None))
    return None if 3 in receivers(out, Certificates) else "that member waits for a proposal"


MUTANTS = (
    Mutant(
        "hotstuff: proposals are not relayed",
        "A member that a leader does not reach has to fetch each of its blocks.",
        "bftkit_hotstuff.block_sync:relay",
        doing_nothing,
        (UnderLoad(with_a_cut_link),),
    ),
    Mutant(
        "hotstuff: blocks pile up beside a state transfer",
        "A replica that waits for a state keeps all new blocks, also those that catch-up will bring.",
        "bftkit.core.block_tree:BlockTree.discard_through",
        doing_nothing,
        (UnderLoad(with_a_member_that_waits_for_a_state),),
    ),
    Mutant(
        "hotstuff: batches are requested over the cut link first",
        "The batches of a relayed proposal come from the member that has relayed it.",
        "bftkit_hotstuff.proposing:accept",
        lambda original: lambda state, message, out, sender: original(state, message, out, message.block.author),
        fails(test_voting.test_the_batches_of_a_relayed_proposal_come_from_its_sender_and_its_author_pays),
    ),
    Mutant(
        "hotstuff: the last QC is not relayed",
        "A member that a leader does not reach learns that no proposal follows (decision 0052).",
        "bftkit_hotstuff.block_sync:relay",
        _only_proposals,
        (DirectCheck(_look_at_the_last_qc),),
    ),
    Mutant(
        "hotstuff: batches wait at a cut link",
        "An idle leader is offered a batch at once if its origin does not reach it (decision 0052).",
        "bftkit_hotstuff.request_timers:_forward_around_link",
        doing_nothing,
        (OFTEN_IDLE,),
    ),
)
"""All of them."""
