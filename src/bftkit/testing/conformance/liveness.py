"""Liveness properties: engines make progress despite loss and crashes, and report what blocks them."""

from bftkit.core.inputs import EngineInput
from bftkit.core.outputs import EngineOutput
from bftkit.testing.conformance.case import Trial, expect, promise
from bftkit.testing.conformance.plans import long_cut, rough, under_loss, with_followers_gone, with_gone
from bftkit.testing.engines.group import Instance
from bftkit.testing.engines.invariants import KnowsItsTimers

_STUCK_MS = 20_000


@promise("under-loss", "liveness", under_loss)
def despite_loss(trial: Trial) -> None:
    """Blocks are decided while a fifth of all messages is lost."""
    trial.play()


@promise("without-leader", "liveness", with_gone, needs_faults=True, needs_new_leader=True)
def without_leader(trial: Trial) -> None:
    """If the tolerated members crash permanently, including leaders, the others still decide blocks."""
    trial.play()


@promise("without-followers", "liveness", with_followers_gone, needs_faults=True, seeds=2)
def without_followers(trial: Trial) -> None:
    """If the tolerated members other than the first leader crash permanently, the others still decide blocks."""
    trial.play()


@promise("heals", "liveness", long_cut)
def heals(trial: Trial) -> None:
    """After a partition, blocks are decided within a bound that does not depend on the length of the partition."""
    trial.play()


def _has_offers(instance: Instance) -> bool:
    """Return whether an engine has been offered a block that it is currently allowed to order."""
    # At the end of a checkpoint interval, an engine may have to wait for a stable checkpoint first.
    is_full = instance.position >= instance.stable.position + instance.context.checkpoint_interval
    return bool(instance.supervisor.offered) and not is_full


@promise("armed", "liveness", rough)
def armed(trial: Trial) -> None:
    """A timer is armed whenever work is pending.

    Check after each step that an engine with pending work has a timer, in case no further message arrives.
    """

    def check(instance: Instance, event: EngineInput, outputs: list[EngineOutput]) -> None:
        if not instance.alive:
            return  # it has crashed in this step
        assert trial.group is not None
        if instance.honest and isinstance(watch := trial.group.watch, KnowsItsTimers):
            work = watch.forgotten(instance.engine, instance.timers)
            expect(work is None, f"{instance.name} has {work} pending, and no timer for them")
        # The host withdraws the offers of a deposed leader, or of an earlier view, only after this step.
        engine = instance.engine
        is_current = (engine.view, engine.leader) == (instance.supervisor.offered_in, instance.identity)
        if _has_offers(instance) and is_current:
            expect(trial.group.has_pending_events(instance), f"{instance.name} has pending work, but no timer is armed")

    trial.play(check)


@promise("explains", "liveness", rough)
def explains(trial: Trial) -> None:
    """`status` reports what a blocked engine is waiting for, and from which members.

    Check the status of engines after each step, and again when the network is down.
    """

    def check(instance: Instance, event: EngineInput, outputs: list[EngineOutput]) -> None:
        if instance.alive:
            named = instance.engine.status().waiting_on
            expect(set(named) <= set(range(trial.members)), f"`waiting_on` names a stranger: {instance.describe()}")

    group = trial.play(check)
    group.deliverable = lambda sender, receiver, what: False
    group.submit("stuck")
    group.run(_STUCK_MS)
    for instance in group.instances:
        # A member with work has been offered it, or has suspected its leader by now.
        if _has_offers(instance) or (instance.work and trial.settings.replaces_leader):
            status = instance.engine.status()
            expect(status.waiting_for, f"{instance.name} has pending work, but `waiting_for` is empty: {status}")
            # Without any message, an engine must be waiting for other members, unless it is a quorum by itself.
            others = [one for one in status.waiting_on if one != instance.identity]
            expect(
                others or group.quorum.is_quorum([instance.identity]),
                f"{instance.name} has pending work, but `waiting_on` names no other member: {status}",
            )


PROPERTIES = (armed, despite_loss, without_leader, without_followers, heals, explains)
