"""Execute any log that a Byzantine member can get ordered, with every signature accepted.

A script is a msgpack list of batches, each a number with flags and a blob. Other bytes count as one blob.
"""

from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from random import Random
from typing import Any

import msgspec
from msgspec.structs import replace

from bftkit import EngineChoice, SignedTransaction, encode_call
from bftkit.app.execution.blocks import UNIX_EPOCH, BlockBody, BlockSummary
from bftkit.app.execution.budget import bytes_for_sessions
from bftkit.app.execution.executor import Answer, Executor
from bftkit.app.execution.requests import (
    AnyReply,
    CloseSession,
    Endorsement,
    OpenSession,
    ReadRequest,
    RevokeGrant,
    SignedCommands,
    decode_batch,
)
from bftkit.app.typed.machine import TypedMachine, interface_of
from bftkit.app.typed.replay import KeyedCall
from bftkit.batteries.store import Store
from bftkit.core.authority import Authority, Grant
from bftkit.core.batch import BatchRef
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.epoch import Governed, Limits
from bftkit.core.ids import DECODE_ERRORS, canonical
from bftkit.plugins import load_engine
from bftkit.protocol.reconfig.change import cancel_statement
from bftkit.protocol.reconfig.commands import (
    CancelChange,
    CommitChange,
    ProposeChange,
    control_problem,
    decode_control,
    ready_statement,
)
from tests.app.execution.test_governing import evidence_of
from tests.hostile.application import Target
from tests.hostile.moves import ANYTHING, replaced_inside
from tests.replication.replica.epochs.changes import change_of, governed, request_of
from tests.replication.replica.parts import KEYS

CONTROL, READS, LATER, FROM_SNAPSHOT, FALSE_COUNT = 1, 2, 4, 8, 16
_FIRST = governed(5)
_LIMITS = Limits(authority_bytes=bytes_for_sessions(2), session_reply_bytes=64, max_key_bytes=128, max_row_bytes=2_048)
_AUTHORITY = Authority("main", (KEYS[0].public_key,), _FIRST.config.operators.keys)
_MEMBERS = tuple(replace(member, authority="main") for member in _FIRST.config.members)
_CONFIG = replace(_FIRST.config, members=_MEMBERS, limits=_LIMITS, governed=Governed(), authorities=(_AUTHORITY,))
GENESIS = replace(_FIRST, config=_CONFIG)
_SIGNED = bytes(64)
_GRANT = Grant("main", KEYS[0].public_key, "client", "holder", KEYS[0].public_key, 7_200_000, signature=_SIGNED)
OPENED = [
    OpenSession(KEYS[0].public_key, bytes([number]) * 16, _SIGNED, Endorsement(_GRANT, 3_600_000, _SIGNED))
    for number in range(3)
]


class _ReadBack:
    """A history that checks that clients can decode each block."""

    def append(self, summary: BlockSummary, body: bytes) -> None:
        msgspec.msgpack.decode(canonical(summary), type=BlockSummary)
        msgspec.msgpack.decode(body, type=BlockBody).executed_transactions()


def _executor(source: Executor | None = None) -> Executor:
    executor = Executor(TypedMachine(Target()), GENESIS, lambda *claim: True, history=_ReadBack())
    if source is not None:
        executor.restore(source.snapshot())
    return executor


def _order(executor: Executor, flags: int, blob: bytes) -> list[Answer]:
    is_control, requests = bool(flags & CONTROL), []
    if is_control and (command := decode_control(blob)) is not None:
        genesis = replace(GENESIS, config=executor.governed_config())
        if control_problem(genesis, command):  # no correct member stores such a batch
            return []
    with suppress(*DECODE_ERRORS):
        requests = decode_batch(blob)
    count = sum(each.count if isinstance(each, SignedCommands) else 1 for each in requests)
    count, origin = count + bool(flags & FALSE_COUNT), flags % len(executor.governed_config().members)
    time_ms = executor.time_ms + (3_600_000 if flags & LATER else 1)
    ref = BatchRef(
        bytes(32), origin, count, len(blob), is_control, reads=bool(flags & READS) and not is_control, time_ms=time_ms
    )
    return (executor.read(ref, blob) if ref.reads else executor.execute(ref, blob, executor.height + 1)) or []


