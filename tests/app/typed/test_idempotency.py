"""Of the calls of one caller with one key, only the first is executed."""

from typing import Any

import msgspec
import pytest

from bftkit import Rejected, Replicated, command, encode_call
from bftkit.app.execution.context import executing
from bftkit.app.execution.requests import CommandFailure
from bftkit.app.execution.user_code import CommandRunner
from bftkit.app.typed import idempotency
from bftkit.app.typed.idempotency import (
    AHEAD_MS,
    DELAY_MS,
    REPEAT_MS,
    KeyedCall,
    KeyedOutcome,
    KeyState,
    decode_outcome,
)
from bftkit.app.typed.machine import TypedMachine
from bftkit.core.batch import CommittedBatch
from bftkit.core.epoch import Limits

EVE, BOB = b"e" * 32, b"b" * 32
KEPT_MS = REPEAT_MS + DELAY_MS


class Tally(Replicated):
    total: int = 0

    @command
    def add(self, amount: int) -> int:
        self.total += amount
        if self.total < 0:
            raise Rejected("below zero")
        return self.total

    @add.check
    def small(self, amount: int) -> None:
        if self.total + amount > 100:
            raise Rejected("too much")

    @command
    def text(self, length: int) -> str:
        self.total += 1
        return "x" * length

    @command(internal=True)
    def reset(self) -> None:
        self.total = 0


def keyed(key: bytes, call: bytes, sent: int = 0) -> bytes:
    return msgspec.msgpack.encode(KeyedCall(key, sent, call))


class Replica:
    def __init__(self, limits: Limits | None = None) -> None:
        self.tally = Tally()
        self.machine = TypedMachine(self.tally)
        self.height, self.limits = 0, limits or Limits()

    def run(self, data: bytes, client: bytes = EVE, at: int = 0) -> Any:
        self.height += 1
        batch = CommittedBatch(0, self.height, [data], clients=((client, 1),), time_ms=at, limits=self.limits)
        return CommandRunner(self.machine).run(batch)[0]

    def add(self, key: bytes, amount: int, client: bytes = EVE, at: int = 0, sent: int | None = None) -> Any:
        result = self.run(keyed(key, encode_call(Tally.add, amount), at if sent is None else sent), client, at)
        return result if isinstance(result, CommandFailure) else decode_outcome(result)

    def rows(self) -> int:
        return len(list(self.machine.digests()))


def test_a_repeat_gets_the_first_result_and_height_also_from_a_snapshot():
    first, second = Replica(), Replica()
    assert first.add(b"k", 5) == KeyedOutcome(KeyState.EXECUTED, 1, b"\x05")
    first.add(b"other", 1)
    second.machine.restore(first.machine.snapshot())
    for replica in (first, second):
        assert replica.add(b"k", 5) == KeyedOutcome(KeyState.REPEATED, 1, b"\x05")
        assert replica.tally.total == 6


def test_a_key_belongs_to_one_call():
    replica = Replica()
    replica.add(b"k", 5)
    assert replica.add(b"k", 6) == KeyedOutcome(KeyState.REUSED)
    assert replica.tally.total == 5


def test_a_key_belongs_to_one_caller():
    replica = Replica()
    assert [replica.add(b"k", 5, client).state for client in (EVE, BOB)] == [KeyState.EXECUTED] * 2


def test_a_refusal_is_final_for_its_key():
    replica = Replica()
    assert replica.add(b"k", -5) == CommandFailure("", "below zero")
    replica.add(b"other", 10)
    assert replica.add(b"k", -5) == KeyedOutcome(KeyState.REPEATED, 1, CommandFailure("", "below zero"))
    assert replica.tally.total == 10


def test_a_repeat_that_is_sent_in_time_is_never_executed_however_late_it_is_ordered():
    replica = Replica()
    replica.add(b"k", 5)
    states = [replica.add(b"k", 5, at=at, sent=REPEAT_MS).state for at in (KEPT_MS - 1, KEPT_MS, 9 * KEPT_MS)]
    assert states == [KeyState.REPEATED, KeyState.LATE, KeyState.LATE]
    assert replica.add(b"k", 5, at=9 * KEPT_MS).state is KeyState.EXECUTED


def test_a_block_with_an_old_time_does_not_shorten_the_life_of_a_key():
    replica, day = Replica(), 86_400_000
    replica.add(b"k", 5, at=0, sent=day)
    assert replica.add(b"k", 5, at=day + REPEAT_MS).state is KeyState.REPEATED


def test_a_sender_cannot_make_a_key_last_for_ever():
    replica = Replica()
    replica.add(b"k", 5, sent=1 << 63)
    assert replica.add(b"k", 5, at=AHEAD_MS + KEPT_MS).state is KeyState.EXECUTED


def test_expired_keys_leave_the_state():
    old, new = Replica(), Replica()
    for number in range(8):
        old.add(b"%d" % number, 0, BOB)
    for replica in (old, new):
        replica.height = 8
        replica.add(b"a", 0, at=KEPT_MS)
        replica.add(b"b", 0, at=KEPT_MS)
    assert old.machine.snapshot() == new.machine.snapshot()


def test_a_full_share_or_table_refuses_new_keys_and_keeps_the_old_ones():
    replica, states = Replica(), []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(idempotency, "CALLER_BYTES", 2 * idempotency.ROW_BYTES)
        patch.setattr(idempotency, "TOTAL_BYTES", 3 * idempotency.ROW_BYTES)
        for key, client in [(b"1", EVE), (b"2", EVE), (b"3", EVE), (b"1", BOB), (b"2", BOB), (b"1", EVE)]:
            states.append(replica.add(key, 1, client).state.name)
        states.append(replica.add(b"3", 1, at=KEPT_MS).state.name)
    assert states == ["EXECUTED", "EXECUTED", "NO_ROOM", "EXECUTED", "NO_ROOM", "REPEATED", "EXECUTED"]
    assert replica.tally.total == 4


@pytest.mark.parametrize(("length", "limits"), [(70_000, Limits()), (1_000, Limits(max_row_bytes=1_000))])
def test_a_long_result_is_not_kept_but_its_key_is(length, limits):
    replica, call = Replica(limits), keyed(b"k", encode_call(Tally.text, length))
    assert len(decode_outcome(replica.run(call)).result or b"") > length
    assert decode_outcome(replica.run(call)) == KeyedOutcome(KeyState.REPEATED, 1, None)
    assert replica.tally.total == 1


def test_a_command_does_not_run_where_its_key_cannot_be_stored():
    replica = Replica(Limits(max_row_bytes=32))
    assert "max_row_bytes" in replica.add(b"k", 5).reason
    assert replica.rows() == 0


def test_a_key_opens_no_internal_command_and_no_malformed_one():
    replica, add = Replica(), encode_call(Tally.add, 1)
    for data in (keyed(b"k", encode_call(Tally.reset)), keyed(b"k", keyed(b"k", add)), keyed(b"k", add)[:-1]):
        assert "no such command" in replica.run(data).reason
    assert replica.rows() == 0


def test_checks_see_a_new_call_and_let_a_repeat_pass():
    replica = Replica()
    replica.add(b"k", 60)
    with executing(EVE):
        replica.machine.check_state(keyed(b"k", encode_call(Tally.add, 60)))
        try:
            replica.machine.check_state(keyed(b"new", encode_call(Tally.add, 60)))
        except Rejected as error:
            reason = error.reason
        else:
            reason = None
    assert reason == "too much"


def test_a_command_without_a_key_adds_no_row():
    replica = Replica()
    replica.run(encode_call(Tally.add, 1))
    assert replica.rows() == 1
