"""The Simplex template: its bounds, and that the kit tells it from a version that forks."""

import heapq
import itertools
from typing import get_args

import pytest

from bftkit.core import ChainedBlock, QuorumCertificate, Statement, inputs, outputs
from bftkit.core.checkpoint import INITIAL_CHECKPOINT
from bftkit.testing import EngineGroup, run_schedule
from bftkit.testing.conformance import conformance_cases, examine_engine
from bftkit.testing.conformance.bounded_state import state_size
from tests.testing.template.simplex import FINALIZE_AFTER_NULLIFY, simplex_spec

DELAYS = {
    # Three members time out, and then see the notarization. The next leader sees only the nullification.
    ("vote", 1): (10, 100, 10, 10),
    ("nullify", 1): (8, 1, 8, 8),
    ("finalize", 1): (1, 100, 100, 100),
}
"""Ticks until each member receives the votes and certificates of a kind and view. Other messages take one tick."""


def forks(spec):
    """Delay messages by receiver, kind and view, without the kit's scheduler and without a faulty member."""
    group, order = EngineGroup(spec, 4), itertools.count()
    contexts = [instance.context for instance in group.instances]
    engines = [spec.build(each, INITIAL_CHECKPOINT, ()) for each in contexts]
    events, log, timers = [], {}, {}

    def schedule(time, member, event):
        heapq.heappush(events, (time, next(order), member, event))

    for member in range(4):
        schedule(0, member, inputs.BlockOffered(0, group.block(f"b{member}")))
        schedule(4, member, inputs.SuspectLeader(0))
    while events and events[0][0] < 150:
        now, _, member, event = heapq.heappop(events)
        if isinstance(event, inputs.TimerFired) and event is not timers[member]:
            continue
        if isinstance(event, inputs.SuspectLeader) and engines[member].view > 1:
            continue
        for output in engines[member].step(event):
            match output:
                case outputs.Commit(position, block) if log.setdefault(position, block) != block:
                    return True
                case outputs.Broadcast(message):
                    about = message.certificate.statement if hasattr(message, "certificate") else message
                    key = (getattr(about, "kind", ""), about.view if hasattr(about, "view") else about.block.round)
                    for to, delay in enumerate(DELAYS.get(key, (1, 1, 1, 1))):
                        schedule(now + delay, to, inputs.Received(0, member, message))
                case outputs.ValidateBlock(_, block):
                    schedule(now, member, inputs.BlockValidated(0, block))
                case outputs.SetTimer(timer):
                    timers[member] = inputs.TimerFired(0, timer)
                    schedule(now + 1, member, timers[member])
    return False


def test_delays_alone_fork_it_only_without_its_central_rule():
    assert forks(simplex_spec(FINALIZE_AFTER_NULLIFY))
    assert not forks(simplex_spec())


@pytest.mark.slow
def test_the_kit_fails_the_version_that_forks():
    assert examine_engine(simplex_spec(FINALIZE_AFTER_NULLIFY), properties=["adversary"], members=[4]).failures


@pytest.mark.slow
def test_the_kit_passes_the_template():
    assert not examine_engine(simplex_spec(), members=[4, 5], seeds=[2]).failures


@pytest.mark.slow
def test_it_survives_simulated_faults():
    for seed in range(216, 224):
        outcome = run_schedule(seed, engine=simplex_spec())
        assert outcome.ok, (seed, outcome.violations)


def test_views_without_a_block_slow_down_and_the_group_recovers():
    group = EngineGroup(simplex_spec(), 4).start()
    group.deliverable = lambda sender, receiver, what: not isinstance(getattr(what, "block", None), ChainedBlock)
    group.submit("a")
    group.run(60_000)
    assert all(8 < each.engine.view < 16 and not each.log for each in group.instances)
    group.deliverable = lambda sender, receiver, what: True
    group.run(20_000)
    assert all(each.log and len(each.engine.certificates) <= 2 for each in group.instances)


