"""The `solo` engine: a single replica that decides alone, and the smallest complete example of an engine.

Read it before you write an engine. It shows:

* An engine is an object with the methods `start`, `step` and `status`, and the property `view`. It keeps only its own
  variables. Batch bodies, the log, keys and clocks belong to its host: a `Validator`, or an `EngineGroup` in tests.
* `Persist` is a barrier. Solo persists a position, sends itself a message after that barrier, and commits when the
  message comes back, since the record is durable then. An engine with peers does the same with its votes.
* The records are enough for a restart. `build` gets the records of the epoch since the newest stable checkpoint, and
  makes the same decisions again.
* A window above the stable checkpoint bounds the memory. Batches beyond it wait in `pending`.
* Every function of the `EngineSpec` is pure, and accepts any message that a peer may send.

Solo suits tests of everything above an engine, in a chain with one validator. It tolerates no fault: while its replica
is down, nothing is decided.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.batch_queue import PendingBatches
from bftkit.core.bounds import Positive
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import EngineContext, EngineSpec, EngineStatus
from bftkit.core.epoch import EpochStart
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import (
    BatchesAvailable,
    CaughtUp,
    CheckpointStable,
    EngineInput,
    Received,
    SuspectLeader,
    TimerFired,
)
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.core.outputs import Commit, EngineOutput, Persist, Send
from bftkit.core.quorum import FaultModel
from bftkit.core.statement import MemberSignature
from bftkit.plugins import hookimpl

WINDOW_CHECKPOINTS = 2
"""Size of the ordering window, in checkpoint intervals."""


class SoloOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Options for the solo engine.

    Raises:
        ValueError: `batches_per_position` is out of range.
    """

    batches_per_position: int = 16
    """Maximum number of batches per position."""

    def __post_init__(self) -> None:
        if not 1 <= self.batches_per_position <= 1_024:
            raise ValueError(f"batches_per_position must be between 1 and 1024, not {self.batches_per_position}")


# Messages and records are unions of tagged Structs. Solo has one of each.


class Durable(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False, tag="durable"):
    """A self-addressed message that confirms that a position's record is durable.

    The engine sends this message after a `Persist` barrier.
    """

    position: Positive


class OrderedPosition(
    msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False, tag="ordered"
):
    """A record of the batches assigned to one position."""

    position: int
    refs: tuple[BatchRef, ...]


class Retained(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False, tag="retained"):
    """A record that replaces all earlier records when a checkpoint becomes stable."""

    entries: tuple[OrderedPosition, ...]


SoloRecord = OrderedPosition | Retained


