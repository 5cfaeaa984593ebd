"""A simulated member understands what a node would: its own epoch, and what is the same in all of them."""

from __future__ import annotations

from functools import partial

import pytest

from bftkit.core.batch import make_batch
from bftkit.core.ids import SIGNATURE_BYTES
from bftkit.replication.member.codec import Opened
from bftkit.replication.replica.message_validation import REDUNDANT
from bftkit.replication.replica.messages import PeerStatus
from bftkit.replication.replica.rollback.incarnation import NO_MARK, RUN_BYTES, ProgressMark
from bftkit.testing.sim.codec import SharedVerdicts, SimulatedCodec
from bftkit.testing.sim.network import EpochMessage
from tests.replication.replica.epochs.changes import SPECS, governed, link_from, place
from tests.replication.replica.parts import Note

FIRST = place(0)
SECOND = FIRST.after(link_from(governed()).genesis(), SPECS["other"])


def carried(message, settings=FIRST, *, encodes: bool = False):
    return SimulatedCodec(settings, encodes=encodes).encode(message).carried


def opened(travelled, settings=FIRST, shared=None, verify=lambda *claim: True, *, is_needed: bool = True):
    codec = SimulatedCodec(settings, shared)
    return codec.open(1, codec.frame(travelled), verify, lambda *question: not is_needed)


def test_messages_carry_their_epoch_once_there_is_more_than_one():
    assert carried(Note("a")) == Note("a")
    assert carried(Note("a"), SECOND) == EpochMessage(1, Note("a"))
    assert opened(EpochMessage(1, Note("a")), SECOND) == Opened(Note("a"), 1)


@pytest.mark.parametrize("encodes", [False, True])
def test_only_what_is_the_same_in_all_epochs_is_opened_in_another_one(encodes):
    early = partial(carried, settings=SECOND, encodes=encodes)
    assert opened(early(Note("early"))) == Opened(None, 1)
    assert opened(early(make_batch(1, 1, [b"\xc0"], 1))) == Opened(None, None)
    assert opened(early(PeerStatus(1, 1, 0))) == Opened(PeerStatus(1, 1, 0), 1)
    assert opened(carried(Note("late"), encodes=encodes), SECOND) == Opened(None, 0)


@pytest.mark.parametrize("encodes", [False, True])
def test_each_member_checks_marks_with_its_own_signature_itself(encodes):
    """A Byzantine member may quote the mark of another receiver, so one member's check does not count for all."""
    shared, mark = SharedVerdicts(), ProgressMark(1, bytes(RUN_BYTES), 1, 34, bytes(SIGNATURE_BYTES), bytes(RUN_BYTES))
    signer = FIRST.membership.public_key(0)
    shown = carried(PeerStatus(1, 1, 0, receiver_mark=mark), encodes=encodes)
    here, there = (opened(shown, place(own), shared, lambda key, *signed: key == signer) for own in (0, 2))
    assert here.message.receiver_mark == mark
    assert there.message.receiver_mark == NO_MARK


@pytest.mark.parametrize("encodes", [False, True])
def test_each_member_decides_itself_which_messages_are_redundant(encodes):
    """What one has no use for is opened by the next, and what that has opened is still surplus to others."""
    shared, said = SharedVerdicts(), carried(Note("a"), encodes=encodes)
    assert opened(said, shared=shared, is_needed=False) == Opened(REDUNDANT, 0)
    assert opened(said, shared=shared) == Opened(Note("a"), 0)
    assert opened(said, shared=shared, is_needed=False) == Opened(REDUNDANT, 0)
    status = carried(PeerStatus(1, 1, 0), encodes=encodes)
    for _ in range(2):
        assert opened(status, shared=shared, is_needed=False).message == PeerStatus(1, 1, 0), "engines judge their own"