def test_views_slow_down_even_if_every_block_is_notarized():
    group = EngineGroup(simplex_spec(), 4).start()
    group.deliverable = lambda sender, receiver, what: getattr(what, "kind", "") != "finalize"
    group.submit("a")
    group.run(30_000)  # 120 ticks
    assert all(8 < each.engine.view < 32 and not each.log for each in group.instances)
    group.deliverable = lambda sender, receiver, what: True
    group.run(10_000)
    assert all(each.log for each in group.instances)


def test_a_member_far_from_a_finalization_retries_briefly():
    group = EngineGroup(simplex_spec(), 4).start()
    engine = group.instances[0].engine
    for view in range(1, 400):
        engine.learn(QuorumCertificate(Statement("nullify", view, 0, bytes(32)), b"", ()))
    engine.step(inputs.SuspectLeader(0))
    for _ in range(10):
        out = engine.step(inputs.TimerFired(0, "tick"))
        _, vote, sync = (each.message for each in out if isinstance(each, outputs.Broadcast))
        assert (vote.kind, vote.view, sync.view) == ("nullify", 400, 399)
        assert outputs.SetTimer("tick", 250) in out


def test_a_member_that_sees_only_nullifications_stays_bounded_and_follows_a_finalization():
    engine = EngineGroup(simplex_spec(), 4).start().instances[0].engine

    def learn(kind, views):
        for view in views:
            engine.learn(QuorumCertificate(Statement(kind, view, 0, bytes(32)), b"", ()))
        engine.step(inputs.OffersWithdrawn(0))
        return state_size(engine, engine.context)

    size = learn("nullify", range(1, 1_100))
    assert learn("nullify", range(1_100, 2_000)) == size
    assert learn("finalize", [2_000]) < size / 10
    assert engine.view == 2_001


def test_the_signing_guard_forgets_old_views():
    group = EngineGroup(simplex_spec(), 4).start()
    for number in range(20):
        group.submit(f"b{number}")
        group.run(100)
    member = group.instances[0]
    member.guard.stable(member.position)
    assert len(member.decided) == 20
    assert len(member.guard) <= 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tested", "edit"),
    [
        ("proofs", ('["finalize"]', "PARENT")),
        ("bounded", (" < block.round < self.view + VIEWS_AHEAD", " < block.round")),
        (
            "durable-votes",
            ("outputs.Broadcast(message)]", "outputs.Broadcast(message)][:: -1 if type(message) is Proposal else 1]"),
        ),
        ("power-cuts", ("(*blocks, ", "(")),
        (
            "certificates",
            ("certificate, get_args(Kind))", "certificate, get_args(Kind)) if certificate.bitmap else None"),
        ),
    ],
)
def test_the_kit_finds_a_neglected_duty(tested, edit):
    assert any(case.first_problem() for case in conformance_cases(simplex_spec(edit), properties=[tested]))


@pytest.mark.slow
def test_the_kit_accepts_messages_that_cannot_be_hashed():
    spec = simplex_spec(
        ("tuple[core.Digest, ...]", "list[core.Digest]"),
        ("self.wanted()[-MAX_WANTED:]", "list(self.wanted()[-MAX_WANTED:])"),
        ("(block_of(certificate),)", "[block_of(certificate)]"),
    )
    assert not examine_engine(spec, members=[4], seeds=[1]).failures


def test_a_leader_cannot_slow_the_group_by_leaving_out_the_next_leader():
    group = EngineGroup(simplex_spec(), 4).start()
    group.corrupt(1, lambda receiver, message: None if receiver == 2 else message)
    for number in range(8):
        group.submit(f"b{number}")
        group.run(10)
    assert len(group.instances[0].decided) == 8


def test_a_request_cannot_multiply_its_reply_by_repeating_a_block():
    group, sync = EngineGroup(simplex_spec(), 4), get_args(simplex_spec().messages)[-1]
    context = group.instances[0].context
    assert group.accepted(context, 1, sync(0, (bytes(32),))) is not None
    assert group.accepted(context, 1, sync(0, (bytes(32),) * 2)) is None
