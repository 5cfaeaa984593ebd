"""Old bodies leave in portions, and the votes of a member that catches up leave late."""

from functools import partial

import anyio
import pytest

from bftkit.node.health import deferred_sends
from bftkit.node.health.deferred_sends import PORTION_BYTES, DeferredSends, is_vote
from bftkit.replica.messages import PeerStatus
from bftkit_hotstuff.engine import SPEC
from bftkit_hotstuff.messages import GENESIS_QC, Block, Proposal, Vote

pytestmark = pytest.mark.anyio


async def run_until(sends, condition):
    with anyio.fail_after(60):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(sends.run)
            while not condition():
                await anyio.sleep(0.001)
            tasks.cancel_scope.cancel()


async def test_bodies_leave_in_portions_each_once_and_members_take_turns():
    sent = []
    sends = DeferredSends(partial(sent.append, "flush"))
    for name in ("a1", "a2", "a3", "a4", "a4", "a5", "b1"):
        sends.pace(name[0], name.encode(), PORTION_BYTES // 2, partial(sent.append, name))
    assert sent == ["a1", "a2"]
    await run_until(sends, lambda: "a5" in sent)
    assert sent[2:] == ["a3", "b1", "flush", "a4", "a5", "flush"]


@pytest.mark.parametrize(("delay_s", "keeps_delaying"), [(0.02, True), (3_600, False)])
async def test_a_vote_leaves_after_its_delay_or_when_the_member_has_caught_up(delay_s, keeps_delaying, monkeypatch):
    monkeypatch.setattr(deferred_sends, "VOTE_DELAY_S", delay_s)
    sent, began = [], anyio.current_time()
    sends = DeferredSends(lambda: None)
    sends.delay(lambda: sent.append(anyio.current_time()))
    sends.delays_votes = keeps_delaying
    await run_until(sends, lambda: sent)
    assert (sent[0] >= began + delay_s) == keeps_delaying


def test_only_votes_of_the_engine_are_delayed():
    proposal = Proposal(Block(1, 1, 0, (), GENESIS_QC), None)
    assert [is_vote(SPEC, each) for each in (Vote(1, b""), proposal, PeerStatus(0, 0, 0))] == [True, False, False]
