"""Neither a member nor a client can prevent a reconfiguration that the operators have signed."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from bftkit.admin.member_changes import with_key, with_member, with_member_for, without_member
from bftkit.client.reconfigure import cancel, prepare
from bftkit.core.batch import make_batch
from bftkit.core.inputs import Received
from bftkit.core.membership import Member
from bftkit.protocol.reconfig.change import change_problem
from bftkit.protocol.reconfig.commands import encode_control
from bftkit.replication.replica.inputs import OrderControlCommand
from bftkit.replication.replica.messages import EpochTransitions, ReadyVote, TransitionVote
from tests.replication.replica.epochs.changes import OPERATOR, Journey, bare, change_of
from tests.replication.replica.parts import KEYS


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
    assert (len(host.replica.tracks.undecided), host.replica.tracks.pending) == (1, 0)
    host.step(OrderControlCommand(host.now, command))
    assert [ref.origin for ref in host.replica.tracks.undecided] == [3, 0]


LEARNER, STRANGER = (Member(f"n{index}", KEYS[index].public_key) for index in (5, 6))
EDITS = (
    lambda config: with_key(config, "n1", STRANGER.public_key),
    lambda config: with_member(config, LEARNER),
    lambda config: with_member(config, STRANGER),
    lambda config: with_member_for(config, "n4", LEARNER),
    lambda config: with_member_for(config, "n4", STRANGER),
    lambda config: without_member(config, "n4"),
)


@pytest.mark.parametrize("first_withheld", [ReadyVote, TransitionVote])
@pytest.mark.parametrize("silent", [3, 4])
@pytest.mark.parametrize("edit", EDITS)
def test_a_valid_change_completes_whenever_a_member_falls_silent(edit, silent, first_withheld):
    net = Journey(5, learners=1)
    config, withheld = edit(net.genesis.config), (first_withheld, TransitionVote, EpochTransitions)
    if change_problem(net.genesis, change_of(net.genesis, config)):
        assert STRANGER in config.members
        return
    net.lose = lambda sender, to, message: sender == silent and isinstance(bare(message), withheld)
    net.ask(range(5), config=config, allow_missing=True)
    net.tick(3)
    seals = [ref for ref in net[0].replica.tracks.undecided if ref.control and ref.origin != silent]
    assert seals
    net.decide(seals[0], by=range(5))
    net.tick(3)
    assert net.epochs[:3] == [1] * 3


@pytest.mark.parametrize("faulty", [0, 1])
@pytest.mark.parametrize(("engine", "size"), [("scripted", 5), ("trusting", 4)])
def test_a_removed_member_stays_while_only_a_faulty_member_has_the_handoff(engine, size, faulty):
    net, leaving = Journey(size, engine=engine), size - 1

    def is_lost(sender, to, message):
        if sender == leaving and net[to].epoch:  # the receiver has closed the connection
            return True
        is_handoff = isinstance(bare(message), TransitionVote | EpochTransitions)
        return (is_handoff or net[sender].epoch) and sender in cut_off and to not in cut_off

    net.lose, cut_off = is_lost, {faulty, leaving}
    net.change(config=without_member(net.genesis.config, f"n{leaving}"))
    assert net[leaving].replica.next_epoch._is_removed
    assert net[leaving].replica.next_epoch.proven
    net[leaving].now += 3_600_000
    net.tick(3)
    assert sum(net.epochs) == 1
    cut_off.remove(leaving)
    net.tick(12)
    assert sum(net.epochs) == size - 1
    assert net[leaving].replica.halted
