"""What makes reads recent and believable, broken on purpose."""

from typing import Any

import msgspec

from bftkit.core.batch import make_batch
from bftkit.core.checkpoint import EMPTY_CHECKPOINT
from bftkit.core.epoch import EpochConfig, Genesis
from bftkit.core.ids import canonical
from bftkit.core.membership import Member
from bftkit.core.outputs import ReadIndexReady
from bftkit.core.quorum import FaultModel
from bftkit.execution import requests as client_messages
from bftkit.execution.executor import Answer, Executor
from bftkit.execution.ordered_queries import BatchReads
from bftkit.execution.requests import ReadReply, ReadRequest, client_domain, open_batch
from bftkit.replica.sync.read_index import ReadQueue
from bftkit.testing.faults.profile import Profile
from bftkit.wire.auth import SigningKey, verify
from tests.mutants.library.schedules import BYZANTINE_REPLIES, READING
from tests.mutants.runner import DirectCheck, Mutant, Schedules

KEY = SigningKey(bytes(range(32)))
NONCE = bytes(16)
LATE_ANSWERS = Profile(
    duration_ms=1_000,
    link_us=(200, 30_000),
    spike=0.03,
    in_order=False,
    clients=8,
    envelopes=20,
    think_ms=10,
    reads=1.0,
)
"""Many clients read while some answers of the leader take very long."""


def _at_once(original: Any) -> Any:
    def add(self: Any, reader: Any, now: int, client: bytes = b"") -> Any:
        question = original(self, reader, now, client)
        return None if question is None else self.ready(ReadIndexReady(question.token, 0), now)

    return add


def _before_execution(original: Any) -> Any:
    return lambda self, executed: original(self, 1 << 62)


def _joins_late(original: Any) -> Any:
    def add(self: Any, reader: Any, now: int, client: bytes = b"") -> Any:
        question = original(self, reader, now, client)
        if question is None and self._asked is not None:
            self._asked.readers.append(self._gathering.pop())
        return question

    return add


def _look_at_late_readers() -> str | None:
    """Who comes while a question is under way is not served by its answer."""
    queue: ReadQueue[str] = ReadQueue(1)
    queue.add("early", 0)
    queue.add("late", 0)
    queue.ready(ReadIndexReady(1, 5), 0)
    return "a reader that came after the request is served" if "late" in queue.due(5) else None


def _any_question(original: Any) -> Any:
    return lambda domain, public_key, nonce, request: original(domain, public_key, nonce, b"")


def _look_at_exchanged_questions() -> str | None:
    """A query under a client's signature is the one that the client asked."""
    config = EpochConfig("c", 0, 0, "none", "1", FaultModel.CRASH, b"", (Member("n0", KEY.public_key),))
    genesis = Genesis(config, EMPTY_CHECKPOINT)
    executor = Executor(_Echo(), genesis, verify)
    statement = client_messages.read_statement(client_domain(genesis), KEY.public_key, NONCE, b"mine")
    asked = ReadRequest(KEY.public_key, NONCE, b"mine", KEY.sign(statement))
    batch = make_batch(0, 0, [canonical(msgspec.structs.replace(asked, request=b"another"))], 1)
    answers = executor.execute(batch.ref, batch.blob, 1)
    return "a question that was exchanged on its way is answered" if answers else None


class _Echo:
    """A state machine that answers with the question."""

    def query(self, request: bytes) -> bytes:
        return request

    def apply(self, command: bytes) -> bytes:
        return command

    def snapshot(self) -> bytes:
        return b""

    def restore(self, data: bytes) -> None:
        return None


def _first_reply(original: Any) -> Any:
    def on_reply(self: Any, replica: int, reply: ReadReply, payload: Any) -> None:
        read = self._open.get(reply.nonce)
        if read is not None:
            self._conclude(read, reply)

    return on_reply


def _before_its_batch(original: Any) -> Any:
    def execute(self: Any, ref: Any, blob: Any, height: int, **options: Any) -> list[Answer]:
        early = BatchReads(self.runner, height, self.limits)
        replies = {
            request.nonce: early.answer(request)
            for request, _ in ([] if ref.control else open_batch(blob, ref.count))
            if isinstance(request, ReadRequest)
        }
        return [
            Answer(each.public_key, replies[each.reply.nonce]) if isinstance(each.reply, ReadReply) else each
            for each in original(self, ref, blob, height, **options)
        ]

    return execute


MUTANTS = (
    Mutant(
        "reads: the state as it is will do",
        "A replica answers a read from its state without asking whether that is recent.",
        "bftkit.replica.sync.read_index:ReadQueue.add",
        _at_once,
        (Schedules("solo", 1, READING),),
    ),
    Mutant(
        "reads: the position is not awaited",
        "A replica answers a read before it has executed what the engine named.",
        "bftkit.replica.sync.read_index:ReadQueue.due",
        _before_execution,
        (Schedules("solo", 1, READING),),
    ),
    Mutant(
        "reads: a late reader joins a question under way",
        "A position that was asked for before the call of a read serves it.",
        "bftkit.replica.sync.read_index:ReadQueue.add",
        _joins_late,
        (Schedules("raft", 3, LATE_ANSWERS), DirectCheck(_look_at_late_readers)),
    ),
    Mutant(
        "reads: answered before the commands of their batch",
        "A read says that it saw a height, and did not see the commands of that height.",
        "bftkit.execution.executor:Executor.execute",
        _before_its_batch,
        (Schedules(profile=READING),),
    ),
    Mutant(
        "reads: one answer is enough in a byzantine group",
        "A client accepts the first reply to a read, of any replica.",
        "bftkit.client.ordered_reads:OrderedReads.on_reply",
        _first_reply,
        (Schedules(profile=BYZANTINE_REPLIES),),
    ),
    Mutant(
        "reads: the signature does not cover the question",
        "Another question is answered under the name of a client's read.",
        "bftkit.execution.requests:read_statement",
        _any_question,
        (DirectCheck(_look_at_exchanged_questions),),
    ),
)
"""All of them."""
