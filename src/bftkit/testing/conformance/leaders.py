"""Properties of leaders: only a leader has blocks to order, and only its host's suspicion replaces it."""

from bftkit.core.inputs import BlockOffered, CaughtUp, EngineInput, OffersWithdrawn
from bftkit.core.log import BlockRef, Commit
from bftkit.core.outputs import EngineOutput, ValidateBlock
from bftkit.core.quorum import FaultModel
from bftkit.testing.conformance.case import Trial, expect, promise
from bftkit.testing.conformance.plans import calm, rough
from bftkit.testing.engine_specs import find_instances
from bftkit.testing.engines.declared import small_quorum
from bftkit.testing.engines.group import EngineGroup, Instance
from bftkit.testing.engines.powers import near_quorums
from bftkit.testing.engines.scenario import all_decided
from bftkit.testing.engines.supervisor import MAX_OFFERS, TIMEOUT_MS, WATCHDOG, Work

_LONG_MS = 20 * TIMEOUT_MS
"""How long a group gets to replace a leader wrongly."""


def _idle(trial: Trial) -> list[str]:
    """Decide some blocks, so that an engine that rotates its leaders stops at any member, and let the group rest."""
    return [*calm(trial, blocks=trial.random.randint(1, trial.members)), f"run {_LONG_MS}"]


def _leaders(group: EngineGroup) -> list[tuple[int, int | None]]:
    """Return the view and the leader that each member reports."""
    return [(one.engine.view, one.engine.leader) for one in group.instances]


def _starting_with_any_member(trial: Trial) -> list[str]:
    return [f"{trial.cluster()} first_leaders={trial.random.randrange(trial.members)}"]


@promise("first-leader", "leaders", _starting_with_any_member, needs_new_leader=True)
def first_leader(trial: Trial) -> None:
    """The first member of the leader schedule leads as soon as its engine has started, without any message."""
    group = trial.play()
    first = group.instances[group.instances[0].context.leaders.leader(0)]
    expect(first.engine.leader == first.identity, f"the first leader of the schedule does not lead: {first.describe()}")


@promise("views", "leaders", rough)
def views(trial: Trial) -> None:
    """The view never decreases within a position, and members in the same view and position name the same leader."""
    reached: dict[tuple[int, int], tuple[int, int]] = {}
    leaders: dict[tuple[int, int], int] = {}

    def check(instance: Instance, event: EngineInput, outputs: list[EngineOutput]) -> None:
        if not instance.alive:
            return
        # During catch-up, the host's log is ahead of what the engine has been told.
        before = reached.get((instance.number, instance.life), (0, 0))
        position = max(
            [before[0], *(each.position for each in (event, *outputs) if isinstance(each, CaughtUp | Commit))]
        )
        now = reached[instance.number, instance.life] = position, instance.engine.view
        expect(now >= before, f"the view has decreased from {before[1]}: {instance.describe()}")
        if (leader := instance.engine.leader) is not None:
            expect(leader in range(trial.members), f"the leader is not a member: {instance.describe()}")
            first = leaders.setdefault(now, leader)
            expect(first == leader, f"a view has two leaders: n{first} was named before, and now {instance.describe()}")

    trial.play(check)


@promise("offers", "leaders", _idle)
def offers(trial: Trial) -> None:
    """A leader proposes the offered blocks in the order of the offers."""
    group = trial.play()
    offered = []
    for number in range(MAX_OFFERS):
        offered.append(group.submit(f"o{number}"))
        group.run(trial.random.choice((0, 0, 1, 3)))
    group.run_until(lambda: all_decided(group.instances), trial.bound_ms)
    ordered = [block for block in group.instances[0].decided if block in offered]
    names = " ".join(group.names[block] for block in ordered)
    expect(ordered == offered, f"the offers are not ordered in the order in which they were made: {names}")