class SoloEngine:
    """A `ConsensusEngine` for a group with a single replica.

    Invariants: `_ordered` holds the positions above `_low` without a gap, up to `_top`. Those up to `_committed` have
    been output. Each undecided batch is in `_pending` or in one entry of `_ordered`.
    """

    def __init__(
        self, context: EngineContext, checkpoint: CheckpointCertificate, records: Sequence[SoloRecord]
    ) -> None:
        self._own = context.own
        self._max_batches = context.options.batches_per_position
        self._window = window(context)
        self._low = self._committed = self._top = checkpoint.position
        self._ordered: dict[int, OrderedPosition] = {}
        self._taken: dict[bytes, int] = {}
        """Position of each batch in `_ordered`."""
        self._pending = PendingBatches()
        for record in records:
            for entry in record.entries if isinstance(record, Retained) else (record,):
                if entry.position > self._low:
                    self._add(entry)
        # `step` finds the handler by the input's type.
        self._handlers: dict[type, Callable[[Any], list[EngineOutput]]] = {
            Received: self._on_received,
            BatchesAvailable: self._on_available,
            CheckpointStable: self._on_stable,
            CaughtUp: self._on_synced,
            TimerFired: self._ignore,
            SuspectLeader: self._ignore,
        }

    def start(self, now: int) -> list[EngineOutput]:
        """Return the engine's initial outputs.

        The host calls this method once, before the first step.
        """
        # Positions from before a restart are durable already, so solo only has to commit them.
        return [Send(self._own, Durable(position)) for position in range(self._committed + 1, self._top + 1)]

    def step(self, event: EngineInput) -> list[EngineOutput]:
        """Handle one input and return the outputs, to be performed in order."""
        return self._handlers[type(event)](event)

    @property
    def view(self) -> int:
        """Return 0, because the leader never changes."""
        return 0

    def status(self) -> EngineStatus:
        """Return the view, the leader, and what the engine is waiting for."""
        waiting = ""
        if self._top > self._committed:
            waiting = f"its own disk to persist position {self._committed + 1}"
        elif len(self._pending):
            waiting = f"a stable checkpoint above position {self._low}, so that the window moves"
        return EngineStatus(0, self._own, self._committed, "normal", waiting, (self._own,) if waiting else ())

    # -- handlers ---------------------------------------------------------------------------------

    def _on_available(self, event: BatchesAvailable) -> list[EngineOutput]:
        """Queue the offered batches unless they are already ordered, or drop the withdrawn ones."""
        for ref in event.refs:
            if event.decided:
                self._pending.discard(ref.digest)
            elif ref.digest not in self._taken:
                self._pending.add(ref)
        return self._order()

    def _order(self) -> list[EngineOutput]:
        """Assign the next positions to the pending batches, as far as the window allows."""
        out: list[EngineOutput] = []
        while len(self._pending) and self._top < self._low + self._window:
            entry = OrderedPosition(self._top + 1, tuple(self._pending.take(self._max_batches)))
            self._add(entry)
            # The message leaves only when the record is durable, so its arrival confirms the write.
            out += [Persist(entry), Send(self._own, Durable(entry.position))]
        return out

    def _on_received(self, event: Received) -> list[EngineOutput]:
        """Commit the positions whose records have become durable."""
        out: list[EngineOutput] = []
        while self._committed < event.message.position and self._committed < self._top:
            self._committed += 1
            out.append(Commit(self._committed, self._ordered[self._committed].refs, CommitProof()))
        return out

    def _on_stable(self, event: CheckpointStable) -> list[EngineOutput]:
        """Discard the positions that a stable checkpoint covers.

        A single record replaces all earlier records, so that the log can be trimmed.
        """
        self._discard_through(event.checkpoint.position)
        return [Persist(Retained(tuple(self._ordered.values())), replaces_earlier=True), *self._order()]

    def _on_synced(self, event: CaughtUp) -> list[EngineOutput]:
        """Skip positions that are already in the host's log, for example after a restart."""
        for ref in event.refs:
            self._pending.discard(ref.digest)
        self._committed = max(self._committed, event.position)
        self._top = max(self._top, self._committed)
        return []

    def _ignore(self, event: TimerFired | SuspectLeader) -> list[EngineOutput]:
        """Ignore an input: solo sets no timer, and has no other member that could lead."""
        return []

    # -- variables --------------------------------------------------------------------------------

    def _add(self, entry: OrderedPosition) -> None:
        self._ordered[entry.position] = entry
        self._top = max(self._top, entry.position)
        self._taken.update((ref.digest, entry.position) for ref in entry.refs)

    def _discard_through(self, position: int) -> None:
        self._low = max(self._low, position)
        self._committed = max(self._committed, self._low)
        self._top = max(self._top, self._low)
        for known in [known for known in self._ordered if known <= self._low]:
            for ref in self._ordered.pop(known).refs:
                del self._taken[ref.digest]


# -- the pure functions of the spec ---------------------------------------------------------------


def build(
    context: EngineContext, genesis: EpochStart, checkpoint: CheckpointCertificate, records: Sequence[SoloRecord]
) -> SoloEngine:
    """Restore an engine from a checkpoint and the records that follow it.

    Raises:
        ValueError: The group has more than one member.
    """
    if len(context.membership) != 1:
        raise ValueError(
            f"the solo engine requires exactly one member, got {len(context.membership)}; use another engine"
        )
    return SoloEngine(context, checkpoint, records)


def check(context: EngineContext, sender: ReplicaIndex, message: Durable) -> str | None:
    """Return a rejection reason if the message comes from another member, or None otherwise."""
    return None if sender == context.own else "solo accepts no message from other members"


def claims(sender: ReplicaIndex, message: Durable) -> Iterable[MemberSignature]:
    """Return no signatures, because solo messages are unsigned."""
    return ()


def routing_key(message: Durable) -> bytes:
    """Return the key that assigns a message to a verification worker."""
    return message.position.to_bytes(8, "big", signed=True)


def window(context: EngineContext) -> int:
    """Return how many positions above the newest stable checkpoint may be ordered."""
    return WINDOW_CHECKPOINTS * context.limits.checkpoint_interval


def commit_problem(context: EngineContext, entry: CommitEntry) -> str | None:
    """Return why a commit proof is malformed, or None.

    A valid proof is empty, because the crash fault model does not require votes.
    """
    return None if entry.proof == CommitProof() else "a solo commit proof must be empty"


_SPEC = EngineSpec(
    name="solo",
    version="1",
    fault_model=FaultModel.CRASH,
    messages=Durable,
    records=SoloRecord,
    options_type=SoloOptions,
    build=build,
    check=check,
    claims=claims,
    routing_key=routing_key,
    commit_problem=commit_problem,
    signing={},
    window=window,
)


def solo_spec() -> EngineSpec:
    """Return the specification of the solo engine."""
    return _SPEC


@hookimpl
def bftkit_engine() -> EngineSpec:
    """Provide this engine's specification to bftkit's plugin loader."""
    return _SPEC
