"""Reads that are ordered through the log and answered from the state at their log position.

These reads are linearizable, because their batch is ordered between the client's call and the answer. A client accepts
an answer once enough replicas return identical bytes. Answers must therefore depend only on the log, and never include
exception messages. Only refusals of slow queries may differ between replicas.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator

from bftkit.app.execution.requests import QUERY_TOO_SLOW, ReadReply, ReadRequest, Reason, RefusalCode, Result
from bftkit.app.execution.user_code import INTERRUPTED, CommandRunner
from bftkit.core.epoch import Limits
from bftkit.protocol.error_codes import ErrorCode

MAX_ANSWERS_BYTES = 4 * 1024 * 1024
"""Maximum total size of the answers to one batch of reads, in bytes.

Once the limit is reached, the remaining reads are refused.
"""

RECENT_READS, RECENT_BYTES = 16_384, 32 * 1024 * 1024
"""Maximum entry count and total answer size of the cache for retried reads."""

CROWDED = Reason.of(RefusalCode.OVERLOADED, ErrorCode.TOO_MANY_READS)
"""Refusal of a read that exceeds the batch's budget of bytes or time.

The client may retry with a new nonce.
"""


def answer_problem(answer: Result, limits: Limits) -> Reason | None:
    """Return a refusal reason if the query was interrupted or its answer is too long, and None otherwise."""
    if answer is INTERRUPTED:
        return QUERY_TOO_SLOW
    if isinstance(answer, bytes) and len(answer) > limits.max_answer_bytes:
        return Reason.of(RefusalCode.INVALID, ErrorCode.ANSWER_TOO_LARGE, len(answer), limits.max_answer_bytes)
    return None


class OrderedQueries:
    """Answers ordered reads, serving a retried read from a cache instead of running it again.

    The cached answer is still linearizable, because the first attempt was also ordered after the client's call.
    """

    def __init__(self, runner: CommandRunner) -> None:
        self._runner = runner
        self._recent: OrderedDict[tuple[bytes, bytes], tuple[ReadReply, int]] = OrderedDict()
        """Recent replies and their budget cost, by client key and nonce.

        This cache is not replicated.
        """
        self._recent_bytes = 0

    def answer(self, reads: Iterable[ReadRequest], height: int, limits: Limits) -> Iterator[tuple[bytes, ReadReply]]:
        """Yield the client's key and the reply for each read of one batch.

        Only database errors propagate.
        """
        room = MAX_ANSWERS_BYTES
        # A Byzantine member may repeat a read in its batch.
        for identity, read in {(read.public_key, read.nonce): read for read in reads}.items():
            reply, size = self._recent.get(identity, (None, 0))
            # All replicas process the reads in batch order and exhaust the budget at the same read, unless only some of
            # them have a retried read in their cache.
            if reply is None and read.request is not None and (room <= 0 or self._runner.pauses_queries):
                reply = ReadReply(read.nonce, height, b"", CROWDED)
            elif reply is None:
                self._runner.reader = read.public_key
                answer, problem = self._ask(read.request, height, limits)
                # An oversized answer is withheld but still charged, because it was expensive to compute.
                reply, size = ReadReply(read.nonce, height, b"" if problem else answer, problem), len(answer)
                self._keep(identity, reply, size)
            room -= size
            yield read.public_key, reply

    def _ask(self, query: bytes | None, height: int, limits: Limits) -> tuple[Result, Reason | None]:
        if query is None:
            return b"", None
        if len(query) > limits.max_command_bytes:
            return b"", Reason.too_long(ErrorCode.QUERY_TOO_LARGE, len(query), limits)
        answer = self._runner.query(query, height)
        return answer, answer_problem(answer, limits)

    def _keep(self, identity: tuple[bytes, bytes], reply: ReadReply, size: int) -> None:
        self._recent[identity] = reply, size
        self._recent_bytes += len(reply.answer)
        while len(self._recent) > RECENT_READS or (self._recent_bytes > RECENT_BYTES and len(self._recent) > 1):
            self._recent_bytes -= len(self._recent.popitem(last=False)[1][0].answer)
