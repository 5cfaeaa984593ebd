"""How far a group may go between two checkpoints, and still leave a view."""

from __future__ import annotations

import re

import pytest

from bftkit.core.batch import BatchRef
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import MESSAGE_BYTES
from bftkit.core.ids import LARGEST_NUMBER, canonical
from bftkit.core.inputs import CaughtUp, CheckpointStable
from bftkit.core.outputs import Broadcast
from bftkit.core.statement import Statement
from bftkit_pbft.engine import SPEC
from bftkit_pbft.messages import (
    PREPARE_KIND,
    NewView,
    NewViewCopy,
    PreparedProof,
    PrePrepare,
    Reproposal,
    ViewChangeCopy,
    ViewChangeName,
    proposal_digest,
)
from bftkit_pbft.state import initial_state
from bftkit_pbft.validation import check
from bftkit_pbft.view_change import leave_view
from bftkit_pbft.window import window_length
from tests.plugins.pbft.lone import Lone, sent
from tests.plugins.pbft.parts import batch, checkpoint_at, context_of, signed

LAST = LARGEST_NUMBER - 1
"""The highest view that there is."""


@pytest.mark.parametrize(
    ("members", "interval", "options"),
    [
        (4, 256, {"window_factor": 8}),
        (7, 128, {"window_factor": 8}),
        (31, 256, {}),
        (100, 128, {}),
        (100, 1, {"window_factor": 2}),
        (256, 16, {"window_factor": 8}),
    ],
)
def test_a_view_can_be_left_with_a_full_window_however_long_its_messages_are(members, interval, options):
    context = context_of(1, members, interval=interval, **options)
    low, quorum = LARGEST_NUMBER // 2, context.membership.quorum.quorum
    checkpoint = checkpoint_at(low, [0], members).checkpoint
    signatures = dict.fromkeys(range(members), bytes(64))
    stable = CheckpointCertificate(checkpoint, QuorumCertificate.of(checkpoint.statement(), signatures, members))
    state = initial_state(context, stable)
    refs = (
        BatchRef(bytes(32), members - 1, 2**32 - 1, context.limits.max_batch_bytes, 2**63 - 1, bytes(32), bytes(32)),
    )
    positions = range(low + 1, state.vote_limit + 1)
    for position in positions:
        statement = Statement(PREPARE_KIND, LAST - 1, position, proposal_digest(refs))
        votes = {signer: bytes(64) for signer in range(quorum)}
        state.slot(position).prepared = PreparedProof(QuorumCertificate.of(statement, votes, members), refs)
    out = []
    leave_view(state, LAST, out)
    (view_change,) = [signed(1, one.message) for one in out if isinstance(one, Broadcast)]
    assert len(view_change.prepared) == len(positions) >= interval
    assert check(context, 1, view_change) is None
    names = tuple(ViewChangeName(signer, bytes(32)) for signer in range(members))
    new_view = signed(1, NewView(LAST, names, tuple(Reproposal(position, refs) for position in positions)))
    for message in (ViewChangeCopy(members - 1, view_change), NewViewCopy(members - 1, new_view)):
        assert len(canonical(message)) <= MESSAGE_BYTES


def test_the_window_is_as_long_as_asked_for_where_that_fits():
    assert window_length(context_of(0, 31, interval=128)) == 384
    assert 128 < window_length(context_of(0, 100, interval=128)) < 384


@pytest.mark.parametrize("powers", [(1,) * 256, (1,) * 255 + (200,)], ids=["equal", "unequal"])
def test_the_largest_group_keeps_three_intervals_of_a_chain(powers):
    assert window_length(context_of(0, 256, interval=16, powers=powers)) == 48


@pytest.mark.parametrize(("options", "waits"), [({}, False), ({"window_factor": 2}, True)])
def test_the_default_window_holds_back_no_offer_at_the_greatest_depth(options, waits):
    """A checkpoint is stable two delays after its position, while 16 further positions are open."""
    primary, held_back = Lone(own=0, interval=16, **options), []
    for position in range(1, 100):
        decided = position - 16
        stable = (decided - 11) // 16 * 16  # 16 positions take three delays
        if decided > 0:
            primary.step(CaughtUp(0, decided, (), None))
        if stable > primary.state.low:
            primary.step(CheckpointStable(0, checkpoint_at(stable, [0, 1, 2], 4)))
        held_back.append(not sent(primary.offer(batch(f"b{position}")), PrePrepare))
    assert any(held_back) is waits


def test_a_group_that_could_not_come_to_its_first_checkpoint_is_refused():
    problem = SPEC.window_problem(context_of(0, 100, interval=512))
    assert re.search(r"pbft with 100 members .* orders at most 2\d\d positions .* checkpoint_interval is 512", problem)
