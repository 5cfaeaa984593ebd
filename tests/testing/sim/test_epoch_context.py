"""A simulated member understands what a node would: its own epoch, and what is the same in all of them."""

from __future__ import annotations

import pytest

from bftkit.core.batch import make_batch
from bftkit.core.ids import SIGNATURE_BYTES
from bftkit.node.ingress.pipeline import Opened
from bftkit.replica.message_validation import REDUNDANT
from bftkit.replica.messages import PeerStatus
from bftkit.replica.rollback.incarnation import NO_MARK, RUN_BYTES, ProgressMark
from bftkit.testing.sim.epoch_context import EpochContext
from bftkit.testing.sim.network import EpochMessage
from tests.replica.epochs.changes import SPECS, governed, link_from, place
from tests.replica.parts import Note

FIRST = place(0)
SECOND = FIRST.after(link_from(governed()).genesis(), SPECS["other"])


def terms(settings=FIRST) -> EpochContext:
    return EpochContext(settings, lambda key, statement, signature: True, {}, frames=False)


def test_messages_carry_their_epoch_once_there_is_more_than_one():
    assert terms().wrap(Note("a")) == Note("a")
    assert terms(SECOND).wrap(Note("a")) == EpochMessage(1, Note("a"))
    assert terms(SECOND).open(1, EpochMessage(1, Note("a"))) == Opened(Note("a"), 1)


def test_early_messages_are_held_back_and_late_ones_dropped():
    here = terms()
    later = make_batch(1, 1, [b"\xc0"], 1)
    assert here.open(1, EpochMessage(1, Note("early"))) == Opened(None, 1)
    assert here.open(2, EpochMessage(1, later)) == Opened(None, None)
    assert here.open(1, EpochMessage(1, PeerStatus(1, 1, 0))) == Opened(PeerStatus(1, 1, 0), 1)
    assert here.early() == [(1, EpochMessage(1, Note("early"))), (2, EpochMessage(1, later))]
    there = terms(SECOND)
    assert there.open(1, Note("late")) == Opened(None, 0)
    assert there.early() == []


@pytest.mark.parametrize("frames", [False, True])
def test_each_member_checks_marks_with_its_own_signature_itself(frames):
    """A Byzantine member may quote the mark of another receiver, so one member's check does not count for all."""
    opened, mark = {}, ProgressMark(1, bytes(RUN_BYTES), 1, 34, bytes(SIGNATURE_BYTES), bytes(RUN_BYTES))
    signer = FIRST.membership.public_key(0)
    here, there = (
        EpochContext(place(own), lambda key, statement, signature: key == signer, opened, frames=frames)
        for own in (0, 2)
    )
    shown = here.wrap(PeerStatus(1, 1, 0, receiver_mark=mark))
    assert here.open(1, shown).message.receiver_mark == mark
    assert there.open(1, shown).message.receiver_mark == NO_MARK


@pytest.mark.parametrize("frames", [False, True])
def test_each_member_decides_itself_which_messages_are_redundant(frames):
    """What one has no use for is opened by the next, and what that has opened is still surplus to others."""
    opened: dict = {}

    def member(*, needs_it: bool) -> EpochContext:
        return EpochContext(
            FIRST, lambda *claim: True, opened, frames=frames, is_redundant=lambda *question: not needs_it
        )

    said = member(needs_it=True).wrap(Note("a"))
    assert member(needs_it=False).open(1, said) == Opened(REDUNDANT, 0)
    assert member(needs_it=True).open(1, said) == Opened(Note("a"), 0)
    assert member(needs_it=False).open(1, said) == Opened(REDUNDANT, 0)
    assert member(needs_it=True).is_for_replica(Opened(Note("a"), 0))
    assert not member(needs_it=True).is_for_replica(Opened(REDUNDANT, 0))
    progress = member(needs_it=True).wrap(PeerStatus(1, 1, 0))
    for _ in range(2):
        assert member(needs_it=False).open(1, progress) == Opened(PeerStatus(1, 1, 0), 0), "engines judge their own"
