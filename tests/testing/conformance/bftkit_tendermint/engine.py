"""Connect the rules to the replica: inputs, timers, retransmission and the specification."""

from typing import Annotated

from msgspec import Meta, Struct

from bftkit import core, hookimpl
from bftkit.core import inputs, outputs
from bftkit.core.engine import widest_window
from bftkit.core.log import CommitProof

from . import messages
from .messages import Certified, Message, Proposal
from .protocol import Tendermint
from .state import PROPOSE, STEPS, Height


class Options(Struct, frozen=True, forbid_unknown_fields=True):
    """The interval of retransmissions, and the timeouts after a quorum's votes in round 0, which grow with the round.

    The replica's watchdog stands for timeoutPropose.
    """

    retry_ms: Annotated[int, Meta(ge=1, le=60_000)] = 250


class Engine(Tendermint):
    @property
    def view(self) -> int:
        """Return the round, which returns to 0 at each height."""
        return self.at(self.position + 1).round

    def start(self, now: int) -> list[outputs.EngineOutput]:
        return self.step(inputs.BatchesAvailable(now, ()))

    def step(self, event: inputs.EngineInput) -> list[outputs.EngineOutput]:
        self.out, h = [], self.at(self.position + 1)
        match event:
            case inputs.Received(_, sender, message):
                self.receive(sender, message)
            case inputs.BatchesAvailable(_, refs, decided):
                self.missing.difference_update(refs)
                for ref in refs:
                    self.pending.discard(ref.digest) if decided else self.pending.add(ref)
            case inputs.SuspectLeader(_, member) if member == self.leader(h) and self.has_room(h):
                self.time_out(h, "propose")
            case inputs.TimerFired(_, "retry"):
                self.armed = False
                self.retry(h)
            case inputs.TimerFired(_, name) if self.timers.pop(name, None) == (h.height, h.round) and self.is_busy(h):
                self.time_out(h, name)
            case inputs.CaughtUp(_, position, refs):
                self.advance(position, refs)
            case inputs.CheckpointStable(_, checkpoint):
                self.stable = max(self.stable, checkpoint.position)
                self.advance(self.stable, ())
                self.heights = {key: each for key, each in self.heights.items() if key > self.stable}
                record = tuple(one for each in self.heights.values() for one in each.records())
                self.out.append(outputs.Persist(record, replaces_earlier=True))
        self.act()
        return self.out

    def receive(self, sender: int, message: Message) -> None:
        is_certified = isinstance(message, Certified)
        statement = message.certificate.statement if is_certified else message.statement()
        if is_certified and statement.kind == "precommit":
            self.ahead = max(self.ahead, statement.position)
        if self.position < statement.position <= self.position + 2:
            self.log(self.at(statement.position), sender, message, statement)
        elif statement.position <= self.position and statement.view and self.decided and not is_certified:
            self.out.append(outputs.Send(sender, self.decided))  # the sender has missed a decision

    def act(self) -> None:
        """Apply the rules after each input."""
        while decision := self.decision(h := self.at(self.position + 1)):
            self.out.append(outputs.Commit(h.height, decision.refs, CommitProof(decision.certificate)))
            self.decided = decision
            self.advance(h.height, decision.refs)
        self.skip(h)
        if self.has_room(h):
            self.propose(h)
            self.prevote(h)
            self.precommit(h)
        h.trim()
        if self.is_busy(h):
            timeout = self.context.options.retry_ms
            for name in self.timeouts(h) if self.has_room(h) else ():
                if self.timers.get(name) != (h.height, h.round):
                    self.timers[name] = (h.height, h.round)
                    self.out.append(outputs.SetTimer(name, timeout * (2 + h.round) // 2))
            if not self.armed:
                self.armed = True
                self.out.append(outputs.SetTimer("retry", timeout))

    def has_room(self, h: Height) -> bool:
        return h.height <= self.stable + widest_window(self.context)

    def is_busy(self, h: Height) -> bool:
        """Return whether there is work. Without work, the timers stop and the member sends nothing."""
        return bool(self.pending or h.sent or h.proposals or h.valid or self.ahead > self.position)

    def retry(self, h: Height) -> None:
        """Repeat what the paper's gossip layer would deliver."""
        if self.is_busy(h):
            self.broadcast(self.decided, h.valid, *h.sent.values())
            if self.ahead > self.position:
                self.out.append(outputs.StartCatchUp(self.ahead, self.context.others))
            self.fetching = None  # request the batches again

    def status(self) -> core.EngineStatus:
        h = self.at(self.position + 1)
        kind = list(STEPS)[h.step]
        late = [member for member, reached in enumerate(h.reached) if reached < (h.round, h.step)]
        waiting = ("a proposal", (self.leader(h),)) if h.step == PROPOSE else (f"{kind}s", tuple(late))
        what, members = waiting if self.is_busy(h) else ("", ())
        has_voted = any(each.sent for each in self.heights.values()) or self.stable > self.context.start.position
        return core.EngineStatus(self.view, self.leader(h), self.position, kind, what, members, has_voted)


@hookimpl
def bftkit_engine() -> core.EngineSpec:
    return core.EngineSpec(
        name="tendermint",
        version="1",
        fault_model=core.FaultModel.BYZANTINE,
        messages=Message,
        records=messages.Record,
        proposals=frozenset({Proposal}),
        options_type=Options,
        build=Engine,
        check=messages.check,
        claims=messages.claims,
        commit_problem=messages.commit_problem,
        signing={kind: core.SigningRule(raises_floor=0, per_position=True) for kind in STEPS},
    )
