"""For each promise of the contract, an engine that breaks it, made from a correct one."""

import os
from collections.abc import Callable, Sequence
from typing import Any, get_args

import msgspec

from bftkit.core.bounds import Number, Signature
from bftkit.core.engine import ConsensusEngine, EngineSpec, EngineStatus, SigningRule
from bftkit.core.inputs import (
    BlockOffered,
    BlockValidated,
    CaughtUp,
    OffersWithdrawn,
    Received,
    SuspectLeader,
    TimerFired,
)
from bftkit.core.outputs import Broadcast, Commit, Reject, ReportEquivocation, Send, SetTimer, ValidateBlock
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.core.statement import MemberSignature, SignedMessage, Statement
from bftkit.plugins import load_engine
from bftkit.testing.solo import solo_spec
from tests.testing.template.simplex import simplex_spec

PBFT, SOLO = load_engine("pbft"), solo_spec()
KINDS = {kind.__name__: kind for kind in PBFT.messages.__args__}
RECORDS = {kind.__name__: kind for kind in get_args(PBFT.records)}


class Wrapped:
    """Wraps an engine, and may change its inputs and outputs."""

    def __init__(self, inner: ConsensusEngine) -> None:
        self.inner: Any = inner

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)


def broken(spec: EngineSpec, kind: type[Wrapped] = Wrapped, **changes: Any) -> EngineSpec:
    """The specification with engines of another kind, under a name whose owner promises nothing besides."""

    def build(*arguments: Any) -> Wrapped:
        return kind(spec.build(*arguments))

    return msgspec.structs.replace(spec, **{"name": "broken", "build": build, **changes})


def altering(spec: EngineSpec, alter: Callable[[Any, Any], list[Any]], **changes: Any) -> EngineSpec:
    """The specification with engines that change single outputs: what `alter` makes of an event and an output."""

    class Altering(Wrapped):
        def step(self, event: Any) -> list[Any]:
            return [one for output in self.inner.step(event) for one in alter(event, output)]

    return broken(spec, Altering, **changes)


def without(*kinds: type, message: str = "", timer: str = "") -> Callable[[Any, Any], list[Any]]:
    """Leave outputs out: those of some types, perhaps only with a type of message or a name of a timer."""

    def alter(event: Any, output: Any) -> list[Any]:
        if not isinstance(output, kinds):
            return [output]
        messages = type(getattr(output, "message", None)).__name__
        return [output] if (message and messages != message) or (timer and output.timer != timer) else []

    return alter


def deaf_to(kind: type) -> type[Wrapped]:
    """An engine that does not take inputs of a type."""

    class Deaf(Wrapped):
        def step(self, event: Any) -> list[Any]:
            return [] if isinstance(event, kind) else self.inner.step(event)

    return Deaf


# --- Messages -------------------------------------------------------------------------------------------------------


class Hint(SignedMessage, tag="hint", frozen=True):
    """A signed message with something in it that the signature does not cover."""

    number: Number
    hint: Number
    signature: Signature = b""

    def statement(self) -> Statement:
        return Statement("hint", 1_000 + self.number, 0, bytes(32))


class Hinting(Wrapped):
    """An engine that says a hint whenever it gets work, and takes none."""

    def __init__(self, inner: ConsensusEngine) -> None:
        super().__init__(inner)
        self.number = 0

    def step(self, event: Any) -> list[Any]:
        if isinstance(event, Received) and isinstance(event.message, Hint):
            return []
        out = self.inner.step(event)
        if isinstance(event, BlockOffered):
            self.number += 1
            out = [*out, Broadcast(Hint(self.number, 7))]
        return out


def hinting() -> EngineSpec:
    def check(context: Any, sender: int, message: Any) -> str | None:
        return None if isinstance(message, Hint) else PBFT.check(context, sender, message)

    def claims(sender: int, message: Any) -> Any:
        if isinstance(message, Hint):
            return [MemberSignature(sender, message.statement(), message.signature)]
        return PBFT.claims(sender, message)

    rules = {**PBFT.signing, "hint": SigningRule(guarded=False)}
    return broken(PBFT, Hinting, messages=PBFT.messages | Hint, check=check, claims=claims, signing=rules)


