"""Reads that are ordered through the log, and answered from the state after their batch.

Such a read is linearizable: the place of its batch in the log lies between the client's call and the answer. The client
accepts an answer that enough replicas return in equal bytes. So every answer here depends on the log alone, and
contains no text of an exception.
"""

from bftkit.core.epoch import Limits
from bftkit.core.ids import PUBLIC_KEY_BYTES
from bftkit.core.limits import excess
from bftkit.execution.requests import ReadReply, ReadRequest, Reason, RefusalCode, Result
from bftkit.execution.sessions import NONCE_BYTES
from bftkit.execution.user_code import CommandRunner

MAX_ANSWERS_BYTES = 4 * 1024 * 1024
"""Length of the answers of one batch from which on its further reads do not run; it may hold a thousand."""

CROWDED = Reason(RefusalCode.OVERLOADED, "the other reads of this batch took all the room for answers")
"""The one refusal after which the client may try again, with another nonce."""


def is_well_formed(request: ReadRequest) -> bool:
    """Return whether key and nonce of a read have the right length."""
    return len(request.public_key) == PUBLIC_KEY_BYTES and len(request.nonce) == NONCE_BYTES


def answer_problem(answer: Result, limits: Limits) -> Reason | None:
    """Return the reason to withhold an answer that is too large, else None."""
    if isinstance(answer, bytes) and len(answer) > limits.max_answer_bytes:
        return Reason.invalid(excess("the answer", len(answer), limits, "max_answer_bytes"))
    return None


class BatchReads:
    """Answers the reads of one batch, within one budget of bytes."""

    def __init__(self, runner: CommandRunner, height: int, limits: Limits, changed_at: int = 0) -> None:
        """`changed_at` is the last height at which a command may have changed the state."""
        self._changed_at = changed_at
        self._runner = runner
        self._height = height
        self._limits = limits
        # Every replica answers the reads in the order of the batch. So the budget ends at the same read everywhere, and
        # the answers stay equal.
        self._room = MAX_ANSWERS_BYTES

    def answer(self, request: ReadRequest) -> ReadReply:
        """Return the state machine's answer, or the reason why there is none.

        Only an error of the database is raised: the batch is executed already.
        """
        answer, problem = self._ask(request.request)
        problem = problem or answer_problem(answer, self._limits)
        if problem is not None:
            return ReadReply(request.nonce, self._height, b"", problem)
        self._room -= len(answer)
        return ReadReply(request.nonce, self._height, answer)

    def _ask(self, request: bytes | None) -> tuple[Result, Reason | None]:
        if request is None:
            return b"%d" % self._changed_at, None
        if len(request) > self._limits.max_command_bytes:
            return b"", Reason.too_long("a query", len(request), self._limits)
        if self._room <= 0:
            return b"", CROWDED
        return self._runner.query(request, self._height), None
