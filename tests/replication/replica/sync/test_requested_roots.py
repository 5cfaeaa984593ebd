"""Roots signed on request, in simulated groups: cheap, bounded in rate, and available despite faults."""

import pytest
from msgspec.structs import replace

from bftkit.core.batch import make_batch
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.ids import ZERO_DIGEST, canonical
from bftkit.errors import MalformedMessage
from bftkit.protocol.reconfig.inclusion_proof import certification_problem
from bftkit.replication.member.gossip.messages import Have, Reached, SignedRoot, SlotState
from bftkit.replication.replica.inputs import RootWanted
from bftkit.replication.replica.message_validation import validate_message
from bftkit.replication.replica.messages import RootVote
from bftkit.testing.faults.profile import profile_of
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import finish
from tests.replication.observer.parts import ENGINES, run, started, swap
from tests.replication.observer.test_attacks import Scripted, announces
from tests.replication.observer.test_gossip import TYPED
from tests.replication.replica.parts import LIMITS, SIGNATURE, Host, settings_of


def group(engine="pbft", **changes):
    profile = {"envelopes": 2, "think_ms": 1, "checkpoint_interval": 256} | changes
    overlay = started(engine, workload=TYPED, **profile)
    run(overlay, 1_500 if profile["envelopes"] == 2 else 300)
    return overlay


