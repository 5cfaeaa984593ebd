"""Byzantine behaviours: each changes messages, and PBFT tolerates as many Byzantine members as it claims."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from random import Random

import msgspec
import pytest

from bftkit.app.execution.requests import OpenSession, SignedCommands, decode_batch
from bftkit.core.batch import BatchBody, BatchRef, make_batch, parse_body
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.ids import canonical
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.core.quorum import Quorum
from bftkit.core.statement import Statement
from bftkit.plugins import load_engine
from bftkit.replication.replica.message_validation import validate_message
from bftkit.replication.replica.messages import (
    CheckpointVote,
    Commits,
    FetchCommits,
    FetchState,
    OfferBodies,
    PeerStatus,
    StableCheckpoint,
)
from bftkit.testing.byzantine.behaviours import (
    BEHAVIOURS,
    EVERYTHING,
    draw_behaviour,
    make_behaviour,
)
from bftkit.testing.byzantine.fabricated import FULL_BATCH_BYTES
from bftkit.testing.byzantine.forged_certificates import MAX_FORGED
from bftkit.testing.byzantine.mutation import mutations
from bftkit.testing.byzantine.tampering import REPETITIONS_UNTIL_SENT, Behaviour, kind_of
from bftkit.testing.byzantine.unsolicited import FLOOD_OF_BODIES, FLOOD_OF_CHECKPOINTS
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim import frontend
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import finish
from bftkit_pbft.messages import (
    CommitVote,
    NewView,
    Prepare,
    PreparedProof,
    PrePrepare,
    Suspect,
    ViewChange,
    proposal_digest,
)
from tests.mutants.runner import Schedules, applied, load_mutants
from tests.plugins.pbft.lone import view_change
from tests.portions import one_in

SPEC = load_engine("pbft")
ROUGH = Profile(
    duration_ms=2_500,
    link_us=(200, 5_000),
    loss=0.05,
    partitions=2,
    crashes=2,
    resets=2,
    down_ms=(300, 700),
    clients=2,
    envelopes=8,
    think_ms=60,
    checkpoint_interval=2,
    snapshot_positions=4,
)
"""Views change, members lag and take over states: every kind of message is sent."""
BRIEF = Profile(duration_ms=400, clients=1, envelopes=3, think_ms=20, checkpoint_interval=2)
OF_A_VIEW_CHANGE = (Suspect, ViewChange, NewView, OfferBodies, StableCheckpoint)


def world_of(seed: int, members: int, profile: Profile, **behaviours: str | Behaviour) -> World:
    named = {int(index.removeprefix("n")): how for index, how in behaviours.items()}
    return World(seed, profile, engine=SPEC, replicas=members, byzantine=named)


def test_there_are_many_behaviours():
    assert len(BEHAVIOURS) >= 40
    assert {draw_behaviour(Random(seed)) for seed in range(600)} == set(BEHAVIOURS)


@pytest.mark.parametrize("name", one_in(6, BEHAVIOURS))
def test_one_byzantine_member_of_four_is_tolerated(name):
    changed = 0
    for seed in range(40):
        world = world_of(seed, 4, ROUGH, **{f"n{seed % 2}": name})
        node = world.nodes[seed % 2]
        speak = node.behaviour

        def watched(to, message, speak=speak):
            nonlocal changed
            said = speak(to, message)
            changed += said != [(to, message)]
            return said

        node.behaviour = watched
        outcome = finish(world)
        assert outcome.violations == (), f"seed {seed}: {outcome.violations}"
        assert outcome.commits
        if changed and seed >= 2:
            break
    assert changed, "the behaviour never changed a message"


@pytest.mark.parametrize("seed", one_in(4, range(12)))
@pytest.mark.quick("0")
def test_two_byzantine_members_of_seven_are_tolerated(seed):
    chance = Random(f"two behaviours {seed}")
    one, other = chance.sample(range(7), 2)
    chosen = {f"n{one}": draw_behaviour(chance), f"n{other}": draw_behaviour(chance)}
    outcome = finish(world_of(seed, 7, ROUGH, **chosen))
    assert outcome.violations == (), f"{chosen}: {outcome.violations}"


def test_no_more_byzantine_members_are_drawn_than_tolerated():
    world = World(1, Profile(byzantine=31), engine=SPEC, replicas=7)
    assert sum(not node.honest for node in world.nodes) == Quorum.of(SPEC.fault_model, 7).faults


def test_a_crash_tolerant_engine_gets_no_byzantine_member():
    from bftkit.testing.solo import solo_spec

    assert all(node.honest for node in World(1, Profile(byzantine=3), engine=solo_spec(), replicas=1).nodes)


def test_a_behaviour_follows_from_its_seed():
    def said(seed: int) -> list[object]:
        speak = make_behaviour("corrupt", spec=SPEC, own=0, members=4, random=Random(seed))
        return [speak(1, message) for message in messages_of(without_a_fault)]

    assert said(1) == said(1)
    assert said(1) != said(2)


def test_message_kinds_are_distinguished():
    said = messages_of(without_a_fault) + messages_of(with_a_change_of_views)
    found = {kind_of(message): type(message) for message in said}
    assert set(EVERYTHING) - set(found) == {"question"}
    assert found["proposal"] is PrePrepare
    assert Suspect in {type(message) for message in said if kind_of(message) == "talk"}
    assert found["checkpoint"] is CheckpointVote
    assert kind_of(FetchCommits(3)) == kind_of(FetchState(3)) == "question"
    assert kind_of(Prepare(0, 1, bytes(32))) == kind_of(CommitVote(0, 1, bytes(32))) == "vote"


def test_a_behaviour_that_changes_no_message_does_not_affect_the_run(monkeypatch):
    monkeypatch.setattr(frontend, "FALSE_REPLIES", 0.0)
    monkeypatch.setattr(frontend, "PREMATURE_REPLIES", 0.0)
    distrusted, unchanged = (world_of(3, 4, ROUGH, n0=lambda to, message: [(to, message)]) for _ in range(2))
    distrusted.nodes[0].behaviour = None
    assert finish(distrusted).ok
    assert finish(unchanged).ok
    assert distrusted.context.trace_hash == unchanged.context.trace_hash


@pytest.mark.parametrize("name", ["never voting", "forking", "wrong roots", "wrong bodies", "corrupt votes"])
def test_a_byzantine_member_executes_the_correct_log_itself(name):
    world = world_of(2, 4, Profile(clients=2, envelopes=6), n3=name)
    assert finish(world).ok
    faulty, correct = world.nodes[3], world.nodes[0]
    assert faulty.executor.height == correct.executor.height > 0
    assert faulty.executor.roots() == correct.executor.roots()


# --- Single behaviours ----------------------------------------------------------------------------------------------


def ref(name: str, origin: int = 0) -> BatchRef:
    return BatchRef(name.encode() * 32, origin, 1, 10)


def behaviour(name: str):
    return make_behaviour(name, spec=SPEC, own=0, members=4, random=Random(7))


def test_forking_sends_each_half_consistent_messages():
    speak = behaviour("forking")
    stories: dict[int, list[object]] = {1: [], 2: [], 3: []}
    for position, name in enumerate("abc", 1):
        proposal = PrePrepare(0, position, (ref(name),))
        for message in (proposal, Prepare(0, position, proposal_digest(proposal.refs))):
            for to, story in stories.items():
                ((receiver, said),) = speak(to, message)
                assert receiver == to
                story.append(said)
    for proposal, vote in (story[at : at + 2] for story in stories.values() for at in (0, 2, 4)):
        assert vote.digest == proposal_digest(proposal.refs)
    told = [[one.refs[0].digest[:1] for one in story if isinstance(one, PrePrepare)] for story in stories.values()]
    assert sorted(told) == [[b"a", b"a", b"b"], [b"a", b"a", b"b"], [b"a", b"b", b"c"]]


def test_proposing_late_waits_for_repetitions():
    speak, proposal = behaviour("proposing late"), PrePrepare(0, 1, (ref("a"),))
    for _ in range(REPETITIONS_UNTIL_SENT - 1):
        assert speak(1, proposal) == []
    assert speak(1, proposal) == speak(1, proposal) == [(1, proposal)]
    assert speak(2, proposal) == []


def test_nagging_suspects_each_leader_once_for_each_message():
    speak, vote = behaviour("nagging"), Prepare(5, 9, bytes(32))
    assert (1, Suspect(5)) in speak(1, vote)
    assert speak(1, vote) == [(1, vote)]


def test_censoring_removes_the_batches_of_one_member():
    speak = behaviour("censoring")
    offered = tuple(ref(name, origin) for origin, name in enumerate("abcd"))
    ((_, said),) = speak(1, PrePrepare(0, 1, offered))
    assert len(said.refs) == 3
    assert set(said.refs) < set(offered)


def test_thin_certificates_lack_one_signer():
    entry = CommitEntry(1, (ref("a"),), CommitProof(certificate_of(b"a" * 32, 0, 2, 3)))
    ((_, said),) = behaviour("thin certificates")(1, Commits((entry, entry), 7))
    assert said == Commits((msgspec.structs.replace(entry, proof=CommitProof(certificate_of(b"a" * 32, 0, 2))),) * 2, 7)
    stable = StableCheckpoint(CheckpointCertificate(Checkpoint(2, 2, *[bytes(32)] * 3), certificate_of(b"b", 1, 2, 3)))
    ((_, said),) = behaviour("thin certificates")(1, stable)
    assert said.certificate.certificate == certificate_of(b"b", 1, 2)
    vote = Prepare(5, 9, bytes(32))
    assert behaviour("thin certificates")(1, vote) == [(1, vote)]


def certificate_of(content: bytes, *signers: int) -> QuorumCertificate:
    votes = {signer: bytes([signer]) * 64 for signer in signers}
    return QuorumCertificate.of(Statement("vote", 0, 1, content), votes, 4)


def a_body() -> BatchBody:
    """Return a batch of a session's opening and of an envelope, as they would be signed."""
    opening = OpenSession(b"k" * 32, b"n" * 16, b"s" * 64)
    envelope = SignedCommands((3, 1), 5, 2, 4, msgspec.Raw(canonical((b"+1", b"+2"))), b"s" * 64)
    return make_batch(0, 0, [canonical(opening), canonical(envelope)], 3, number=7)


