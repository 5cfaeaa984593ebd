"""Neither a member nor a client can prevent a reconfiguration that the operators have signed."""

from __future__ import annotations

from msgspec.structs import replace

from bftkit.client.reconfigure import cancel, prepare
from bftkit.core.batch import make_batch
from bftkit.core.inputs import Received
from bftkit.protocol.reconfig.commands import encode_control
from bftkit.replication.replica.inputs import OrderControlCommand
from tests.replication.replica.epochs.changes import OPERATOR, Journey, change_of


def test_replayed_commands_take_no_slots():
    net = Journey()
    genesis = net.genesis
    cancelled, expired = change_of(genesis, at=7), change_of(genesis, expires=1)
    cancellation = cancel(genesis, cancelled.digest(), [OPERATOR])
    net.decide(net.order(cancellation))
    pending, seal = net.ask(), net.control()
    for command in (cancellation, *(prepare(genesis, each, [OPERATOR]) for each in (cancelled, expired, pending))):
        net[0].step(OrderControlCommand(net[0].now, command))
    assert list(net[0].replica.tracks.undecided) == [seal]


def test_a_command_with_other_signatures_is_a_repetition():
    net = Journey()
    command = cancel(net.genesis, bytes(32), [OPERATOR])
    variant = replace(command, authorization=replace(command.authorization, signatures=(bytes(64),)))
    assert net.order(command) == net.order(variant)


def test_a_member_cannot_suppress_a_command_with_a_batch_that_is_never_ordered():
    net = Journey()
    host, command = net[0], prepare(net.genesis, change_of(net.genesis), [OPERATOR])
    after_gap = net.genesis.config.limits.open_batches + 1
    host.step(Received(host.now, 3, make_batch(0, 3, [encode_control(command)], 1, control=True, number=after_gap)))
    assert (len(host.replica.tracks.undecided), len(host.replica.tracks.pending)) == (1, 0)
    host.step(OrderControlCommand(host.now, command))
    assert [ref.origin for ref in host.replica.tracks.undecided] == [3, 0]
