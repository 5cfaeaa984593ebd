"""Nothing is seen before what it depends on is durable."""

from __future__ import annotations

from hypothesis import given, strategies as st

from bftkit.core.outputs import Broadcast, CancelTimer, Send, SetTimer
from bftkit.replication.replica.durability_gate import DurabilityGate
from bftkit.replication.replica.outputs import Append, DeleteBodies, EnterEpoch
from bftkit.replication.replica.reports import (
    ChangeReport,
    ViewReport,
)
from tests.replication.replica.epochs.changes import governed, link_from, place


class Disk:
    def __init__(self, durable: int = 0) -> None:
        self.index = durable

    def append(self, output: Append) -> int:
        self.index += 1
        return self.index


def barrier() -> Append:
    return Append(1, (b"",), True)


def note() -> Append:
    return Append(3, (b"",), False)


def test_without_a_barrier_everything_passes_at_once():
    gate = DurabilityGate(Disk().append, 0)
    assert gate.submit([Send(1, "a"), note(), Send(2, "b")]) == [Send(1, "a"), Send(2, "b")]
    assert gate.has_unsynced
    assert not gate.needs_sync


def test_what_follows_a_barrier_waits_for_it_across_steps():
    gate = DurabilityGate(Disk().append, 0)
    assert gate.submit([Send(1, "a"), barrier(), Send(1, "b")]) == [Send(1, "a")]
    assert gate.submit([Send(1, "c"), barrier(), Send(1, "d")]) == []
    assert gate.depth == 3
    assert gate.durable(1) == [Send(1, "b"), Send(1, "c")]
    assert gate.durable(2) == [Send(1, "d")]
    assert not gate.needs_sync


def test_early_outputs_and_timers_overtake_a_barrier():
    gate = DurabilityGate(Disk().append, 0)
    early = [Send(1, "a", early=True), Broadcast("b", early=True), SetTimer("t", 5), CancelTimer("t")]
    assert gate.submit([barrier(), *early, Broadcast("late"), ViewReport("", 0, None)]) == early
    assert gate.durable(1) == [Broadcast("late"), ViewReport("", 0, None)]


def test_timers_wait_for_the_beginning_of_an_epoch_and_for_nothing_behind_it():
    """Else an order that had to wait would undo a later one, and the timer that this has set would never run out."""
    gate = DurabilityGate(Disk().append, 0)
    beginning = EnterEpoch(None, None)
    assert gate.submit([barrier(), beginning]) == []
    assert gate.submit([barrier(), CancelTimer("t"), Broadcast("vote")]) == []
    assert gate.durable(1) == [beginning, CancelTimer("t")]
    assert gate.submit([SetTimer("t", 5)]) == [SetTimer("t", 5)]
    assert gate.durable(2) == [Broadcast("vote")]


def test_a_log_that_was_durable_before_counts_from_there():
    gate = DurabilityGate(Disk(7).append, 7)
    assert gate.submit([Send(1, "a")]) == [Send(1, "a")]
    assert gate.submit([barrier(), Send(1, "b")]) == []
    assert gate.durable(7) == []
    assert gate.durable(8) == [Send(1, "b")]


def test_durability_never_goes_back():
    gate = DurabilityGate(Disk().append, 0)
    gate.submit([barrier()])
    gate.durable(1)
    gate.durable(0)
    assert gate.submit([Send(1, "a")]) == [Send(1, "a")]


BEGINNING = EnterEpoch(place(0), link_from(governed()))


def test_what_is_early_or_invisible_does_not_overtake_the_beginning_of_an_epoch():
    """The message belongs to that epoch, so the runtime can encode it only there."""
    gate = DurabilityGate(Disk().append, 0)
    first, later = Broadcast("old", early=True), [Broadcast("new", early=True), SetTimer("t", 5), ChangeReport("")]
    assert gate.submit([barrier(), first, BEGINNING, *later]) == [first]
    assert gate.submit([Send(1, "newer", early=True), DeleteBodies((b"d",))]) == [DeleteBodies((b"d",))]
    assert gate.durable(1) == [BEGINNING, *later, Send(1, "newer", early=True)]
    assert gate.submit([barrier(), first]) == [first], "nothing begins any more"


def test_an_epoch_begins_at_once_where_nothing_waits():
    gate = DurabilityGate(Disk().append, 0)
    assert gate.submit([BEGINNING, Send(1, "a")]) == [BEGINNING, Send(1, "a")]


def test_of_two_epochs_that_wait_to_begin_each_holds_back_what_follows_it():
    gate = DurabilityGate(Disk().append, 0)
    early = Broadcast("early", early=True)
    assert gate.submit([barrier(), BEGINNING, barrier(), BEGINNING, early]) == []
    assert gate.durable(1) == [BEGINNING]
    assert gate.submit([early]) == []
    assert gate.durable(2) == [BEGINNING, early, early]


STEPS = st.lists(
    st.one_of(
        st.sampled_from(["append", "barrier", "send", "early", "timer"]),
        st.integers(0, 30),
    ),
    max_size=80,
)


@given(STEPS)
def test_nothing_is_released_before_its_barrier_and_the_order_is_kept(steps):
    disk = Disk()
    gate = DurabilityGate(disk.append, 0)
    durable = last_barrier = 0
    needs: dict[int, int] = {}
    released: list[int] = []

    def see(outputs):
        for output in outputs:
            match output:
                case Send(to):
                    assert needs[to] <= durable
                case SetTimer(_, to):
                    pass
            released.append(to)

    for number, step in enumerate(steps, 1):
        needs[number] = 0
        match step:
            case "append":
                gate.submit([note()])
            case "barrier":
                gate.submit([barrier()])
                last_barrier = disk.index
            case "send":
                needs[number] = last_barrier
                see(gate.submit([Send(number, None)]))
            case "early":
                see(gate.submit([Send(number, None, early=True)]))
                assert released[-1] == number
            case "timer":
                see(gate.submit([SetTimer("t", number)]))
                assert released[-1] == number
            case int():
                durable = max(durable, min(step, disk.index))
                see(gate.durable(durable))
    durable = disk.index
    see(gate.durable(durable))
    kinds = dict(enumerate(steps, 1))
    for kind in ("send", "early"):
        of_kind = [place for place in released if kinds[place] == kind]
        assert of_kind == sorted(of_kind)
        assert of_kind == [place for place, step in kinds.items() if step == kind], "each exactly once"


def test_a_body_is_forgotten_at_once_lest_it_take_along_one_that_is_stored_again():
    disk = Disk()
    gate = DurabilityGate(disk.append, 0)
    gate.submit([barrier()])
    forget = DeleteBodies((b"digest",))
    assert gate.submit([forget]) == [forget]
