"""Every height is a block: its time never goes back, and its hash covers all that has happened."""

from datetime import datetime, timedelta

import pytest
from msgspec.structs import replace

from bftkit import block, now
from bftkit.app.execution.blocks import UNIX_EPOCH, milliseconds_of
from bftkit.app.execution.hooks import RETRY_MS
from bftkit.protocol.reconfig.commands import ChangeState
from tests.app.typed.agenda import Agenda, Chain
from tests.replication.replica.parts import LIMITS, Journal, genesis_of


def test_a_block_has_the_hash_of_its_parent_and_the_name_of_its_origin():
    chain = Chain()
    assert chain.executor.last_block.header.parent == genesis_of(limits=replace(LIMITS, clock_ms=250)).digest()
    parent = chain.executor.last_block.hash
    chain.block(at=5_000, origin=3)
    assert chain.call(Agenda.last) == (2, UNIX_EPOCH + timedelta(seconds=5), parent, "n3")


def test_origins_have_the_names_of_their_epoch():
    chain, config = Chain(), genesis_of().config
    chain.executor.changes.restart(
        ChangeState.at_start(replace(config, epoch=1, members=genesis_of(5).config.members[1:]))
    )
    chain.block(origin=0)
    assert chain.executor.last_block.header.origin == "n1"


def test_the_time_never_goes_back():
    chain, times = Chain(), []
    for at in (2_000, 1_000, 0, 3_000):
        chain.block(at=at)
        times.append(chain.executor.time_ms)
    assert times == [2_000, 2_000, 2_000, 3_000]


class Answering(Journal):
    def __init__(self, answer: bytes = b"", fails_at_end: bool = False) -> None:
        super().__init__()
        self.answer, self.fails_at_end = answer, fails_at_end

    def apply(self, command: bytes) -> bytes:
        return self.answer

    def end_of_block(self) -> None:
        if self.fails_at_end:
            raise ValueError


def test_the_roots_cover_commands_results_hooks_time_and_origin_of_earlier_blocks():
    def roots(machine: Answering, command: bytes = b"c", at: int = 1, origin: int = 1) -> tuple[bytes, bytes]:
        chain = Chain(machine)
        chain.block(origin=origin)
        chain.submit(command, at)
        machine.answer, machine.fails_at_end = b"", False
        chain.submit(b"acknowledges the result, which leaves the session", 5)
        chain.block()
        return chain.executor.roots()

    others = [
        roots(Answering(), command=b"d"),
        roots(Answering(b"another result")),
        roots(Answering(fails_at_end=True)),
        roots(Answering(), at=2),
        roots(Answering(), origin=2),
    ]
    assert roots(Answering()) == roots(Answering()) not in others


@pytest.mark.parametrize("make", [Journal, Agenda])
def test_a_snapshot_holds_the_last_block(make):
    chain, restored = Chain(make()), Chain(make())
    chain.block(at=7_000)
    restored.executor.restore(chain.executor.snapshot())
    assert restored.executor.last_block == chain.executor.last_block


@pytest.mark.parametrize("function", [now, block])
def test_outside_a_node_there_is_no_block(function):
    Chain().call(Agenda.last)
    with pytest.raises(RuntimeError, match="cannot access the current block"):
        function()


def test_a_time_is_rounded_up_so_that_no_timer_is_early():
    assert milliseconds_of(UNIX_EPOCH + timedelta(microseconds=1_001)) == 2


class Alarm(Journal):
    """A state machine of bytes with one timer."""

    due: datetime | None = UNIX_EPOCH + timedelta(seconds=1)
    is_broken = False

    def next_due(self) -> datetime | None:
        return self.due

    def on_time(self) -> None:
        if self.is_broken:
            raise ValueError
        self.due = None
        self.commands.append(b"alarm at %d" % milliseconds_of(now()))


def test_a_state_machine_of_bytes_has_timers_too():
    chain = Chain(Alarm())
    chain.submit(b"before", 999)
    assert chain.executor.next_due_ms == 1_000
    chain.submit(b"after", 1_200)
    assert (chain.application.commands, chain.executor.next_due_ms) == ([b"before", b"alarm at 1200", b"after"], None)


def test_a_timer_of_bytes_that_keeps_failing_causes_no_stream_of_blocks():
    chain = Chain(Alarm())
    chain.application.is_broken = True
    assert chain.submit(b"goes on", 1_000) == b"1:goes on"
    assert (chain.executor.next_due_ms, len(chain.failed)) == (1_000 + RETRY_MS, 1)


def test_a_wrong_time_from_next_due_is_logged_and_stops_nothing():
    chain = Chain(Alarm())
    chain.application.due = 17
    chain.block()
    assert (chain.executor.next_due_ms, [type(failed.error) for failed in chain.failed]) == (None, [TypeError])
