"""Observers around real simulated members."""

import sys
from collections import Counter
from itertools import cycle
from random import Random

import pytest
from msgspec.structs import replace

from bftkit.app.typed.machine import command_maker_of
from bftkit.batteries import counter
from bftkit.core.batch import make_batch
from bftkit.core.log import CommitEntry
from bftkit.replication.member.gossip.messages import TO_OBSERVER, CommitRun, Supply
from bftkit.replication.replica.messages import SnapshotChunk
from bftkit.replication.replica.sync.state_transfer import WRONG_CHUNK
from bftkit.testing.sim.workload import Workload
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import finish
from tests.replication.observer.parts import ENGINES, expect_every_block, run, started, swap
from tests.replication.observer.simulated.faulty import OBSERVER_FAULTS, make_faulty
from tests.replication.observer.simulated.links import LinkEnd
from tests.replication.observer.simulated.overlay import Overlay

MEMBERS = [f"n{index:02}" for index in range(4)]
TYPED = Workload(counter.Counter, command_maker_of(counter.Counter))


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


def crowd(engine: str, seed: int, count: int, faulty: int, think_ms: int) -> tuple[float, int]:
    """Return the most bodies for each block that reach a correct observer, and what the members send to observers."""
    overlay, random, bodies = started(engine, seed, think_ms=think_ms), Random(seed), Counter()
    faults = random.sample([fault for fault in OBSERVER_FAULTS if fault != "drops requests"], 5) + ["leaves"] * 2
    fault_of, correct, arrive = dict(zip(random.sample(range(count), faulty), faults, strict=False)), [], LinkEnd.arrive
    bad, leaving, heard = [], [], set()

    def counting(end, payload):
        if payload and end.host in correct and end.part is end.host.machine.sources:
            message = TO_OBSERVER.decode(payload)
            heard.add(end.holder)
            bodies[end.host.name] += len(message.bodies) if isinstance(message, Supply) else 0
        arrive(end, payload)

    for number in range(count):
        observer = overlay.add(random.choice(MEMBERS + [each.name for each in correct]))
        if number not in fault_of:
            correct.append(observer)
        elif fault_of[number] == "leaves":
            overlay.world.events.after(random.randrange(2_000_000, 10_000_000), observer.crash)
            leaving.append(observer.name.encode())
        else:
            make_faulty(observer, fault_of[number])
            bad.append(observer.name.encode())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LinkEnd, "arrive", counting)
        run(overlay, 15_000)
        sent = sum(overlay.sent[name].total() for name in MEMBERS)
        expect_every_block(overlay, correct)
    assert bool(faulty) == bool(heard.intersection(bad))
    # A fault shows only if the faulty observer is asked, but no correct node may ever be blamed.
    banned = {identity for each in correct for identity in each.machine.sources._banned}
    assert banned <= {*bad, *leaving}
    return max(bodies[each.name] / len(each.blocks) for each in correct), sent


@pytest.mark.parametrize(("engine", "seed"), [slow(engine, seed) for seed, engine in enumerate(ENGINES, 1)])
def test_four_members_and_twenty_observers_a_third_of_them_faulty(engine, seed):
    _, to_four = crowd(engine, seed, 4, 0, 40)
    copies, to_twenty = crowd(engine, seed, 20, 7, 40)
    sys.stdout.write(f"{engine}: {copies:.2f} copies of a body, members send {to_twenty / to_four:.2f} times as much\n")
    assert 1 <= copies <= 1.5
    assert to_twenty <= 2 * to_four


@pytest.mark.full
def test_a_chain_has_every_block_through_swaps_and_changes_of_the_members():
    overlay = started("raft", clients=2, reads=0.3)
    chain = [overlay.add(seed, discovers=False) for seed in ("n00", "o00", "o01")]
    members = overlay.world.settings.genesis.config.members
    for engine, count in (("raft", 3), ("raft", 4), ("pbft", 4), ("hotstuff", 4), ("raft", 4)):
        run(overlay, 700)
        swap(overlay, engine, members=members[:count], learners=members[count:])
    run(overlay, 2_000)
    expect_every_block(overlay, chain)
    assert [each.machine.sources.names for each in chain] == [["n00"], ["o00"], ["o01"]]
    assert {(each.machine.chain.settings.epoch, each.machine.problem) for each in chain} == {(5, "")}
    assert not any(each.machine.sources.faults for each in chain)


@pytest.mark.full
@pytest.mark.parametrize(("engine", "workload"), [("raft", None), slow("pbft", None), slow("hotstuff", TYPED)])
def test_behind_trimmed_logs_an_observer_starts_from_a_snapshot_and_serves_its_own(engine, workload):
    overlay = started(engine, workload=workload, think_ms=20, snapshot_positions=24)
    run(overlay, 2_000)
    for seed in ("n00", "o00"):
        observer = overlay.add(seed, discovers=False)
        run(overlay, 1_500)
        overlay.settle([observer], 1_000)
        assert min(observer.blocks) > 1
        assert sorted(observer.blocks) == list(range(min(observer.blocks), observer.executor.height + 1))
        assert observer.disk.trimmed_below > 1
        assert len(observer.machine.chain.bodies) == len(observer.disk.bodies) < 100


