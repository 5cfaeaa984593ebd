"""How far a group may go between two checkpoints, and still leave a view."""

from __future__ import annotations

import re

import pytest

from bftkit.core.batch import BatchRef
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import MESSAGE_BYTES
from bftkit.core.ids import LARGEST_NUMBER, canonical
from bftkit.core.outputs import Broadcast
from bftkit.core.statement import Statement
from bftkit_pbft.engine import SPEC
from bftkit_pbft.messages import (
    PREPARE_KIND,
    NewView,
    NewViewCopy,
    PreparedProof,
    Reproposal,
    ViewChangeCopy,
    ViewChangeName,
    proposal_digest,
)
from bftkit_pbft.state import initial_state
from bftkit_pbft.validation import check
from bftkit_pbft.view_change import leave_view
from bftkit_pbft.window import window_length
from tests.plugins.pbft.parts import checkpoint_at, context_of, signed

LAST = LARGEST_NUMBER - 1
"""The highest view that there is."""


@pytest.mark.parametrize(
    ("members", "interval", "options"),
    [
        (4, 256, {"window_factor": 8}),
        (4, 128, {"batches_per_proposal": 64}),
        (7, 128, {"window_factor": 8}),
        (31, 256, {}),
        (100, 128, {}),
        (100, 1, {"window_factor": 2, "batches_per_proposal": 1}),
    ],
)
def test_a_view_can_be_left_with_a_full_window_however_long_its_messages_are(members, interval, options):
    context = context_of(1, members, interval=interval, **options)
    low, quorum = LARGEST_NUMBER // 2, context.membership.quorum.quorum
    checkpoint = checkpoint_at(low, [0], members).checkpoint
    signatures = dict.fromkeys(range(members), bytes(64))
    stable = CheckpointCertificate(checkpoint, QuorumCertificate.of(checkpoint.statement(), signatures, members))
    state = initial_state(context, stable)
    refs = tuple(
        BatchRef(
            bytes([number]) * 32,
            members - 1,
            2**32 - 1,
            context.limits.max_batch_bytes,
            2**63 - 1,
            bytes(32),
        )
        for number in range(context.options.batches_per_proposal)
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
    assert window_length(context_of(0, 4, interval=128)) == 256
    assert window_length(context_of(0, 31, interval=128)) == 256
    assert 128 < window_length(context_of(0, 100, interval=128)) < 256


def test_a_group_that_could_not_come_to_its_first_checkpoint_is_refused():
    problem = SPEC.window_problem(context_of(0, 100, interval=256))
    assert re.search(r"pbft with 100 members .* orders at most 1\d\d positions .* checkpoint_interval is 256", problem)
