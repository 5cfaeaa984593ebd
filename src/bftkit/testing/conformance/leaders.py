"""Properties of leaders: only a leader has batches to order, and only its host's suspicion replaces it."""

from bftkit.core.inputs import BatchesAvailable, EngineInput, SuspectLeader
from bftkit.core.outputs import EngineOutput, FetchBatches
from bftkit.core.quorum import FaultModel
from bftkit.testing.conformance.case import Trial, expect, promise
from bftkit.testing.conformance.plans import calm
from bftkit.testing.engines.group import EngineGroup, Instance
from bftkit.testing.engines.powers import near_quorums
from bftkit.testing.engines.scenario import all_decided
from bftkit.testing.engines.supervisor import MAX_OFFERS, TIMEOUT_MS, WATCHDOG, Work

_LONG_MS = 20 * TIMEOUT_MS
"""How long a group gets to replace a leader wrongly."""


def _idle(trial: Trial) -> list[str]:
    """Decide some batches, so that an engine that rotates its leaders stops at any member, and let the group rest."""
    return [*calm(trial, batches=trial.random.randint(1, trial.members)), f"run {_LONG_MS}"]


def _leaders(group: EngineGroup) -> list[tuple[int, int | None]]:
    """Return the view and the leader that each member reports."""
    return [(one.engine.view, one.engine.status().leader) for one in group.instances]


def _starting_with_any_member(trial: Trial) -> list[str]:
    return [f"{trial.cluster()} first_leaders={trial.random.randrange(trial.members)}"]


@promise("first-leader", "leaders", _starting_with_any_member, needs_new_leader=True)
def first_leader(trial: Trial) -> None:
    """The first member of the leader schedule leads as soon as its engine has started, without any message."""
    group = trial.play()
    first = group.instances[group.instances[0].context.leaders.leader(0)]
    status = first.engine.status()
    expect(status.leader == first.identity, f"{first.name} is the first leader of the schedule, but reports {status}")


@promise("offers", "leaders", _idle)
def offers(trial: Trial) -> None:
    """A leader orders its batches in the order of the offers, and never one that is marked as `decided`."""
    group = trial.play()
    marked = group.batch("marked")
    for instance in group.instances:
        instance.bodies[marked.digest] = marked
        group.step(instance, BatchesAvailable(group.now, (marked,), decided=True))
    offered = []
    for number in range(MAX_OFFERS):
        offered.append(group.submit(f"offer {number}", number % trial.members))
        group.run(trial.random.choice((0, 0, 1, 3)))
    first = group.instances[0]
    group.run_until(lambda: all(ref.digest in first.decided for ref in offered), trial.bound_ms)
    expect(marked.digest not in first.decided, "a batch is ordered that the engines received only as `decided`")
    ordered = [ref for entry in first.log for ref in entry.refs if ref in offered]
    names = " ".join(group.names[ref.digest].removeprefix("offer ") for ref in ordered)
    expect(ordered == offered, f"the offers are not ordered in the order in which they were made: {names}")


@promise("asks-again", "leaders", _idle, needs_faults=True)
def asks_again(trial: Trial) -> None:
    """A member repeats a `FetchBatches` that its host has forgotten, before the leader is suspected."""
    group = trial.play()
    forgotten: set[int] = set()

    def forget_first_request(instance: Instance, event: EngineInput, outputs: list[EngineOutput]) -> None:
        expect(not isinstance(event, SuspectLeader), f"no request was repeated within {TIMEOUT_MS} ms")
        if instance.asked and instance.number not in forgotten:
            forgotten.add(instance.number)
            instance.asked.clear()

    group.on_step = forget_first_request
    group.submit("late")
    group.run_until(lambda: all_decided(group.instances), trial.bound_ms)


def _silent_leader(trial: Trial) -> list[str]:
    """Stop the leader of an idle group. With every other seed, the first attempts to replace it are lost."""
    lost = ["loss 100", f"run {3 * TIMEOUT_MS}"] if trial.seed % 2 else []
    return [*_idle(trial), "crash leader if tolerated", "submit due of 0", *lost, f"settle {trial.bound_ms}"]


@promise("silent-leader", "leaders", _silent_leader, needs_faults=True, needs_new_leader=True)
def silent_leader(trial: Trial) -> None:
    """`SuspectLeader` replaces a silent leader, although no other engine has received a batch."""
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

    Stop the watchdogs, and let only the leader store a batch, so that the other members cannot vote for it.
    """
    group = trial.play()
    before = _leaders(group)
    leader = before[0][1] or 0
    if group.quorum.is_quorum([leader]):
        return
    group.deliverable = lambda sender, receiver, what: not isinstance(what, Work | FetchBatches)
    group.submit("withheld", to=[leader])
    for _ in range(2 * _LONG_MS // TIMEOUT_MS):
        for instance in group.instances:
            instance.timers.pop(WATCHDOG, None)
        group.run(TIMEOUT_MS // 2)
    expect(_leaders(group) == before, f"a view has ended without `SuspectLeader`: {before} to {_leaders(group)}")


@promise("leader-of-quorum", "leaders", _idle, needs_faults=True)
def leader_of_quorum(trial: Trial) -> None:
    """Members that are not a quorum report no leader for a view that they have entered by themselves.

    Their watchdogs would run, and could keep them one view ahead of the other members permanently.
    """
    group = trial.play()
    views = [one.engine.view for one in group.instances]
    cut_off = trial.random.choice([each for each in near_quorums(group.quorum) if each])

    def check(instance: Instance, event: EngineInput, outputs: list[EngineOutput]) -> None:
        status = instance.engine.status()
        is_ahead = instance.number in cut_off and status.view > views[instance.number]
        expect(not is_ahead or status.leader is None, f"no quorum has reached the view of {instance.name}: {status}")

    group.on_step = check
    group.deliverable = lambda sender, receiver, what: (sender in cut_off) == (receiver in cut_off)
    group.submit("due", to=cut_off)
    group.run(_LONG_MS)


PROPERTIES = (first_leader, offers, asks_again, silent_leader, idle_leader, one_clock, leader_of_quorum)