def ask(overlay, nodes, within_ms=500):
    """Ask the members in turn, as a client does, until all have valid signed roots of a new position."""
    before = max(node.replica.commits.position for node in nodes)
    for attempt in range(within_ms // 50):
        nodes[attempt % len(nodes)].turn(RootWanted(0))
        run(overlay, 50)
        found = [node.replica.requested_roots.signed for node in nodes]
        if all(each and each.position > before for each in found):
            genesis, verify = nodes[0].replica.settings.genesis, overlay.world.signatures.verify
            assert not any(certification_problem(genesis, each, verify, in_proof=True) for each in found)
            assert found[0].checkpoint.state_root != ZERO_DIGEST
            return found[0]
    raise AssertionError("no signed roots in time")


@pytest.mark.parametrize("signers", [0, 4])
@pytest.mark.parametrize("engine", ENGINES)
def test_an_idle_group_signs_after_one_batch(engine, signers):
    overlay = group(engine, signers=signers)
    replica = overlay.world.nodes[0].replica
    position, height = replica.commits.position, replica.commits.height
    assert ask(overlay, overlay.world.nodes).checkpoint.height == height > 0
    run(overlay, 2_000)
    assert replica.commits.position <= position + 2
    assert replica.checkpoints.stable.position == 0


@pytest.mark.parametrize("engine", ENGINES)
def test_a_busy_group_signs_without_one_member(engine):
    overlay = group(engine, clients=3, envelopes=10**6, think_ms=40)
    overlay.world.members.switch_off(overlay.world.nodes[3])
    ask(overlay, overlay.world.nodes[:3], 5_000)


def test_roots_are_signed_again_after_a_restart_and_a_swap():
    overlay = group(signers=2)
    nodes, members = overlay.world.nodes, overlay.world.members
    ask(overlay, nodes)
    for switch in (members.switch_off, members.switch_on):
        for node in nodes[:2]:
            switch(node)
    run(overlay, 2_000)
    ask(overlay, nodes)
    swap(overlay, "hotstuff")
    run(overlay, 500)
    assert nodes[0].replica.requested_roots.signed is None
    ask(overlay, nodes)


def test_a_flood_of_client_requests_causes_few_decisions():
    overlay = group()
    nodes = overlay.world.nodes
    before = nodes[0].replica.commits.position
    for attempt in range(100):
        nodes[attempt % 4].turn(RootWanted(0))
        run(overlay, 20)
    assert 4 <= nodes[0].replica.commits.position - before <= 9


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
def test_root_requests_break_no_rule_under_faults(engine):
    profile = replace(profile_of("signer", 1), checkpoint_interval=32, root_requests=100)
    world = World(1, profile, engine=engine, workload=TYPED)
    assert finish(world).violations == ()
    assert world.context.checkers.signed_roots


def test_the_standard_profiles_request_roots():
    world = World(next(seed for seed in range(100) if profile_of("calm", seed).root_requests), "calm", engine="pbft")
    assert finish(world).violations == ()
    assert world.context.checkers.signed_roots


def member():
    host = Host(settings_of(limits=replace(LIMITS, checkpoint_interval=128)))
    host.start()
    return host


def decide_request(host, origin):
    """Decide a root request, and return all root votes that the member has cast so far."""
    body = make_batch(0, origin, [], 0, reads=True, number=host.next_number(origin))
    host.hear(origin, body)
    host.commit(body)
    return [vote for to, vote in host.messages(RootVote) if to == 1]


def test_a_flooding_member_gets_few_signatures_and_displaces_no_request():
    host = member()
    decide_request(host, 3)
    _, vote = decide_request(host, 1)
    for _ in range(99):
        host.now += 10
        votes = decide_request(host, 3)
    assert len(votes) <= 1 + 8
    for sender in (1, 2):
        for each in votes:
            if each.origin == 1 or sender == 1:
                host.hear(sender, each)
    assert host.replica.requested_roots.signed.position == vote.position


def test_only_a_quorum_for_the_local_roots_counts():
    host = member()
    (vote,) = decide_request(host, 1)
    for sender in (1, 2, 3):
        host.hear(sender, replace(vote, content=bytes(32)))
    for sender in (1, 1, 2):
        assert host.replica.requested_roots.signed is None
        host.hear(sender, vote)
    assert host.replica.requested_roots.signed.certificate.signers == (0, 1, 2)


def test_a_request_that_is_never_decided_delays_a_member_only_once():
    host = member()
    host.hear(3, make_batch(0, 3, [], 0, reads=True, number=2))
    for now, origins in ((0, [3]), (999, [3]), (1_000, [3, 0]), (60_000, [3, 0])):
        host.step(RootWanted(now))
        assert [ref.origin for ref in host.replica.tracks.undecided] == origins


def test_a_member_first_waits_for_a_checkpoint_that_is_being_signed():
    host = Host(settings_of())
    host.start()
    for _ in range(LIMITS.checkpoint_interval):
        host.commit()
    for now, requests in ((0, 0), (1_000, 1)):
        host.step(RootWanted(now))
        assert len(host.replica.tracks.undecided) == requests


@pytest.mark.parametrize(("origin", "is_signed"), [(4, True), (1, False)])
def test_a_vote_needs_a_known_origin_and_a_signature(origin, is_signed):
    with pytest.raises(MalformedMessage):
        validate_message(settings_of(), lambda *claim: is_signed, 1, RootVote(origin, 1, bytes(32), SIGNATURE))


def test_the_last_observer_of_a_chain_obtains_signed_roots_in_each_epoch():
    overlay = group()
    *_, last = (overlay.add(seed, discovers=False) for seed in ("n00", "o00", "o01"))
    for engine in ("raft", "pbft"):
        swap(overlay, engine)
        run(overlay, 3_000)
        before = last.machine.chain.commits.position
        last.machine.roots.want()
        last.turn()
        run(overlay, 500)
        assert last.machine.chain.requested_roots.signed == overlay.world.nodes[0].replica.requested_roots.signed
        assert last.machine.chain.requested_roots.signed.position == last.machine.chain.commits.position == before + 1


def test_an_observer_drops_a_source_that_forges_a_root():
    overlay = started("pbft", clients=0)
    observer, line = overlay.add("nowhere", discovers=False), Scripted(b"k" * 32, b"o99")
    announces(observer, line, *(Have(Reached(), slot, 1) for slot in (SlotState.FREE, SlotState.YOURS)))
    assert observer.machine.sources.placed
    forged = QuorumCertificate.of(RootVote(0, 1, bytes(32)).statement(), dict.fromkeys(range(3), SIGNATURE), 4)
    observer.machine.sources.receive(line, [canonical(SignedRoot(0, forged))])
    observer.turn()
    assert (observer.machine.sources.placed, observer.machine.chain.signed_root) == ([], None)