@promise("withdrawal", "leaders", _idle)
def withdrawal(trial: Trial) -> None:
    """After `OffersWithdrawn`, a leader proposes none of the blocks that were still in its queue.

    Offer more blocks than the window holds, withdraw them, and then keep the group busy until each member could lead.
    """
    group = trial.play()
    queued: set[BlockRef] = set()
    withdrawn: set[BlockRef] = set()

    def check(instance: Instance, event: EngineInput, outputs: list[EngineOutput]) -> None:
        named = set(find_instances(outputs, BlockRef))
        queued.difference_update(named)
        expect(
            named.isdisjoint(withdrawn), f"{instance.name} proposes a block after `OffersWithdrawn`; clear the queue"
        )

    group.on_step = check
    leader = group.instances[group.instances[0].engine.leader or 0]
    for block in map(group.block, (f"w{number}" for number in range(MAX_OFFERS))):
        if leader.engine.leader == leader.identity:
            queued.add(block)
            leader.blocks.add(block)
            group.step(leader, BlockOffered(group.now, block))
    withdrawn |= queued
    group.step(leader, OffersWithdrawn(group.now))
    for number in range(2 * trial.members):
        group.submit(f"later {number}")
        group.run(TIMEOUT_MS // 4)


def _silent_leader(trial: Trial) -> list[str]:
    """Stop the leader of an idle group. With every other seed, the first attempts to replace it are lost."""
    lost = ["loss 100", f"run {3 * TIMEOUT_MS}"] if trial.seed % 2 else []
    return [*_idle(trial), "crash leader if tolerated", "submit due", *lost, f"settle {trial.bound_ms}"]


@promise("silent-leader", "leaders", _silent_leader, needs_faults=True, needs_new_leader=True)
def silent_leader(trial: Trial) -> None:
    """`SuspectLeader` replaces a silent leader, although no other engine was offered a block."""
    trial.play()


@promise("idle-leader", "leaders", _idle)
def idle_leader(trial: Trial) -> None:
    """The correct leader of an idle group is never replaced."""
    group = trial.play()
    before = _leaders(group)
    group.run(_LONG_MS)
    expect(_leaders(group) == before, f"an idle group has changed its views and leaders: {before} to {_leaders(group)}")


@promise("one-clock", "leaders", _idle, models=(FaultModel.BYZANTINE,), needs_faults=True)
def one_clock(trial: Trial) -> None:
    """No timer of an engine ends a view, even while a proposal waits for an answer from the hosts.

    Stop the watchdogs, and let only the leader store a block, so that the other members cannot vote for it.
    """
    group = trial.play()
    before = _leaders(group)
    leader = before[0][1] or 0
    if small_quorum(trial.spec, group.quorum).is_quorum([leader]):  # its own vote ends the view
        return
    group.deliverable = lambda sender, receiver, what: not isinstance(what, Work | ValidateBlock)
    group.submit("withheld", to=[leader])
    for _ in range(2 * _LONG_MS // TIMEOUT_MS):
        for instance in group.instances:
            instance.timers.pop(WATCHDOG, None)
        group.run(TIMEOUT_MS // 2)
    expect(_leaders(group) == before, f"a view has ended without `SuspectLeader`: {before} to {_leaders(group)}")


@promise("leader-of-quorum", "leaders", _idle, needs_faults=True)
def leader_of_quorum(trial: Trial) -> None:
    """Members that are not a quorum report no leader for a view that they have entered by themselves.

    Their watchdogs would run, and could keep them one view ahead of the other members permanently. Under a
    lower fault bound, members with 2f + 1 of the power may end a view, so fewer are cut off.
    """
    group = trial.play()
    before = [one.engine.view for one in group.instances]
    too_few = near_quorums(small_quorum(trial.spec, group.quorum))
    cut_off = trial.random.choice([each for each in too_few if each])

    def check(instance: Instance, event: EngineInput, outputs: list[EngineOutput]) -> None:
        if instance.number in cut_off and instance.engine.view > before[instance.number]:
            expect(instance.engine.leader is None, f"no quorum has reached the view of {instance.describe()}")

    group.on_step = check
    group.deliverable = lambda sender, receiver, what: (sender in cut_off) == (receiver in cut_off)
    group.submit("due", to=cut_off)
    group.run(_LONG_MS)


PROPERTIES = (first_leader, views, offers, withdrawal, silent_leader, idle_leader, one_clock, leader_of_quorum)