def bodies_of(name: str, seed: int, body: BatchBody) -> list[BatchBody]:
    """Return the batches that a Byzantine member sends besides a body; check that all receivers get the same."""
    speak = make_behaviour(name, spec=SPEC, own=0, members=4, random=Random(seed))
    (_, first), *besides = speak(1, body)
    assert first is body
    assert [said for _, said in speak(2, body)[1:]] == [said for _, said in besides]
    bodies = [said for _, said in besides]
    assert all(parse_body(one.header, one.blob) == one and one.ref.origin == 0 for one in bodies)
    return bodies


def test_inventing_requests_changes_every_field_of_a_request():
    body, kinds = a_body(), set()
    opening, envelope = decode_batch(body.blob)
    for seed in range(200):
        (invented,) = bodies_of("inventing requests", seed, body)
        one, other = decode_batch(invented.blob)
        kinds |= {name for name in opening.__struct_fields__ if getattr(one, name) != getattr(opening, name)}
        kinds |= {name for name in envelope.__struct_fields__ if getattr(other, name) != getattr(envelope, name)}
        kinds |= {"count of the batch"} if invented.ref.count != body.ref.count else set()
    assert kinds == {"nonce", "session", "first", "acknowledged", "commands", "signature", "count of the batch"}


def test_flooding_bodies_makes_many_batches_of_one():
    body = a_body()
    bodies = bodies_of("flooding bodies", 1, body)
    assert len(bodies) == FLOOD_OF_BODIES
    assert len({one.ref.number for one in bodies}) > FLOOD_OF_BODIES // 2
    assert all(one.blob == body.blob and one.ref.count == body.ref.count for one in bodies)
    others = msgspec.structs.replace(body, ref=msgspec.structs.replace(body.ref, origin=2))
    assert behaviour("flooding bodies")(1, others) == [(1, others)]


