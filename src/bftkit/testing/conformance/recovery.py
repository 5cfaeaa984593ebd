"""Recovery properties: an engine can restart from its records without contradicting an earlier statement."""

from bftkit.core.inputs import EngineInput
from bftkit.core.outputs import Broadcast, EngineOutput, Send
from bftkit.core.statement import SignedMessage
from bftkit.testing.conformance.case import Trial, expect, promise
from bftkit.testing.conformance.plans import crashes_at_outputs, power_cuts, rough
from bftkit.testing.engines.group import Instance


@promise("restarts", "records", crashes_at_outputs, seeds=8)
def restarts(trial: Trial) -> None:
    """A member that crashes between any two outputs restarts, contradicts no signed statement, and continues."""
    trial.play()


@promise("power-cuts", "records", search=power_cuts, seeds=2, deep_seeds=4, steps=3_000)
def all_restart(trial: Trial) -> None:
    """If all members crash at once, they keep all decisions after the restart, and continue."""
    trial.play()


@promise("rebuilt", "records", rough)
def rebuilt(trial: Trial) -> None:
    """The records since a stable checkpoint are enough to rebuild an engine, without its view going backwards.

    Build each engine twice from its records, and check that both are equal and have not gone back in views.
    """
    raises = max((rule.raises_floor or 0 for rule in trial.spec.signing.values()), default=0)
    signed_in: dict[int, int] = {}

    def note(instance: Instance, event: EngineInput, outputs: list[EngineOutput]) -> None:
        if any(isinstance(one, Send | Broadcast) and isinstance(one.message, SignedMessage) for one in outputs):
            signed_in[instance.number] = instance.engine.view

    group = trial.play(note)
    # The minimum view of the signing guard is ahead of the last signed view by at most `raises`.
    for instance in group.instances:
        built = []
        for _ in range(2):
            engine = trial.spec.build(instance.context, group.genesis, instance.stable, tuple(instance.records))
            outputs = engine.start(group.now)
            if instance.position > instance.stable.position:
                outputs += engine.step(instance.decisions_after(instance.stable.position, group.now))
            built.append((outputs, engine.status()))
        expect(built[0] == built[1], f"{instance.name} differs between two builds from the same records")
        view = built[0][1].view
        signed = max(instance.guard.min_view, instance.guard.min_view_at(instance.position + 1)) - raises
        signed = min(signed, signed_in.get(instance.number, 0))  # a statement may name one of the many rounds of a view
        expect(view >= signed, f"{instance.name} is in view {view} after a restart, but has signed in view {signed}")


PROPERTIES = (restarts, all_restart, rebuilt)
