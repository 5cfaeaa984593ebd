"""Check the invariants that an engine's own package supplies, in a simulated chain.

The checks see each turn of a correct node once its records are durable. They therefore never see a state that a crash
erases, but may miss the last turn before a crash.
"""

from collections.abc import Iterable, Iterator
from typing import Any

from bftkit.chain.formats.records import Decision, Step
from bftkit.chain.protocol import events
from bftkit.chain.protocol.machine import Machine
from bftkit.core.statement import Statement
from bftkit.testing.engines.invariants import EngineInvariants, JudgesProofs, invariants_of
from bftkit.testing.violation import Violation


class EngineChecks:
    """One instance of the engine's invariants for each epoch."""

    def __init__(self) -> None:
        self._watches: dict[int, EngineInvariants | None] = {}
        self._engines: dict[bytes, tuple[int, Any]] = {}
        """The epoch and the engine in each node's last turn."""

    def turned(self, machine: Machine, outputs: Iterable[events.Output]) -> None:
        """Check the engine of a correct node after a turn, or raise `Violation`."""
        if (ordering := machine.ordering) is None:
            return
        key, epoch, validators = machine.context.settings.key, ordering.epoch, machine.state.validators
        if epoch not in self._watches:
            spec = machine.context.settings.find_engine(machine.state.engine.name)
            self._watches[epoch] = invariants_of(spec, len(validators.keys))
        if (watch := self._watches[epoch]) is None:
            return
        member, engine = validators.indices[key], ordering.engine
        last_epoch, last_engine = self._engines.get(key, (None, None))
        if last_epoch == epoch and last_engine is not engine:
            watch.restarted(member)
        self._engines[key] = epoch, engine
        written = (output.record for output in outputs if isinstance(output, events.Write))
        records = [each for each in written if isinstance(each, Step | Decision) and each.epoch == epoch]
        if problem := next(filter(None, _problems(watch, member, engine, records)), None):
            raise Violation(f"engine invariant: {problem} (member {member} in epoch {epoch})")
        if (recorded := getattr(watch, "recorded", None)) is not None:  # `isinstance` is slow for a protocol
            recorded(member, engine)


def _problems(
    watch: EngineInvariants, member: int, engine: Any, records: Iterable[Step | Decision]
) -> Iterator[str | None]:
    for record in records:
        if isinstance(record, Decision):
            if (certificate := record.entry.proof.certificate) is not None:
                yield watch.decided(record.entry.position, certificate)
            if isinstance(watch, JudgesProofs):
                yield watch.proved(member, engine, record.entry)
        elif not record.record.replaces_earlier:  # a compacted record repeats the earlier signatures
            for slot in record.record.signed:
                yield watch.signs(member, Statement(slot.kind, slot.view, slot.position, slot.content))
    yield watch.stepped(member, engine)