@pytest.mark.full
@pytest.mark.parametrize("workload", [None, slow(TYPED)], ids=["bytes", "typed"])
def test_a_restart_continues_from_the_disk(workload):
    overlay = started("raft", workload=workload, envelopes=40, think_ms=50, snapshot_positions=24)
    observer = overlay.add("n00", discovers=False)
    run(overlay, 1_300)
    swap(overlay, "pbft")
    run(overlay, 4_000)
    supplied, stable = overlay.sent["n00"]["Supply"], observer.machine.chain.stable
    observer.crash()
    observer.start()
    run(overlay, 1_000)
    expect_every_block(overlay, [observer])
    assert (overlay.sent["n00"]["Supply"], observer.machine.chain.stable) == (supplied, stable)


@pytest.mark.full
@pytest.mark.parametrize("engine", ["raft", slow("pbft")])
@pytest.mark.parametrize(
    "fault", ["alters bodies", *map(slow, ("invents blocks", "forges states", "boasts", "never answers", "withholds"))]
)
def test_a_faulty_seed_is_replaced(engine, fault):
    overlay = started(engine, think_ms=700)
    make_faulty(overlay.add("n00"), fault)
    run(overlay, 4_000)
    observer, seen = overlay.add("o00"), []
    for _ in range(120):
        run(overlay, 100)
        seen.append("o00" in observer.machine.sources.names)
    expect_every_block(overlay, [observer], 1_000)
    assert not all(seen)
    assert observer.machine.sources.faults or fault == "withholds"


@pytest.mark.full
@pytest.mark.parametrize(
    ("engine", "fault"), [("raft", "invents blocks"), ("pbft", "invents blocks"), ("raft", "forges states")]
)
def test_nothing_false_is_taken_from_the_only_source(engine, fault):
    overlay = started(engine, envelopes=10, think_ms=1)
    make_faulty(overlay.add("n00", discovers=False), fault)
    run(overlay, 1_500)
    observer = overlay.add("o00", discovers=False)
    run(overlay, 200)
    assert observer.blocks.items() <= overlay.blocks.items()
    assert (observer.machine.sources.faults, observer.machine.chain.halted) == (1, "")


@pytest.mark.full
def test_a_false_snapshot_is_not_installed():
    overlay = started("raft", envelopes=80, think_ms=1, snapshot_positions=8)
    run(overlay, 2_500)
    source = overlay.add("n00", discovers=False)
    overlay.settle([source], 1_000)
    source.send = lambda effect: source.transmit(
        replace(effect, message=replace(effect.message, data=bytes(len(effect.message.data))))
        if isinstance(effect.message, SnapshotChunk)
        else effect
    )
    observer = overlay.add("o00", discovers=False)
    run(overlay, 200)
    assert (overlay.world.counters[f"observer link: {WRONG_CHUNK}"], observer.executor.height) == (1, 0)


@pytest.mark.full
@pytest.mark.parametrize("extra", [1, slow(100)])
def test_an_observer_that_a_former_raft_member_has_deceived_takes_the_certified_state(extra):
    overlay = started("raft")
    run(overlay, 1_500)
    proof = overlay.world.nodes[0].replica.commits.newest.proof
    swap(overlay, "pbft")
    observer, first = overlay.add("n00", discovers=False), overlay.world.settings
    body = make_batch(0, 0, [], 0, number=999)
    false = CommitRun(0, tuple(CommitEntry(1 + at, (body.ref,), proof) for at in range(extra)))
    signature = overlay.world.signatures.sign(first.membership.public_key(0), false.statement(first.domain))
    observer.machine.chain.take(Supply((), (replace(false, signature=signature),), ((body.header, body.blob),)))
    run(overlay, 8_000)
    assert 1 not in observer.blocks
    observer.crash()
    observer.start()
    overlay.settle([observer], 1_000)
    assert observer.reports["caught up"] == 1


@pytest.mark.full
def test_faulty_observers_in_all_places_of_the_members_cut_off_no_other():
    overlay = started("raft", think_ms=700)
    for member in MEMBERS:
        make_faulty(overlay.add(member, discovers=False), "withholds")
    run(overlay, 1_000)
    assert [node.member.observers.served for node in overlay.world.nodes] == [["o00"], ["o01"], ["o02"], ["o03"]]
    island = [overlay.add(seed) for seed in ("o00", "o04", "o05", "o06")]
    for _ in range(3):
        run(overlay, 4_000)
        expect_every_block(overlay, island)


def troubled(engine: str, profile: str, seed: int) -> None:
    """Run a schedule of the simulator with six observers: two are faulty, and the others crash and restart."""
    overlay, random = Overlay(World(seed, profile, engine=engine)), Random(seed)
    world = overlay.world
    observers = [overlay.add(member) for member, _ in zip(cycle(MEMBERS[:3]), range(6))]
    for observer in observers[:2]:
        make_faulty(observer, random.choice(list(OBSERVER_FAULTS)))
    for observer in observers[2:]:
        for _ in range(2):
            at_us = random.randrange(1_500 * world.context.drawn.duration_ms)
            world.events.after(at_us, observer.crash)
            world.events.after(at_us, observer.start)
    assert finish(world).violations == ()
    seeds = {name for name, node in zip(MEMBERS, world.nodes, strict=False) if node.alive}
    if not world.may_halt:
        overlay.settle([each for each in observers[2:] if each.world.seeds[0] in seeds], 60_000)


@pytest.mark.full
@pytest.mark.parametrize("seeds", [range(1), slow(range(1, 4))], ids=["one", "more"])
@pytest.mark.parametrize("profile", ["changes", slow("all")])
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.quick("pbft-*")
def test_observers_follow_members_with_faults(engine, profile, seeds):
    for seed in seeds:
        troubled(engine, profile, seed)
