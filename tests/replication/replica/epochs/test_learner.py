"""Replicas that follow a group without a vote, and become members once they hold the state."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from bftkit.core.batch import make_batch
from bftkit.core.membership import Member
from bftkit.errors import MalformedMessage
from bftkit.protocol.reconfig.change import Change, change_problem
from bftkit.protocol.reconfig.commands import unready_problem
from bftkit.protocol.reconfig.epoch_chain import same_members
from bftkit.replication.replica.batching.dissemination import NO_VOTE
from bftkit.replication.replica.inputs import Submission, Submitted
from bftkit.replication.replica.message_validation import validate_message
from bftkit.replication.replica.messages import FetchCommits, OfferBodies, PeerStatus, Probe
from bftkit.replication.replica.outputs import Refuse
from bftkit.replication.replica.settings import ReplicaSettings
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.node import SimulatedNode
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import settle
from tests.replication.replica.epochs.changes import SPECS, governed, next_config
from tests.replication.replica.parts import KEYS

PROFILE = Profile(clients=3, envelopes=30, think_ms=30, checkpoint_interval=2, snapshot_positions=4)
LONGEST_US = 20_000_000

FOUR = governed(4)
OTHER = Member("a4", KEYS[4].public_key)
"""Its name comes before those of all members."""
WITH_LEARNER = next_config(FOUR, learners=(OTHER,))


def go_on(world: World, members: int, learners: int = 0, *, heights: int = 1_000, **options: bool) -> Change:
    """Ask for the first so many members, and the next ones as learners."""
    genesis = world.nodes[0].replica.settings.genesis
    voters_and_learners = world.settings.genesis.config.members
    config = replace(
        genesis.config,
        epoch=genesis.config.epoch + 1,
        members=voters_and_learners[:members],
        learners=voters_and_learners[members : members + learners],
    )
    change = Change(config, expires=world.nodes[0].replica.commits.height + heights, **options)
    assert change_problem(genesis, change) is None
    world.operators.request(genesis, change)
    return change


def reach(world: World, epoch: int, replicas: int) -> bool:
    nodes = world.nodes[:replicas]
    return world.events.run(
        world.events.now_us + LONGEST_US, lambda: all(node.replica.settings.epoch == epoch for node in nodes)
    )


def let_the_last_one_learn(world: World) -> None:
    """Start five members, take the last one out, and let it in as a learner."""
    world.start()
    go_on(world, 4)
    assert reach(world, 1, 4)
    go_on(world, 4, 1)
    assert reach(world, 2, 5)


@pytest.mark.full
@pytest.mark.parametrize(("engine", "replicas"), [("raft", 2), ("raft", 4), ("pbft", 5), ("hotstuff", 5)])
@pytest.mark.quick("raft-2", "pbft-5")
def test_a_learner_holds_the_state_when_it_becomes_a_member(engine, replicas):
    world = World(3, PROFILE, engine=engine, replicas=replicas)
    world.start()
    world.events.run(100_000)
    go_on(world, replicas - 1)
    assert reach(world, 1, replicas - 1)
    go_on(world, replicas - 1, 1)
    assert reach(world, 2, replicas)
    learner = world.nodes[-1].replica
    assert learner.status().mode == "learner"
    go_on(world, replicas)
    assert reach(world, 3, replicas)
    assert not learner.commits.lacks_state
    assert learner.status().mode != "learner"
    decided = world.checkers.commits
    settle(world)
    assert world.checkers.commits > decided
    assert learner.commits.position == world.nodes[0].replica.commits.position


@pytest.mark.full
def test_a_group_waits_until_a_learner_holds_the_state_before_it_becomes_a_member():
    world = World(3, PROFILE, engine="pbft", replicas=5)
    let_the_last_one_learn(world)
    world.members.switch_off(world.nodes[4])
    change = go_on(world, 5, heights=20)
    first = world.nodes[0].replica
    latest_us = world.events.now_us + LONGEST_US
    assert world.events.run(latest_us, lambda: any(digest == change.digest() for digest, _ in first.changes.state.over))
    assert first.settings.epoch == 2
    world.members.switch_on(world.nodes[4])
    go_on(world, 5)
    assert reach(world, 3, 5)


@pytest.mark.full
def test_the_backlog_of_a_learner_does_not_pause_a_group_that_lacks_a_member():
    profile = replace(PROFILE, envelopes=400, think_ms=100, checkpoint_interval=16, snapshot_positions=1_024)
    world = World(3, profile, engine="pbft", replicas=5)
    let_the_last_one_learn(world)
    first, learner = world.nodes[0].replica, world.nodes[4]
    world.members.switch_off(world.nodes[3])
    world.members.switch_off(learner)
    go_on(world, 5, allow_missing=True)
    world.events.run(world.events.now_us + 2_000_000)
    world.members.switch_on(learner)
    # The learner soon gets the request, but needs many seconds to execute the rest.
    worked = learner.application._worked
    learner.application._worked = lambda jobs: learner.later(50_000 * len(jobs), worked, jobs)
    for _ in range(5):
        before = first.commits.height
        world.events.run(world.events.now_us + 1_000_000)
        assert first.commits.height > before
    assert learner.replica.readiness.is_preparing
    del learner.application._worked
    assert reach(world, 3, 3)


def slow_down(node: SimulatedNode, batch_us: int) -> None:
    """Let the execution of each batch take some time."""
    application = node.application
    executor, pay = application._stage.executor, application._pay
    height = executor.height

    def pay_later(*arguments) -> None:
        nonlocal height
        batches, height = executor.height - height, executor.height
        if batches:
            node.later(batch_us * batches, pay, *arguments)
        else:
            pay(*arguments)

    application._pay = pay_later


def falsify_status(node: SimulatedNode, liar: int, **claims: int) -> None:
    """Change each status that a node receives from one member."""
    peers, on_status = node.replica.peers, node.replica.peers.on_status
    peers.on_status = lambda sender, status: on_status(sender, replace(status, **claims) if sender == liar else status)


@pytest.mark.full
@pytest.mark.parametrize("case", ["all are slow", "one is down", "one is fast, and one claims to be"])
def test_a_learner_is_promoted_while_the_members_have_a_backlog_too(case):
    busy = replace(PROFILE, clients=12, envelopes=2_000, think_ms=100, checkpoint_interval=16, snapshot_positions=1_024)
    world = World(3, busy, engine="raft" if "down" in case else "pbft", replicas=5)
    let_the_last_one_learn(world)
    for index, node in enumerate(world.nodes):
        if index != 1 or "fast" not in case:
            slow_down(node, 150_000)
    if "down" in case:
        world.members.switch_off(world.nodes[3])
    if "fast" in case:
        falsify_status(world.nodes[4], 3, backlog=0)
    world.events.run(world.events.now_us + 4_000_000)
    commits = world.nodes[0].replica.commits
    assert commits.position - commits.executed > 10
    go_on(world, 5, heights=100_000, allow_missing="down" in case)
    assert world.events.run(world.events.now_us + 30_000_000, lambda: world.nodes[0].replica.settings.epoch == 3)


@pytest.mark.full
def test_a_false_backlog_does_not_make_a_slow_learner_ready():
    profile = replace(PROFILE, envelopes=400, think_ms=100, checkpoint_interval=16, snapshot_positions=1_024)
    world = World(3, profile, engine="pbft", replicas=5)
    let_the_last_one_learn(world)
    learner = world.nodes[4]
    falsify_status(learner, 3, backlog=10**9)
    slow_down(learner, 150_000)
    world.events.run(world.events.now_us + 1_000_000)
    go_on(world, 5, heights=100_000)
    world.events.run(world.events.now_us + 1_500_000)
    assert learner.replica.readiness.is_preparing


@pytest.mark.full
def test_a_false_position_does_not_delay_a_promotion():
    world = World(3, PROFILE, engine="pbft", replicas=5)
    let_the_last_one_learn(world)
    peers = world.nodes[4].replica.peers
    readiness, has_caught_up = world.nodes[4].replica.readiness, world.nodes[4].replica.readiness._has_caught_up

    def after_a_lie() -> bool:
        peers.status[3] = PeerStatus(10**9, 10**9, 0)
        return has_caught_up()

    readiness._has_caught_up = after_a_lie
    go_on(world, 5)
    assert reach(world, 3, 5)


@pytest.mark.parametrize("seed", range(4))
def test_a_removed_member_stays_until_the_others_can_continue(seed):
    """The only one that remains needs the signature of the one that leaves, and words get lost."""
    world = World(seed, replace(PROFILE, loss=0.4), engine="raft", replicas=2)
    world.start()
    world.events.run(500_000)
    go_on(world, 1)
    assert reach(world, 1, 1)
    settle(world)
    assert world.nodes[1].left


@pytest.mark.full
def test_a_learner_keeps_no_more_than_members_do():
    world = World(3, replace(PROFILE, envelopes=150, think_ms=5), engine="pbft", replicas=5)
    let_the_last_one_learn(world)
    settle(world)
    member, learner = world.nodes[0], world.nodes[4]
    assert not learner.replica.tracks.undecided
    assert learner.trimmed_below > 0
    assert learner.log.next_index - learner.trimmed_below < 2 * (member.log.next_index - member.trimmed_below)


def test_a_learner_that_becomes_a_member_must_be_ready_even_if_others_may_be_missing():
    learning = replace(FOUR.config, learners=(OTHER,))
    config = replace(learning, epoch=1, members=(*learning.members, OTHER), learners=())
    change = Change(config, 1_000, allow_missing=True)
    assert config.membership().index("a4") == 0
    assert unready_problem(learning, change, (1, 2, 3, 4)) == "a4 would get a vote before holding the state"
    assert unready_problem(learning, change, (0, 1, 2, 3)) is None
    assert unready_problem(learning, change, (0, 1, 2)) == "3 members are ready, but 4 are required"


def test_learners_stand_behind_all_members_and_count_for_nothing():
    membership = WITH_LEARNER.membership()
    assert len(membership) == 4
    assert membership.quorum.quorum == 3
    assert (membership.index("a4"), membership.voter("a4"), membership.voter("n3")) == (4, None, 3)
    assert [membership.name(index) for index in range(5)] == ["n0", "n1", "n2", "n3", "a4"]
    with pytest.raises(ValueError, match="duplicate member name"):
        replace(WITH_LEARNER, learners=(WITH_LEARNER.members[0],)).membership()
    with pytest.raises(ValueError, match="duplicate public key"):
        replace(WITH_LEARNER, learners=(replace(OTHER, public_key=KEYS[0].public_key),)).membership()


def test_a_group_that_survives_no_fault_takes_members_that_have_learned():
    alone = governed(1)
    config = next_config(alone, members=(*alone.config.members, OTHER))
    assert change_problem(alone, Change(config, 1_000)) == "a4 must join as a learner before becoming a member"
    learning = replace(alone, config=replace(alone.config, learners=(OTHER,)))
    assert change_problem(learning, Change(replace(config, learners=()), 1_000)) is None


def test_a_removed_member_and_a_promoted_learner_change_the_membership():
    learning = replace(FOUR.config, learners=(OTHER,))
    assert same_members(FOUR.config, learning)
    assert not same_members(learning, replace(learning, members=(*learning.members[1:], OTHER), learners=()))


def test_engine_messages_of_a_learner_are_ignored():
    genesis = replace(FOUR, config=replace(FOUR.config, learners=(OTHER,)))
    settings = ReplicaSettings.of("n0", genesis, SPECS["scripted"])
    ask = FetchCommits(0)
    assert validate_message(settings, lambda *claim: True, 4, ask) == ask
    ref = make_batch(0, 1, [b"x"], 1, number=1).ref
    for message in (OfferBodies((ref,)), Probe(0)):
        assert validate_message(settings, lambda *claim: True, 3, message) == message
        with pytest.raises(MalformedMessage, match="the role learner may not"):
            validate_message(settings, lambda *claim: True, 4, message)


def test_a_learner_takes_no_requests():
    world = World(3, PROFILE, engine="pbft", replicas=5)
    let_the_last_one_learn(world)
    learner = world.nodes[4].replica
    event = Submitted(learner.context.now, (Submission(7, b"key", b"data", 1),))
    assert [output for output in learner.step(event) if isinstance(output, Refuse)] == [Refuse(7, NO_VOTE, 250)]


@pytest.mark.full
@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
@pytest.mark.quick("pbft")
def test_a_learner_survives_messages_that_are_meant_for_members(engine):
    world, overheard = World(3, PROFILE, engine=engine, replicas=5), {Probe: Probe(0)}
    let_the_last_one_learn(world)
    world.watchers.messages.append(lambda sender, receiver, one: sender or overheard.setdefault(type(one), one))
    world.add_client("one more", 3)
    world.events.run(world.events.now_us + 1_000_000)
    assert any(isinstance(one, world.settings.spec.messages) for one in overheard.values())
    for message in list(overheard.values()):
        world.nodes[0].send_signed([4], message)
    world.events.run(world.events.now_us + 100_000)  # raises if it crashes, or answers with what its role may not send