def check_with_four_bytes(context: Any, sender: int, message: Any) -> str | None:
    int(getattr(message, "position", 0)).to_bytes(4, "big")
    return PBFT.check(context, sender, message)


def first_claim_only(sender: int, message: Any) -> list[MemberSignature]:
    return list(PBFT.claims(sender, message))[:1]


def every_prepare(engine: Any, sender: int, message: Any) -> bool:
    return isinstance(message, KINDS["Prepare"])


# --- Determinism ----------------------------------------------------------------------------------------------------


class AskingTheTime(Wrapped):
    """An engine whose outputs depend on the clock."""

    def step(self, event: Any) -> list[Any]:
        out = self.inner.step(event)
        return [*out, SetTimer("extra", 50)] if event.now > 1_000_000 and isinstance(event, BlockOffered) else out


class InTheOrderOfASet(Wrapped):
    """An engine that iterates over a set of strings."""

    def step(self, event: Any) -> list[Any]:
        if isinstance(event, TimerFired) and event.timer.startswith("extra"):
            return []
        out = self.inner.step(event)
        if isinstance(event, BlockOffered):
            out = [*out, *(SetTimer(name, 50) for name in {f"extra {number}" for number in range(9)})]
        return out


def build_in_the_order_of_a_set(*arguments: Any) -> Wrapped:
    """Build it; another process can import this function."""
    return InTheOrderOfASet(PBFT.build(*arguments))


# --- Totality and order ---------------------------------------------------------------------------------------------


class Trusting(Wrapped):
    """An engine that fails on large numbers."""

    def step(self, event: Any) -> list[Any]:
        if isinstance(event, Received):
            assert getattr(event.message, "position", 0) < 2**40
        return self.inner.step(event)


class Orderly(Wrapped):
    """An engine that fails if votes arrive before their proposal."""

    def __init__(self, inner: ConsensusEngine) -> None:
        super().__init__(inner)
        self.proposed = [0]

    def step(self, event: Any) -> list[Any]:
        message = getattr(event, "message", None)
        if isinstance(message, KINDS["CommitVote"]) and message.position not in self.proposed:
            raise KeyError(message.position)
        if isinstance(message, KINDS["Prepare"] | KINDS["PrePrepare"]):
            self.proposed.append(message.position)
        return self.inner.step(event)


class Twice(Wrapped):
    """An engine that orders everything twice."""

    def step(self, event: Any) -> list[Any]:
        return self.inner.step(event) + (self.inner.step(event) if isinstance(event, BlockOffered) else [])


class Hasty(Wrapped):
    """An engine that does not wait for the answer to `ValidateBlock`."""

    def step(self, event: Any) -> list[Any]:
        out = self.inner.step(event)
        asked = [one.block for one in out if isinstance(one, ValidateBlock)]
        return out + [one for block in asked for one in self.inner.step(BlockValidated(event.now, block))]


class Resigning(Wrapped):
    """An engine whose last member never votes again once it has lagged, although its host keeps up."""

    has_lagged = False

    def step(self, event: Any) -> list[Any]:
        self.has_lagged |= isinstance(event, CaughtUp) and self.inner.state.own == 3
        out = self.inner.step(event)
        return [one for one in out if not (self.has_lagged and isinstance(one, Broadcast))]


class Touchy(Wrapped):
    """An engine that rejects repeated messages."""

    def __init__(self, inner: ConsensusEngine) -> None:
        super().__init__(inner)
        self.sent: list[Any] = []

    def step(self, event: Any) -> list[Any]:
        if isinstance(event, Received) and isinstance(event.message, KINDS["PrePrepare"]):
            if event.message in self.sent:
                return [Reject(event.sender, "that was messages before")]
            self.sent.append(event.message)
        return self.inner.step(event)


# --- Bounds ---------------------------------------------------------------------------------------------------------


class Hoarding(Wrapped):
    """An engine that stores every message about later views and positions."""

    def __init__(self, inner: ConsensusEngine) -> None:
        super().__init__(inner)
        self.kept: list[Any] = []

    def step(self, event: Any) -> list[Any]:
        if isinstance(event, Received) and getattr(event.message, "view", 0) > self.inner.view:
            self.kept.append(event.message)
        return self.inner.step(event)


