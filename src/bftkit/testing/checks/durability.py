"""Check that a replica performs an output only after the log records before it are durable.

The check shares no code with `DurabilityGate`, so it can detect bugs in the gate.
"""

from typing import Any

from bftkit.core.outputs import Broadcast, CancelTimer, Send, SetTimer
from bftkit.core.statement import SignedMessage
from bftkit.replication.replica.outputs import Append, DeleteBodies, SendBody
from bftkit.replication.replica.records import RecordKind
from bftkit.testing.checks.safety import Violation

# Timers are local, and batch bodies carry no signature of the sender: they may pass a record that is not durable yet.
_HARMLESS = frozenset((SetTimer, CancelTimer, DeleteBodies, SendBody))


class DurabilityAudit:
    """Checks that each output is performed only after the log records that it depends on are durable."""

    __slots__ = ("_appended", "_barrier", "_member", "owed")

    def __init__(self, member: int, durable_index: int) -> None:
        self._member = member
        self._appended = self._barrier = durable_index
        self.owed: dict[int, int] = {}
        """Maps the `id` of each waiting output to the log index that must become durable first."""

    def offered(self, outputs: list[Any], durable_index: int) -> None:
        """Record the outputs of a replica step before the durability gate receives them."""
        for output in outputs:
            kind = type(output)
            if kind is Append:
                self._appended += 1
                # Peers may ask for a body, and rely on an epoch transition, as soon as it is appended, so both are
                # barriers.
                if output.barrier or output.kind in (RecordKind.BODY, RecordKind.EPOCH_TRANSITION):
                    self._barrier = self._appended
            elif kind in _HARMLESS:
                continue
            elif (kind is Send or kind is Broadcast) and output.early:
                if isinstance(output.message, SignedMessage):
                    raise Violation(
                        f"durability violation: n{self._member} sends a signed message before it is durable: "
                        f"{output.message}"
                    )
            elif self._barrier > durable_index:
                # By identity, because equal outputs may have different barriers.
                self.owed[id(output)] = self._barrier

    def performing(self, output: Any, durable_index: int) -> None:
        """Raise `Violation` if an output is performed before the log record that it depends on is durable."""
        owed = self.owed.pop(id(output), 0)
        if owed > durable_index:
            raise Violation(
                "durability violation: "
                f"n{self._member} performs {type(output).__name__} before record {owed} is durable"
            )
