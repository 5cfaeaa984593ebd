"""Reconfigurations at a time of day: the batch that ends the epoch must have that time."""

from __future__ import annotations

import pytest

from bftkit.client.reconfigure import cancel
from bftkit.core.batch import SignedReading, make_batch
from bftkit.errors import MalformedMessage
from bftkit.protocol.reconfig.commands import CommitChange, encode_control, ready_statement
from bftkit.replication.replica.message_validation import validate_body
from bftkit.replication.replica.messages import ClockReading
from tests.replication.replica.epochs.changes import (
    OPERATOR,
    Journey,
    bare,
    change_of,
    governed,
    next_config,
    place,
    signed,
)
from tests.replication.replica.parts import SIGNATURE

NOON_MS = 1_800_000_000_000


def shows(net: Journey, *members: int, time_ms: int = NOON_MS) -> None:
    """Let the clocks of members show a time, and let the members look at them."""
    for own in members:
        net[own].wall_ms = time_ms
    net.tick(1)


def ends(net: Journey) -> list[int]:
    """Return the times of the batches that would end the epoch."""
    return [ref.time_ms for ref in net[0].replica.tracks.undecided if ref.control]


def test_an_epoch_ends_once_the_clocks_of_f_plus_one_members_show_its_time():
    net = Journey()
    net.ask(not_before_ms=NOON_MS)
    net.tick(3)
    assert not any(isinstance(bare(message), ClockReading) for _, _, message in net.delivered)
    shows(net, 2)
    shows(net, 1, time_ms=NOON_MS - 1)
    net.tick(3)
    assert not ends(net)
    status = net[0].replica.status()
    assert (status.waiting_for, status.waiting_on) == ("the start time of epoch 1", (0, 1, 3))
    shows(net, 1)
    assert set(ends(net)) == {NOON_MS}
    net.decide(net[0].replica.tracks.undecided[0])
    assert net.epochs == [1] * 4


def test_lost_readings_are_requested_again_also_after_a_restart():
    net = Journey()
    net.ask(not_before_ms=NOON_MS)
    net.lose = lambda sender, to, message: isinstance(bare(message), ClockReading)
    shows(net, 1, 2)
    assert not ends(net)
    net.gone(1)
    net.back(1, net[1].restarted())
    assert not ends(net), "its clock has been set back"
    shows(net, 1)
    net.tick(4)
    assert ends(net)


def test_a_change_that_waits_for_a_time_can_be_taken_back_until_then():
    net = Journey()
    change = net.ask(not_before_ms=NOON_MS)
    net.decide(net.order(cancel(net.genesis, change.digest(), [OPERATOR])))
    shows(net, 0, 1, 2, 3)
    assert not ends(net)
    net.change()
    assert net.epochs == [1] * 4


def test_members_refuse_the_end_of_an_epoch_in_a_batch_before_its_time():
    genesis = governed()
    config = next_config(genesis)
    change = change_of(genesis, config, not_before_ms=NOON_MS)
    end = encode_control(CommitChange(0, change, signed(genesis, config, ready_statement(5, change.digest()))))

    def take(*times_ms: int) -> object:
        readings = tuple(SignedReading(signer, time_ms, SIGNATURE) for signer, time_ms in enumerate(times_ms))
        body = make_batch(0, 1, [end], 1, control=True, readings=readings)
        return validate_body(place(0, genesis), lambda key, statement, signature: True, 1, body)

    assert take(NOON_MS, NOON_MS + 5)
    for times_ms in ((), (NOON_MS - 1, NOON_MS + 5)):
        with pytest.raises(MalformedMessage, match="before the scheduled time"):
            take(*times_ms)