class Remembering(Wrapped):
    """An engine that keeps every decision."""

    def __init__(self, inner: ConsensusEngine) -> None:
        super().__init__(inner)
        self.kept: dict[int, Any] = {}

    def step(self, event: Any) -> list[Any]:
        out = self.inner.step(event)
        self.kept.update((one.position, one) for one in out if isinstance(one, Commit))
        return out


class Chatty(Wrapped):
    """An engine that broadcasts every second."""

    def start(self, now: int) -> list[Any]:
        return [*self.inner.start(now), SetTimer("chat", 1_000)]

    def step(self, event: Any) -> list[Any]:
        if isinstance(event, TimerFired) and event.timer == "chat":
            return [SetTimer("chat", 1_000), Broadcast(KINDS["FetchNewView"](0))]
        return self.inner.step(event)


# --- Leaders --------------------------------------------------------------------------------------------------------


class Skipping(Wrapped):
    """An engine whose view is one higher while it has pending work."""

    @property
    def view(self) -> int:
        return self.inner.view + bool(self.inner.status().waiting_for)


class Restless(Wrapped):
    """An engine that suspects its leader every five seconds, even without work."""

    def start(self, now: int) -> list[Any]:
        return [*self.inner.start(now), SetTimer("view", 5_000)]

    def step(self, event: Any) -> list[Any]:
        if isinstance(event, TimerFired) and event.timer == "view":
            return [SetTimer("view", 5_000), *self.inner.step(SuspectLeader(event.now))]
        return self.inner.step(event)


class Presuming(Wrapped):
    """An engine that reports the leader of a view as soon as it has entered the view."""

    @property
    def leader(self) -> int:
        return self.inner.view % 4


OWN_TIMEOUT = ("self.ticks += 1\n", "self.ticks += 1\n                    self.ticks < 8 or self.time_out()\n")
"""The edit that gives Simplex a timer for its leader, as in the paper."""


# --- Liveness -------------------------------------------------------------------------------------------------------


class Fading(Wrapped):
    """An engine that repeats itself more and more seldom, without a bound, until something is decided."""

    def __init__(self, inner: ConsensusEngine) -> None:
        super().__init__(inner)
        self.repeated = 0

    def step(self, event: Any) -> list[Any]:
        out = self.inner.step(event)
        if any(isinstance(one, Commit) for one in out):
            self.repeated = 0
        for place, one in enumerate(out):
            if isinstance(one, SetTimer):
                self.repeated += 1
                out[place] = SetTimer(one.timer, one.delay_ms << min(30, self.repeated))
        return out


class Laconic(Wrapped):
    """An engine that never sends a message twice."""

    def __init__(self, inner: ConsensusEngine) -> None:
        super().__init__(inner)
        self.sent: set[Any] = set()

    def step(self, event: Any) -> list[Any]:
        out = [one for one in self.inner.step(event) if one not in self.sent]
        self.sent.update(one for one in out if isinstance(one, Send | Broadcast))
        return out


class Secretive(Wrapped):
    """An engine that never sets `waiting_for`."""

    def status(self) -> EngineStatus:
        return msgspec.structs.replace(self.inner.status(), waiting_for="", waiting_on=())


class Vague(Wrapped):
    """An engine that never sets `waiting_on`."""

    def status(self) -> EngineStatus:
        return msgspec.structs.replace(self.inner.status(), waiting_on=())


class Modern(Wrapped):
    """An engine whose timers are longer under one interpreter: the environment stands for the version."""

    def step(self, event: Any) -> list[Any]:
        longer = int(os.environ.get("LONGER_MS", "0"))
        return [
            msgspec.structs.replace(one, delay_ms=one.delay_ms + longer) if isinstance(one, SetTimer) else one
            for one in self.inner.step(event)
        ]


def build_modern(*arguments: Any) -> Modern:
    return Modern(PBFT.build(*arguments))


# --- Records, proofs, inputs ----------------------------------------------------------------------------------------