def test_a_flood_of_wrong_signatures_fills_its_batches():
    bodies = bodies_of("flooding wrong signatures", 1, a_body())
    assert len(bodies) == FLOOD_OF_BODIES
    signatures = [request.signature for body in bodies for request in decode_batch(body.blob)]
    assert len(set(signatures)) == len(signatures) > 10 * len(bodies)
    assert all(FULL_BATCH_BYTES * 0.8 < body.ref.size < 4_096 for body in bodies)


def test_a_flood_of_certificates_ends_each_with_an_invalid_signature():
    statement = Statement("prepare", 0, 3, b"c" * 32)
    certificate = QuorumCertificate.of(statement, {signer: bytes([signer]) * 64 for signer in range(3)}, 4)
    change = view_change(0, 1, PreparedProof(certificate, ()))
    speak = behaviour("flooding certificates")
    (_, first), *copies = speak(1, change)
    assert first is change
    found = {copy.prepared[0].certificate.signatures for _, copy in copies}
    assert len(found) == len(copies) == MAX_FORGED
    assert {signatures[:-1] for signatures in found} == {certificate.signatures[:-1]}
    assert speak(1, change) == [(1, change)]


@pytest.mark.parametrize("name", ["nagging", "asking for all"])
def test_fabricated_messages_pass_validation(name):
    world = world_of(1, 4, BRIEF)
    validated = partial(validate_message, world.settings, world.signatures.verify, 0)
    vote = Prepare(5, 9, bytes(32))
    (_, first), *made_up = behaviour(name)(1, vote)
    assert first == vote
    assert len({type(message) for _, message in made_up}) >= 4
    assert all(to == 1 and validated(message) == message for to, message in made_up)


