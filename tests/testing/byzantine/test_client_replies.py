"""False replies to clients: about the request at hand, never correct, and decodable by the real client."""

from __future__ import annotations

import msgspec
import pytest

from bftkit.app.execution.requests import (
    Busy,
    CloseSession,
    Deferred,
    OpenSession,
    ReadReply,
    ReadRequest,
    Reason,
    Refusal,
    Reply,
    SessionClosed,
    SessionOpened,
    SessionRefused,
    SignedCommands,
)
from bftkit.client.replies import decode_reply
from bftkit.core.ids import canonical
from bftkit.plugins import load_engine
from bftkit.testing.byzantine.client_replies import false_replies
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import finish

SESSION, NONCE, KEY = (7, 1), b"n" * 16, b"k" * 32
BUSY = Profile(clients=3, envelopes=12, think_ms=20, reads=0.5)


def place_of(message):
    """Return the fields by which a client finds the request that a reply answers."""
    if isinstance(message, OpenSession | CloseSession | SessionOpened | SessionRefused | SessionClosed):
        return (0, 0), 0, b""
    return getattr(message, "session", (0, 0)), getattr(message, "first", 0), getattr(message, "nonce", b"")


@pytest.mark.parametrize(
    ("message", "kinds"),
    [
        (OpenSession(KEY, NONCE, b""), {SessionOpened, SessionRefused, Busy}),
        (SessionOpened(NONCE, SESSION), {SessionOpened, SessionRefused, Busy}),
        (ReadRequest(KEY, NONCE, b"q", b""), {ReadReply, Busy}),
        (ReadReply(NONCE, 9, b"a"), {ReadReply, Busy}),
        (SignedCommands(SESSION, 3, 2, 0, msgspec.Raw(b"\x90"), b""), {Reply, Deferred, Refusal, Busy}),
        (Reply(SESSION, 3, 2, 9, (b"a", b"b")), {Reply, Refusal, Busy}),
        (Refusal(SESSION, 3, 2, Reason.invalid("no")), {Reply, Refusal, Busy}),
    ],
)
def test_false_replies_match_the_request_and_differ_from_the_correct_reply(message, kinds):
    replies = false_replies(message)
    assert {type(reply) for reply in replies} == kinds
    assert message not in replies
    for reply in replies:
        decode_reply(canonical(reply))
        assert place_of(reply) == place_of(message)
        assert getattr(reply, "count", None) in (None, getattr(message, "count", None))


def test_a_busy_reply_has_no_false_variants():
    assert false_replies(Busy(SESSION, 1, Reason.invalid("no"))) == ()


@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
def test_clients_accept_no_false_reply(engine):
    world = World(3, BUSY, engine=load_engine(engine), byzantine={3: lambda receiver, message: [(receiver, message)]})
    outcome = finish(world)
    assert outcome.ok, outcome.violations
    assert outcome.faults_hit["invented answers"] > 20
    assert outcome.acknowledged > 0
