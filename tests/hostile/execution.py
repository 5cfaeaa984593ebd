"""Execute any blocks of a class that a Byzantine validator with the keys of all accounts can get ordered.

A script is a msgpack list of blocks, each with flags, a signer and the body of one transaction, which is then signed.
Other bytes count as one body.
"""

from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from random import Random

import msgspec

from bftkit import CommandFailed, Rejected
from bftkit.apps.replicated import Change, Governance, encode_call
from bftkit.apps.replicated.batteries import Store
from bftkit.apps.replicated.execution.lanes import PERIOD_MS
from bftkit.apps.replicated.http.documents import events_json
from bftkit.apps.replicated.model.machine import interface_of
from bftkit.apps.replicated.node.transaction import _signed_bytes, decode
from bftkit.core.ids import DECODE_ERRORS
from tests.apps.replicated.node.blocks import SIGNERS, START_MS, STRANGER, Blocks, genesis_with
from tests.apps.replicated.node.parts import KEYS
from tests.hostile.application import Target
from tests.hostile.moves import ANYTHING, replaced_inside

LATER, RESTART, EVIDENCE = 1, 2, 4
SENDERS = [*SIGNERS.items(), ("", STRANGER), *(("", key) for key in KEYS)]
"""Each account with its key, a stranger, and the validators."""
FIRST_VALIDATOR = len(SIGNERS) + 1
GENESES = [genesis_with(app_state={"application_governs": governs}) for governs in (False, True)]


def _order(nodes: list[Blocks], flags: int, signer: int, body: bytes) -> None:
    first, key = nodes[0], SENDERS[signer % len(SENDERS)][1]
    data = key.sign(_signed_bytes(first.genesis.hash, body)) + body
    if flags & RESTART:
        nodes[1] = nodes[1].restarted(Target)
    for node in nodes:
        node.now_ms += PERIOD_MS // 2 if flags & LATER else 1
    first.refusal(data)  # the mempool of one node only, which must not affect the state
    is_valid = first.accepts(data)
    assert is_valid == nodes[1].accepts(data)
    evidence = [KEYS[-1].public_key] if flags & EVIDENCE else []
    results = [node.run(*[data] * is_valid, evidence=evidence) for node in nodes]
    assert results[0] == results[1]
    if is_valid:
        assert repr(first.outcomes(data)) == repr(nodes[1].outcomes(data))
        for call in decode(data).calls:
            with suppress(Rejected, CommandFailed):
                first.state.query(call.command)


def execute(script: bytes) -> Blocks:
    """Execute a script on two nodes, one of which restarts. Raise unless both survive and agree."""
    try:
        blocks = msgspec.msgpack.decode(script, type=list[tuple[int, int, msgspec.Raw]])
    except DECODE_ERRORS:
        blocks = [(len(script), 0, script)]
    nodes = [Blocks(Target, GENESES[len(blocks) % 2], max_row_bytes=2_048) for _ in range(2)]
    for flags, signer, body in blocks:
        _order(nodes, flags, signer, bytes(body))
    for block in nodes[0].application.new_events:
        msgspec.json.decode(events_json(block))
    with suppress(CommandFailed):  # an offer's `__post_init__` may raise
        assert nodes[0].call(Target.everything) == nodes[1].call(Target.everything)
    assert nodes[0].status == nodes[1].status
    return nodes[0]


def _block(flags: int, signer: int, *commands: bytes, lane: str = "a", after_ms: int = 0) -> tuple:
    account, key = SENDERS[signer]
    calls = [("", lane, number, START_MS + after_ms + 60_000, each) for number, each in enumerate(commands, 1)]
    return flags, signer, (key.public_key, account, calls)


def scripts() -> Iterator[bytes]:
    """Yield valid scripts, from which mutations begin. The class governs in those with an odd number of blocks."""
    random, soon = Random(0), datetime.fromtimestamp(START_MS / 1_000 + 900, UTC)
    note = encode_call(Target.note, "a", {"b": [1, 2.0, "c" * 70]})
    offer = encode_call(Target.offer, (1, b"k"), soon, Decimal(2), [None])
    for call in (note, offer, *(interface_of(Store).make_command(random) for _ in range(10))):
        later = _block(LATER | RESTART, 1, call, note, after_ms=PERIOD_MS // 2)
        yield msgspec.msgpack.encode([_block(0, 0, call, note), _block(0, 0, call, note), later])
    for call in (note, offer):
        yield msgspec.msgpack.encode([_block(0, len(SIGNERS), call), _block(LATER | RESTART, 0, call)])
    keys = encode_call(Governance.change_keys, [STRANGER.public_key], [])
    ready = [_block(0, FIRST_VALIDATOR + index, encode_call(Governance.ready, 1, b"")) for index in range(4)]
    for change in (
        Change(validators={KEYS[0].public_key: 3}, accounts={"east": [STRANGER.public_key]}, threshold=2),
        Change(engine="raft", engine_options={"a": 1}, without=[KEYS[3].public_key]),
        Change(limits={"max_calls_per_block": 64}, application_governs=True),
    ):
        approvals = [_block(0, signer, encode_call(Governance.approve, change)) for signer in range(3)]
        yield msgspec.msgpack.encode([*approvals, *ready, _block(RESTART, 3, keys)])
        governed = _block(0, 0, encode_call(Target.change, change))
        yield msgspec.msgpack.encode([governed, *ready, _block(EVIDENCE, 1, note), _block(RESTART, 3, keys)])


def mutated(script: bytes, random: Random) -> bytes:
    """Return a script with a boundary value in place of one of its parts, usually a part of a command."""
    new, pick = random.choice(ANYTHING), random.getrandbits(random.choice([4, 8, 64, 64]))
    if random.random() < 0.75:
        with suppress(LookupError, TypeError, ValueError, *DECODE_ERRORS):
            call = random.choice(random.choice(blocks := msgspec.msgpack.decode(script))[2][2])
            call[4] = replaced_inside(call[4], new, pick)
            return msgspec.msgpack.encode(blocks)
    return replaced_inside(script, new, pick)