def forgetting(*kinds: str) -> EngineSpec:
    """An engine that does not read its records, or not those of some types."""

    assert set(kinds) <= set(RECORDS)

    def build(context: Any, checkpoint: Any, records: Sequence[Any]) -> Wrapped:
        kept = [one for one in records if kinds and type(one).__name__ not in kinds]
        return Wrapped(PBFT.build(context, checkpoint, kept))

    return broken(PBFT, build=build)


class Terse(Wrapped):
    """An engine whose compacted record is always that of a new engine."""

    def __init__(self, inner: ConsensusEngine) -> None:
        super().__init__(inner)
        self.record = inner.compact()

    def compact(self) -> Any:
        return self.record


class Tidying(Wrapped):
    """An engine that drops its offers whenever it is compacted."""

    def compact(self) -> Any:
        self.inner.state.offers.clear()
        return self.inner.compact()


class Rewinding(Wrapped):
    """An engine that takes `CaughtUp` for news, even if it has committed further in the meantime."""

    def step(self, event: Any) -> list[Any]:
        if isinstance(event, CaughtUp):
            self.inner._committed = event.position
        return self.inner.step(event)


# --- Progress under the real validator ------------------------------------------------------------------------------


class Lingering(Wrapped):
    """An engine that holds each offer back for a moment, as if to fill a batch."""

    def __init__(self, inner: ConsensusEngine) -> None:
        super().__init__(inner)
        self.held: list[Any] = []

    def step(self, event: Any) -> list[Any]:
        if isinstance(event, BlockOffered):
            self.held.append(event.block)
            return [SetTimer("linger", 300)] if len(self.held) == 1 else []
        if isinstance(event, TimerFired) and event.timer == "linger":
            held, self.held = self.held, []
            return [one for block in held for one in self.inner.step(BlockOffered(event.now, block))]
        if isinstance(event, OffersWithdrawn):
            self.held = []
        return self.inner.step(event)


class Forgiving(Wrapped):
    """An engine that ignores `SuspectLeader` if it has committed something in the last half second."""

    committed_at = -1_000

    def step(self, event: Any) -> list[Any]:
        if isinstance(event, SuspectLeader) and event.now < self.committed_at + 500:
            return []
        out = self.inner.step(event)
        if any(isinstance(one, Commit) for one in out):
            self.committed_at = event.now
        return out


class Peeking(Wrapped):
    """An engine that proposes a block only if the block's height is at most its position."""

    def step(self, event: Any) -> list[Any]:
        state = self.inner.state
        is_early = isinstance(event, BlockOffered) and event.block.height > max(state.top, state.committed) + 1
        return [] if is_early else self.inner.step(event)


# --- Faults ---------------------------------------------------------------------------------------------------------


def with_quorum(choose: Callable[[Quorum], int]) -> type[Wrapped]:
    """An engine that counts to another number."""

    class Counting(Wrapped):
        def __init__(self, inner: ConsensusEngine) -> None:
            super().__init__(inner)
            quorum: Quorum = self.inner.state.quorum
            self.inner.state.quorum = msgspec.structs.replace(quorum, quorum=choose(quorum))

    return Counting


class CountingHeads(Wrapped):
    """An engine that gives every member one vote, whatever its power."""

    def __init__(self, inner: ConsensusEngine) -> None:
        super().__init__(inner)
        self.inner.state.quorum = Quorum.of(FaultModel.BYZANTINE, self.inner.state.quorum.members)


class Credulous(Wrapped):
    """An engine that counts every vote for its own proposal."""

    def step(self, event: Any) -> list[Any]:
        message = getattr(event, "message", None)
        if isinstance(message, KINDS["CommitVote"] | KINDS["Prepare"]):
            slot = self.inner.state.slots.get(message.position)
            if slot is not None and slot.has_proposal:
                event = msgspec.structs.replace(event, message=msgspec.structs.replace(message, digest=slot.digest))
        return self.inner.step(event)


def anything_is_proved(context: Any, entry: Any) -> str | None:
    return None


def one_position_short(record: Any) -> int:
    return max(0, PBFT.voted_position(record) - 1)


class LooseOptions(msgspec.Struct, frozen=True):
    """Options that accept every value."""

    retry_ms: int = 16