def execute(script: bytes) -> Executor:
    """Execute a script on two replicas, one of which is restored from snapshots; raise unless they agree."""
    try:
        batches = msgspec.msgpack.decode(script, type=list[tuple[int, msgspec.Raw]])
    except DECODE_ERRORS:
        batches = [(len(script), script)]
    first, second = _executor(), _executor()
    for flags, blob in batches:
        second = _executor(second) if flags & FROM_SNAPSHOT else second
        answers, others = _order(first, flags, bytes(blob)), _order(second, flags, bytes(blob))
        assert answers == others or flags & READS  # a read that is ordered again may get its first answer
        for answer in answers:
            assert msgspec.msgpack.decode(canonical(answer.reply), type=AnyReply) == answer.reply
    assert first.roots() == _executor(second).roots()
    assert (first.next_due_ms, first.agenda) == (second.next_due_ms, second.agenda)
    return first


def transactions(random: Random, count: int) -> Iterator[bytes]:
    """Yield correctly signed transactions, each with a boundary value in one field or argument."""
    numbers = ["0", "-1", "9" * 15, "9" * 80, "9" * 5_000, "1e400", "1e-400", "0e9999999999999999999", "NaN"]
    texts = ['""', '"sNaN"', '"\\ud800"', '"A==="', '"9999-12-31T23:59:59-23:59"', "\n", "\0", "withdraw", "note"]
    others = ["", "null", "true", "[]", '{"[[":1}', '{"a":1,"a":1}', *("[" * n + "]" * n for n in (63, 65, 5_000))]
    for nonce in range(count):
        fields: list[Any] = [str(nonce), "60000", "offer", "1", '"6b"', '"1970-01-01T00:30:00Z"', "2", "[null]"]
        fields[random.randrange(len(fields))] = random.choice(numbers + texts + others)
        arguments = '{{"key":[{},{}],"until":{},"price":{},"details":{}}}'.format(*fields[3:])
        unsigned = SignedTransaction(
            GENESIS.cluster_digest(), KEYS[1].public_key, fields[0], fields[1], fields[2], arguments
        )
        yield replace(unsigned, signature=KEYS[1].sign(unsigned.statement)).encode()


def scripts() -> Iterator[bytes]:
    """Yield valid scripts, from which mutations begin."""
    random, key, soon = Random(0), KEYS[0].public_key, UNIX_EPOCH + timedelta(minutes=30)
    read = ReadRequest(key, bytes(16), encode_call(Target.everything), _SIGNED)

    def envelope(first: int, *calls: bytes) -> SignedCommands:
        return SignedCommands((1, 0), first, len(calls), first - 1, msgspec.Raw(canonical(calls)), _SIGNED)

    for call in (
        encode_call(Target.note, "a", {"b": [1, 2.0, "c" * 70]}),
        encode_call(Target.offer, (1, b"k"), soon, Decimal(2), [None]),
        encode_call(Target.admit, "n5", KEYS[5].public_key, 2, ["n0"], 3),
        encode_call(Target.switch, EngineChoice.of(load_engine("raft"))),
        *(interface_of(Store).make_command(random) for _ in range(12)),
    ):
        keyed = canonical(KeyedCall(b"key", 1, call))
        used: list[Any] = [
            (0, OPENED[:1]),
            (0, [envelope(1, call, keyed)] * 2),
            (LATER | FROM_SNAPSHOT, [envelope(3, keyed)]),
        ]
        yield canonical([*used, (READS, [read])])
        yield canonical([*used, (0, OPENED), (0, [envelope(4, call), CloseSession(key, bytes(16), _SIGNED)])])
    for _ in range(4):
        relayed = list(transactions(random, 25))
        yield canonical(
            [
                (0, OPENED[:1]),
                *(
                    (FROM_SNAPSHOT * (index % 10 == 0), [envelope(2 * index + copy, each) for copy in (1, 2)])
                    for index, each in enumerate(relayed)
                ),
            ]
        )
    revoke = RevokeGrant(key, bytes(16), _GRANT, _SIGNED, _SIGNED)
    yield canonical(
        [
            (0, OPENED[:1]),
            (0, [envelope(1, call)]),
            (LATER, [revoke, *OPENED]),
            (LATER | FROM_SNAPSHOT, [*OPENED, revoke]),
        ]
    )
    change = change_of(GENESIS)
    ready = QuorumCertificate.of(ready_statement(1, change.digest()), dict.fromkeys(range(5), _SIGNED), 5)
    request = request_of(GENESIS, change)
    cancel = CancelChange(
        0, change.digest(), replace(request.authorization, statement=cancel_statement(change.digest()))
    )
    for command in (CommitChange(0, change, ready), cancel, evidence_of(GENESIS, 4)):
        yield canonical([(CONTROL, [ProposeChange(0, request)]), (CONTROL, [command]), (FROM_SNAPSHOT, OPENED)])


def mutated(script: bytes, random: Random) -> bytes:
    """Return a script with a boundary value in place of one of its parts, at any depth."""
    return replaced_inside(script, random.choice(ANYTHING), random.getrandbits(random.choice([8, 64, 64, 64])))
