"""One engine and hand-made messages of the others: for tests that quote the thesis."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from bftkit.core.batch import BatchRef
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.inputs import BatchesAvailable, CaughtUp, CheckpointStable, Received, TimerFired
from bftkit.core.outputs import Broadcast, CancelTimer, Commit, FetchBatches, Persist, Send, SetTimer
from bftkit_raft.engine import SPEC, build
from bftkit_raft.messages import (
    AppendAccepted,
    AppendEntries,
    LogEntry,
    RequestVote,
    RequestVoteReply,
)
from bftkit_raft.state import Role
from bftkit_raft.validation import proof_of_term
from tests.plugins.raft.parts import START, batch, checkpoint_at, context_of, entry, genesis_of


class Lone:
    """An engine that hears what the test says; what it says to itself comes back to it at once.

    Unless `first` names the first leader, that is member 1, or member 2 if the engine is member 1.
    """

    def __init__(self, own: int = 0, members: int = 3, *, records: Sequence[Any] = (), echo: bool = True,
                 checkpoint: CheckpointCertificate = START, now: int = 10_000, **options: Any) -> None:  # fmt: skip
        self.own = own
        self.members = members
        self.first = options.pop("first", (2 if own == 1 else 1) % members)
        self.context = context_of(own, members, first=self.first, **options)
        self.engine = build(self.context, genesis_of(self.context), checkpoint, records)
        self.state = self.engine.state
        self.now = now
        self.echo = echo
        self.outputs: list[Any] = []
        self.records = list(records)
        self.timers: dict[str, tuple[int, int]] = {}
        self.take(self.engine.start(now))

    def take(self, outputs: Iterable[Any]) -> list[Any]:
        """Note outputs, and hand back what it says to itself."""
        outputs = list(outputs)
        self.outputs += outputs
        for output in outputs:
            match output:
                case Persist(record, replaces):
                    self.records = [record] if replaces else [*self.records, record]
                case SetTimer(timer, delay, jitter):
                    self.timers[timer] = (self.now + delay, jitter)
                case CancelTimer(timer):
                    self.timers.pop(timer, None)
                case Broadcast(message) if self.echo:
                    outputs = outputs + self.hear(self.own, message)
                case Send(to, message) if self.echo and to == self.own:
                    outputs = outputs + self.hear(self.own, message)
        return outputs

    def step(self, event: Any) -> list[Any]:
        return self.take(self.engine.step(event))

    def hear(self, sender: int, message: Any) -> list[Any]:
        problem = SPEC.check(self.context, sender, message)
        assert problem is None, f"{problem}: {message}"
        return self.step(Received(self.now, sender, message))

    def fire(self, timer: str, after: int = 0) -> list[Any]:
        self.now += after
        self.timers.pop(timer, None)
        return self.step(TimerFired(self.now, timer))

    def have(self, *refs: BatchRef, decided: bool = False) -> list[Any]:
        return self.step(BatchesAvailable(self.now, refs, decided))

    def stable(self, position: int) -> list[Any]:
        return self.step(CheckpointStable(self.now, checkpoint_at(position)))

    def synced(self, position: int, term: int = 0, refs: tuple[BatchRef, ...] = ()) -> list[Any]:
        return self.step(CaughtUp(self.now, position, refs, proof_of_term(term) if term else None))

    def again(self, checkpoint: CheckpointCertificate = START, **options: Any) -> Lone:
        """The same member after a crash: what it had persisted is all that it knows."""
        options.setdefault("first", self.first)
        return Lone(self.own, self.members, records=self.records, checkpoint=checkpoint, now=self.now, **options)

    # --- What others say ---

    def append(self, previous: int, previous_term: int, *entries: LogEntry, term: int = 1, commit: int = 0,
               leader: int = 1, round_: int = 1) -> list[Any]:  # fmt: skip
        """AppendEntries of a leader, whose bodies are all here."""
        out = self.hear(leader, AppendEntries(term, previous, previous_term, entries, commit, round_))
        while requests := [one for one in out if isinstance(one, FetchBatches)]:
            out = [one for one in out if not isinstance(one, FetchBatches)]
            out += self.have(*requests[-1].refs, decided=True)
        return out

    def accept(self, position: int, *, by: Iterable[int] = (1,)) -> list[Any]:
        """Acknowledgements of the current term."""
        return [out for peer in by for out in self.hear(peer, AppendAccepted(self.state.term, position))]

    def grant(self, voter: int, *, pre: bool = False, ends: tuple[int, int] | None = None) -> list[Any]:
        """The vote of a member whose log ends at this position and term, or else where the engine's log ends."""
        state = self.state
        last, last_term = ends or (state.log.last, state.log.last_term)
        return self.hear(voter, RequestVoteReply(state.term, state.term + pre, True, last, last_term, pre))

    def win(self, *, voters: Iterable[int] = (1,), ends: Mapping[int, tuple[int, int]] | None = None) -> list[Any]:
        """Let it stand, and be elected by these. `ends` has the voters whose logs end elsewhere."""
        voters = tuple(voters)
        out = self.fire("election", 2 * self.state.options.election_timeout_ms)
        for pre in (True, False):
            for voter in voters:
                out = out + self.grant(voter, pre=pre, ends=(ends or {}).get(voter))
        assert self.state.role is Role.LEADER
        return out

    def ask(self, sender: int, term: int, last: int, last_term: int, *, pre=False) -> RequestVoteReply:
        """Ask it for its vote; return the answer."""
        out = self.hear(sender, RequestVote(term, last, last_term, pre))
        (vote,) = sent(out, RequestVoteReply)
        return vote  # type: ignore[no-any-return]


def sent(outputs: Iterable[Any], kind: type) -> list[Any]:
    """The messages of a type among outputs."""
    return [one.message for one in outputs if isinstance(one, Broadcast | Send) and isinstance(one.message, kind)]


def sent_to(outputs: Iterable[Any], peer: int, kind: type) -> list[Any]:
    return [
        one.message for one in outputs if isinstance(one, Send) and one.to == peer and isinstance(one.message, kind)
    ]


def commits(outputs: Iterable[Any]) -> list[int]:
    return [output.position for output in outputs if isinstance(output, Commit)]


def index_of(outputs: Sequence[Any], kind: type, inner: type) -> int:
    """Where the first output of a type with such a content stands."""
    for index, output in enumerate(outputs):
        content = getattr(output, "message", getattr(output, "record", None))
        if isinstance(output, kind) and isinstance(content, inner):
            return index
    raise AssertionError(f"no {kind.__name__} of a {inner.__name__} in {outputs}")


def log_of(lone: Lone) -> list[int]:
    """The terms of its log behind the base."""
    return [one.term for one in lone.state.log.entries]


__all__ = ["Lone", "batch", "commits", "entry", "index_of", "log_of", "sent", "sent_to"]
