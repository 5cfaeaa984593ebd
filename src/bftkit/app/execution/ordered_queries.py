"""Reads that are ordered through the log, and answered from the state after their position.

Such a read is linearizable: the place of its batch in the log lies between the client's call and the answer. The client
accepts an answer that enough replicas return in equal bytes. So every answer here depends on the log alone, and
contains no text of an exception.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator

from bftkit.app.execution.requests import ReadReply, ReadRequest, Reason, RefusalCode, Result
from bftkit.app.execution.user_code import CommandRunner
from bftkit.core.epoch import Limits
from bftkit.core.limits import excess

MAX_ANSWERS_BYTES = 4 * 1024 * 1024
"""Length of the answers for one batch from which on its other reads do not run; it may hold hundreds."""

RECENT_READS, RECENT_BYTES = 16_384, 32 * 1024 * 1024
"""Replies that are kept for reads that are ordered again, and the length of their answers."""

CROWDED = Reason(RefusalCode.OVERLOADED, "the other reads of this batch took all the room for answers")
"""The one refusal after which the client may try again, with another nonce."""


def answer_problem(answer: Result, limits: Limits) -> Reason | None:
    """Return the reason to withhold an answer that is too large, else None."""
    if isinstance(answer, bytes) and len(answer) > limits.max_answer_bytes:
        return Reason.invalid(excess("the answer", len(answer), limits, "max_answer_bytes"))
    return None


class OrderedQueries:
    """Answers the ordered reads of one replica. A read that is ordered again gets its first answer, and does not run.

    That answer is still linearizable: its place in the log lies after the client's call, too.
    """

    def __init__(self, runner: CommandRunner) -> None:
        self._runner = runner
        self._recent: OrderedDict[tuple[bytes, bytes], tuple[ReadReply, int]] = OrderedDict()
        """The latest replies by key and nonce, with the room that they took. They are not replicated."""
        self._recent_bytes = 0

    def answer(
        self, reads: Iterable[ReadRequest], height: int, changed_at: int, limits: Limits
    ) -> Iterator[tuple[bytes, ReadReply]]:
        """Yield the client's key and the reply for each read of one batch; raise only errors of the database.

        `changed_at` is the last height at which a command may have changed the state.
        """
        room = MAX_ANSWERS_BYTES
        # A Byzantine member may repeat a read in its batch.
        for identity, read in {(read.public_key, read.nonce): read for read in reads}.items():
            reply, size = self._recent.get(identity, (None, 0))
            # Every replica takes the reads in the order of the batch, so the room ends at the same one, unless a read
            # is ordered again that only some of them remember.
            if room <= 0:
                reply = reply or ReadReply(read.nonce, height, b"", CROWDED)
            elif reply is None:
                answer, problem = self._ask(read.request, height, changed_at, limits)
                # An answer that is withheld takes room too: it was the most expensive one to compute.
                reply, size = ReadReply(read.nonce, height, b"" if problem else answer, problem), len(answer)
                self._keep(identity, reply, size)
            room -= size
            yield read.public_key, reply

    def _ask(self, query: bytes | None, height: int, changed_at: int, limits: Limits) -> tuple[Result, Reason | None]:
        if query is None:
            return b"%d" % changed_at, None
        if len(query) > limits.max_command_bytes:
            return b"", Reason.too_long("a query", len(query), limits)
        answer = self._runner.query(query, height)
        return answer, answer_problem(answer, limits)

    def _keep(self, identity: tuple[bytes, bytes], reply: ReadReply, size: int) -> None:
        self._recent[identity] = reply, size
        self._recent_bytes += len(reply.answer)
        while len(self._recent) > RECENT_READS or (self._recent_bytes > RECENT_BYTES and len(self._recent) > 1):
            self._recent_bytes -= len(self._recent.popitem(last=False)[1][0].answer)
