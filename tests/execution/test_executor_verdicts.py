"""A batch that was verified when it arrived is verified again only if the verdict may be another one."""

import msgspec
import pytest

from bftkit.execution.executor import VERDICTS_KEPT, Executor
from bftkit.wire.auth import verify
from tests.replica.parts import Journal, batch_of, envelope, genesis_of, open_session

SESSION = (1, 0)
OPENING = batch_of(open_session())
SIGNED = batch_of(envelope(SESSION, 1, [b"a"]))
FORGED = batch_of(msgspec.structs.replace(envelope(SESSION, 1, [b"a"]), signature=bytes(64)))


class Counting:
    """An executor that counts the signatures which it verifies during execution."""

    def __init__(self) -> None:
        self.executor = Executor(Journal(), genesis_of(), self.verify)
        self.verified = 0

    def verify(self, *claim) -> bool:
        self.verified += 1
        return verify(*claim)

    def execute(self, body) -> tuple[int, int]:
        """Return the numbers of answers and of verified signatures."""
        self.verified = 0
        return len(self.executor.execute(body.ref, body.blob, self.executor.height + 1)), self.verified


def test_a_batch_that_was_verified_on_arrival_is_executed_without_verification():
    here = Counting()
    here.execute(OPENING)
    assert here.executor.is_signed(SIGNED, verify)
    assert here.execute(SIGNED) == (1, 0)


@pytest.mark.parametrize(("body", "answers"), [(SIGNED, 1), (FORGED, 0)])
def test_a_batch_that_arrived_before_its_session_was_open_is_verified_again(body, answers):
    here = Counting()
    assert here.executor.is_signed(body, verify)
    here.execute(OPENING)
    assert here.execute(body) == (answers, 1)


def test_a_verdict_without_the_commands_does_not_count_for_them():
    here = Counting()
    here.execute(OPENING)
    assert not here.executor.is_signed(FORGED, verify)
    assert here.executor.is_signed(FORGED, verify, in_sessions=False)
    assert here.execute(FORGED) == (0, 1)


def test_executing_a_miscounted_batch_gives_no_verdict_on_its_signatures():
    here, body = Counting(), batch_of(msgspec.structs.replace(open_session(), signature=bytes(64)), count=2)
    assert here.execute(body) == (0, 0)
    assert not here.executor.is_signed(body, verify)


def test_only_the_newest_verdicts_are_kept():
    here = Counting()
    bodies = [batch_of(open_session(nonce=number.to_bytes(16))) for number in range(VERDICTS_KEPT + 1)]
    assert all(here.executor.is_signed(body, verify) for body in bodies)
    assert [here.execute(body) for body in (bodies[1], bodies[0])] == [(1, 0), (1, 1)]
