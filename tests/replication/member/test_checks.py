"""Requests wait for the checks of a typed class, and are refused only by a recent state."""

from typing import Any

import pytest

from bftkit import encode_call
from bftkit.app.execution.checks import check_requests
from bftkit.app.execution.requests import Busy, RefusalCode, Reply
from bftkit.replication.member import effects
from bftkit.replication.replica import outputs
from tests.app.typed.bank import Bank
from tests.app.typed.purse import Purse
from tests.replication.member.parts import Driven, Group, Line, command

ENGINES = ["raft", "pbft", "hotstuff"]


class Rig(Group):
    """A group with a client at a member that does not lead. The test can hold back effects of that member."""

    def __init__(self, engine: str = "pbft", application: Any = Purse) -> None:
        self.holds: type | tuple[()] = ()
        self._held: list[Any] = []
        super().__init__(engine, 4, application=application)
        self.member = next(driven for driven in self.members if driven is not self.leader)
        self.session = self.open_session(self.member, bytes(16))
        self.line = self.member.connect()

    def _perform(self, driven: Driven, effect: Any) -> None:
        if isinstance(effect, self.holds) and driven is self.member:
            self._held.append(effect)
        elif isinstance(effect, effects.RunChecks):
            driven.member.done(effects.Checked(check_requests(driven.executor, effect.requests)))
        else:
            super()._perform(driven, effect)

    def release(self) -> None:
        held, self._held, self.holds = self._held, [], ()
        for effect in held:
            self._perform(self.member, effect)

    def send(self, first: int, call: bytes, driven: Driven | None = None) -> Line:
        line = self.line if driven is None else driven.connect()
        (driven or self.member).send(line, command(self.member.executor.domain, self.session, first, call))
        self.settle()
        return line

    def answer(self, first: int, line: Line | None = None) -> Any:
        line = line or self.line
        self.run_until(lambda: any(reply.first == first for reply in line.replies))
        return next(reply for reply in line.replies if reply.first == first)


@pytest.mark.parametrize("engine", ENGINES)
def test_a_refused_command_is_not_ordered(engine):
    rig = Rig(engine)
    height = rig.leader.executor.height
    rig.send(1, encode_call(Purse.pay, 5))
    busy = rig.answer(1)
    assert isinstance(busy, Busy)
    assert (busy.reason.code, busy.reason.text, busy.retry_after_ms) == (RefusalCode.CHECKED, "there are only 0", 0)
    rig.wait(200)
    assert rig.leader.executor.height == height


@pytest.mark.parametrize("engine", ENGINES)
def test_a_lagging_member_does_not_refuse_what_an_acknowledged_command_has_made_valid(engine):
    rig = Rig(engine)
    rig.holds = outputs.Execute
    assert isinstance(rig.answer(1, rig.send(1, encode_call(Purse.earn, 5), rig.leader)), Reply)
    rig.send(2, encode_call(Purse.pay, 5))
    assert not rig.line.replies
    rig.release()
    assert isinstance(rig.answer(2), Reply)


def test_a_member_that_cannot_learn_the_recent_state_does_not_refuse_for_good():
    rig = Rig("raft")
    rig.cut = {(rig.member.settings.name, other.settings.name) for other in rig.members}
    rig.send(1, encode_call(Purse.pay, 5))
    busy = rig.answer(1)
    assert busy.reason.is_temporary
    assert busy.retry_after_ms


def test_a_repeated_command_gets_its_result_although_the_check_would_refuse_it_now():
    rig = Rig()
    for first, method in enumerate((Purse.earn, Purse.pay), 1):
        rig.send(first, encode_call(method, 5))
        reply = rig.answer(first)
    rig.line.writes.clear()
    rig.send(2, encode_call(Purse.pay, 5))
    assert rig.answer(2) == reply


def test_no_request_overtakes_one_whose_check_is_repeated():
    rig = Rig()
    rig.holds = outputs.Execute
    rig.answer(1, rig.send(1, encode_call(Purse.earn, 5), rig.leader))
    rig.send(2, encode_call(Purse.pay, 5))
    rig.send(3, encode_call(Purse.earn, 1))
    assert rig.member.turn() == [effects.PauseClient(rig.line, True)]
    rig.release()
    assert [rig.answer(first).results for first in (2, 3)] == [(b"\x00",), (b"\x01",)]
    assert not rig.member.of(effects.PauseClient)[-1].is_paused


def test_connections_that_end_leave_no_work_behind_a_slow_command():
    rig = Rig()
    rig.holds, before = effects.RunChecks, len(rig.member.of(effects.RunChecks))
    height = rig.leader.executor.height
    for first in range(1, 5):
        rig.member.member.requests.disconnect(rig.send(first, encode_call(Purse.earn, 1), rig.member))
    rig.release()
    rig.wait(200)
    assert len(rig.member.of(effects.RunChecks)) == before + 1
    assert rig.leader.executor.height == height


def test_requests_for_a_class_without_checks_do_not_wait():
    rig = Rig(application=Bank)
    rig.send(1, encode_call(Bank.deposit, "eve", 5))
    assert isinstance(rig.answer(1), Reply)
    assert not rig.member.of(effects.RunChecks)