CRASH_TOLERANT = msgspec.structs.replace(PBFT, name="majorities", fault_model=FaultModel.CRASH)
"""PBFT for crash faults only: a majority is a quorum."""


class Impatient(Wrapped):
    """Gives up a view on a suspicion, although it has voted in it."""

    def step(self, event):
        if isinstance(event, SuspectLeader):
            self.inner.state.votes.clear()
        return self.inner.step(event)


BROKEN: dict[str, EngineSpec] = {
    "declared": broken(PBFT, version=""),
    "signing-rules": broken(PBFT, signing={kind: rule for kind, rule in PBFT.signing.items() if kind != "new-view"}),
    "options": broken(SOLO, options_type=LooseOptions),
    "codec": broken(PBFT, records=RECORDS["Accepted"] | RECORDS["Prepared"] | RECORDS["Compacted"]),
    "claims": broken(PBFT, claims=first_claim_only),
    "sealed-fields": hinting(),
    "surplus": broken(PBFT, is_redundant=every_prepare),
    "repeatable": broken(PBFT, AskingTheTime),
    "hash-seeds": broken(PBFT, build=build_in_the_order_of_a_set),
    "total-functions": broken(PBFT, check=check_with_four_bytes),
    "total-steps": broken(PBFT, Trusting),
    "any-order": broken(PBFT, Orderly),
    "catches-up": broken(PBFT, Resigning),
    "calm": broken(SOLO, Twice),
    "repetition": broken(PBFT, Touchy),
    "bounded": broken(PBFT, Hoarding),
    "window": broken(PBFT, Remembering),
    "quiet": broken(PBFT, Chatty),
    "first-leader": simplex_spec(("leader(view - 1)", "leader(view)")),
    "validation": broken(PBFT, Hasty),
    "views": broken(PBFT, Skipping),
    "offers": simplex_spec(("self.offers.popleft()", "self.offers.pop()")),
    "withdrawal": broken(PBFT, deaf_to(OffersWithdrawn)),
    "silent-leader": simplex_spec(("case inputs.SuspectLeader():", "case inputs.SuspectLeader() if self.offers:")),
    "idle-leader": broken(PBFT, Restless),
    "one-clock": simplex_spec(OWN_TIMEOUT),
    "leader-of-quorum": broken(PBFT, Presuming),
    "armed": altering(PBFT, without(SetTimer, timer="retransmit")),
    "under-loss": broken(PBFT, Laconic),
    "without-leader": altering(PBFT, without(Broadcast, message="Suspect")),
    "without-followers": broken(PBFT, with_quorum(lambda quorum: sum(quorum.powers))),
    "heals": broken(PBFT, Fading),
    "explains": broken(PBFT, Secretive),
    "restarts": forgetting(),
    "durable-votes": forgetting("Prepared"),
    "commitments": forgetting("Prepared"),
    "thresholds": broken(load_engine("minimmit"), Impatient),
    "voting-power": broken(PBFT, CountingHeads),
    "power-cuts": forgetting("Accepted", "Prepared", "Compacted"),
    "rebuilt": forgetting("ViewLeft", "ViewEntered", "Compacted"),
    "voted-positions": broken(PBFT, voted_position=one_position_short),
    "proofs": broken(PBFT, commit_problem=anything_is_proved),
    "compaction": broken(PBFT, Terse),
    "read-only": broken(PBFT, Tidying),
    "jumps": simplex_spec(("self.tree.jump(proof)", "pass")),
    "any-input": broken(SOLO, Rewinding),
    "chain": broken(PBFT, Lingering),
    "strategies": broken(PBFT, Forgiving),
    "swaps": broken(PBFT, Peeking),
    "schedules": forgetting(),
    "silent-members": broken(PBFT, with_quorum(lambda quorum: sum(quorum.powers))),
    "liars": broken(PBFT, Credulous),
    "certificates": broken(PBFT, check=lambda context, sender, message: None),
    "adversary": broken(PBFT, with_quorum(lambda quorum: quorum.weak), commit_problem=anything_is_proved),
    "accusations": altering(PBFT, without(ReportEquivocation)),
}
"""For each promise an engine that breaks it."""