@pytest.mark.parametrize("name", ["equivocating", "forking", "forking and withholding"])
def test_equivocation_breaks_a_quorum_that_is_one_too_small(name):
    with applied(load_mutants()["quorum: one too small"]):
        found = Schedules(profile=Profile(clients=8, envelopes=4, think_ms=1), count=12, behaviour=name).run(
            float("inf")
        )
    assert found is not None
    assert "two proposals prepared" in found


# --- Small scope ----------------------------------------------------------------------------------------------------

MakeWorld = Callable[[Behaviour], World]

PARTS = 4
"""Tests among which the mutations of one schedule are divided."""
PARTS_OF_A_VIEW_CHANGE = 12
"""The same for a longer schedule, in which more is said."""


def without_a_fault(speak: Behaviour) -> World:
    """Make a world whose first primary is Byzantine, without other faults."""
    return world_of(1, 4, BRIEF, n0=speak)


def with_a_change_of_views(speak: Behaviour) -> World:
    """Make a world whose first primary freezes once a batch has prepared, and whose second one is Byzantine."""

    def watched(to, message):
        first = world.nodes[0]
        if isinstance(message, CommitVote) and message.position == 3 and not first.paused_until_us:
            first.paused_until_us = world.events.now_us + 1_300_000
        return speak(to, message)

    world = world_of(1, 4, msgspec.structs.replace(BRIEF, duration_ms=1_500, clients=2), n1=watched)
    return world


def messages_of(make: MakeWorld) -> list[object]:
    """Return each distinct message that the member sends while it behaves correctly, in order."""
    found: list[object] = []

    def observe(to, message):
        if message not in found:
            found.append(message)
        return [(to, message)]

    assert finish(make(observe)).ok
    return found


