"""The durability audit accepts what the gate holds back correctly, and finds what it lets out too early."""

from __future__ import annotations

import pytest
from hypothesis import given, strategies as st

from bftkit.core.outputs import Broadcast, CancelTimer, Send, SetTimer
from bftkit.replication.replica.durability_gate import DurabilityGate
from bftkit.replication.replica.outputs import Append, DeleteBodies, Execute, Trim
from bftkit.replication.replica.records import RecordKind
from bftkit.replication.replica.reports import (
    ViewReport,
)
from bftkit.testing.checks.durability import DurabilityAudit
from bftkit.testing.checks.safety import Violation
from bftkit_pbft.messages import Prepare

VOTE = Prepare(0, 1, b"d" * 32)


def barrier() -> Append:
    return Append(1, (b"",), True)


def note() -> Append:
    return Append(3, (b"",), False)


VISIBLE = [
    Send(1, "a"),
    Broadcast("b"),
    Execute(1, 1, (), None, False, False),
    ViewReport("", 0, None),
    Trim(3),
]


@pytest.mark.parametrize("output", VISIBLE, ids=lambda output: type(output).__name__)
def test_an_output_before_its_barrier_is_durable_is_a_violation(output):
    audit = DurabilityAudit(2, 0)
    audit.offered([note(), barrier(), output], 0)
    with pytest.raises(Violation, match=f"n2 performs {type(output).__name__} before record 2 is durable"):
        audit.performing(output, 1)


@pytest.mark.parametrize("output", VISIBLE, ids=lambda output: type(output).__name__)
def test_an_output_after_its_barrier_is_durable_is_allowed(output):
    audit = DurabilityAudit(2, 0)
    audit.offered([note(), barrier(), output], 0)
    audit.performing(output, 2)


def test_a_barrier_holds_across_steps_and_restarts():
    audit = DurabilityAudit(0, 7)
    first, second = Send(1, "first"), Send(1, "second")
    audit.offered([first], 7)
    audit.performing(first, 7)
    audit.offered([barrier()], 7)
    audit.offered([second], 7)
    with pytest.raises(Violation, match="before record 8"):
        audit.performing(second, 7)


def test_without_a_barrier_nothing_waits():
    audit = DurabilityAudit(0, 0)
    send = Send(1, "a")
    audit.offered([note(), send], 0)
    audit.performing(send, 0)


def test_a_body_is_a_barrier_even_if_its_record_is_not():
    audit = DurabilityAudit(0, 0)
    send = Send(1, "a")
    audit.offered([Append(RecordKind.BODY, (b"a body",), barrier=False), send], 0)
    with pytest.raises(Violation, match="performs Send before record 1"):
        audit.performing(send, 0)


@pytest.mark.parametrize(
    "output", [SetTimer("t", 5), CancelTimer("t"), DeleteBodies((b"d",)), Send(1, "a", early=True)]
)
def test_timers_bodies_and_early_messages_may_pass_a_barrier(output):
    audit = DurabilityAudit(0, 0)
    audit.offered([barrier(), output], 0)
    audit.performing(output, 0)


@pytest.mark.parametrize("output", [Send(1, VOTE, early=True), Broadcast(VOTE, early=True)])
def test_a_signed_message_is_never_early(output):
    with pytest.raises(Violation, match="sends a signed message before it is durable"):
        DurabilityAudit(3, 0).offered([output], 0)


STEPS = st.lists(
    st.one_of(st.sampled_from(["append", "barrier", "send", "early", "timer"]), st.integers(0, 30)),
    max_size=60,
)
MAKE = {
    "append": note,
    "barrier": barrier,
    "send": lambda: Send(1, "a"),
    "early": lambda: Send(1, "a", early=True),
    "timer": lambda: SetTimer("t", 1),
}


class Pair:
    """A gate and the audit over one log; the gate may overestimate the durable index."""

    def __init__(self, believed: int = 0) -> None:
        self.believed = believed
        self.appended = self.durable = 0
        self.gate = DurabilityGate(self.append, 0)
        self.audit = DurabilityAudit(0, 0)

    def append(self, output: Append) -> int:
        self.appended += 1
        return self.appended

    def take(self, step: str | int) -> None:
        if isinstance(step, str):
            outputs = [MAKE[step]()]
            self.audit.offered(outputs, self.durable)
            ready = self.gate.submit(outputs)
        else:
            self.durable = max(self.durable, min(step, self.appended))
            ready = self.gate.durable(self.durable + self.believed)
        for output in ready:
            self.audit.performing(output, self.durable)


@given(STEPS)
def test_gate_and_audit_agree(steps):
    pair = Pair()
    for step in steps:
        pair.take(step)


@given(STEPS)
def test_a_gate_that_overestimates_the_durable_index_is_found(steps):
    rash, strict = Pair(believed=1), Pair()
    for step in steps:
        strict.take(step)
        try:
            rash.take(step)
        except Violation:
            assert rash.gate.depth < strict.gate.depth
            return
        assert rash.gate.depth == strict.gate.depth