@cache
def changes_of(make: MakeWorld) -> list[tuple[object, object]]:
    """Return all single mutations of the member's messages; the previous one of each type provides stale values."""
    found: list[tuple[object, object]] = []
    before: dict[type, object] = {}
    for message in messages_of(make):
        if isinstance(message, BatchBody):
            found += [(message, BatchBody(message.ref, header, b"\x90")) for header in (message.header, b"")]
        else:
            found += [(message, change()) for change in mutations(message, before.get(type(message)))]
        before[type(message)] = message
    return found


def expect_no_harm(make: MakeWorld, changes: list[tuple[object, object]]) -> None:
    """Run the same schedule once for each change, with that message replaced for every receiver."""
    for original, changed in changes:

        def speak(to, message, original=original, changed=changed):
            return [(to, changed if message == original else message)]

        violations = finish(make(speak)).violations
        assert violations == (), f"{original} becomes {changed}: {violations}"


@pytest.mark.parametrize("part", range(PARTS))
@pytest.mark.slow
def test_no_single_mutation_of_a_primary_s_message_does_harm(part):
    changes = changes_of(without_a_fault)
    assert len(changes) > 400
    assert {PrePrepare, CommitVote, CheckpointVote, PeerStatus, BatchBody} <= {type(one) for one, _ in changes}
    expect_no_harm(without_a_fault, changes[part::PARTS])


@pytest.mark.slow
@pytest.mark.parametrize("part", one_in(PARTS_OF_A_VIEW_CHANGE, range(PARTS_OF_A_VIEW_CHANGE)))
def test_no_single_mutation_around_a_view_change_does_harm(part):
    """All changes of what is said on the way to a view, and every fourth of what is said before and afterwards."""
    changes = changes_of(with_a_change_of_views)
    on_the_way = [(one, other) for one, other in changes if isinstance(one, OF_A_VIEW_CHANGE)]
    beside = [(one, other) for one, other in changes if not isinstance(one, OF_A_VIEW_CHANGE)]
    assert len(on_the_way) > 300
    assert {type(one) for one, _ in on_the_way} == set(OF_A_VIEW_CHANGE)
    assert any(one.prepared for one, _ in changes if isinstance(one, ViewChange)), "P is not empty"
    assert any(one.proposals for one, _ in changes if isinstance(one, NewView)), "nor is O"
    assert any(isinstance(one, Prepare) for one, _ in beside[::4]), "the first primary sends none"
    expect_no_harm(with_a_change_of_views, [*on_the_way, *beside[::4]][part::PARTS_OF_A_VIEW_CHANGE])


def test_flooding_checkpoints_votes_for_many_positions():
    speak = behaviour("flooding checkpoints")
    roots = (bytes(32),) * 3
    for position in (4, 8):
        (_, vote), *besides = speak(1, CheckpointVote(Checkpoint(position, 1, *roots)))
    assert vote.checkpoint.position == 8
    positions = [said.checkpoint.position for _, said in besides]
    assert positions == [8 + 4 * step for step in range(1, FLOOD_OF_CHECKPOINTS)]


def test_relabelling_moves_valid_signatures_to_other_statements():
    speak = behaviour("relabelling")
    refs = (ref("a"),)
    signed = Statement("prepare", 1, 3, proposal_digest(refs))
    certificate = QuorumCertificate.of(signed, dict.fromkeys(range(3), bytes(64)), 4)
    change = view_change(0, 2)
    change = msgspec.structs.replace(change, prepared=(PreparedProof(certificate, refs),))
    (_, first), (_, other), *decisions = speak(1, change)
    assert first is change
    assert other.prepared[0].certificate.signatures == certificate.signatures
    assert other.prepared[0].certificate.statement != signed
    labels = {said.entries[0].proof.certificate.statement for _, said in decisions}
    assert msgspec.structs.replace(signed, kind="commit") in labels
    assert msgspec.structs.replace(signed, position=4) in labels
    assert signed not in labels
    assert all(said.entries[0].refs == refs for _, said in decisions)
    assert speak(1, change) == [(1, change)], "each message is the occasion once"
    entry = CommitEntry(3, refs, CommitProof(certificate))
    assert len(speak(1, Commits((entry,), 3))) > 2
