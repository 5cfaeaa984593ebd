"""False replies that Byzantine members send to clients, such as invented results, sessions and refusals.

All Byzantine members of a group send identical false replies, which exposes a client that requires too few matching
replies.
"""

from bftkit.app.execution.requests import (
    EVICTED,
    UNKNOWN_SESSION,
    AnyReply,
    AnyRequest,
    Busy,
    CloseSession,
    Deferred,
    OpenSession,
    ReadReply,
    ReadRequest,
    Reason,
    Refusal,
    RefusalCode,
    Reply,
    SessionClosed,
    SessionId,
    SessionOpened,
    SessionRefused,
    SignedCommands,
)
from bftkit.core.batch import MAX_TIME_MS
from bftkit.core.ids import LARGEST_NUMBER

FALSE_RESULT = b"invented"
"""A result that no state machine returned."""

FALSE_REASON = Reason.invalid("this was invented")
"""The reason that a Byzantine member gives when it falsely refuses a request."""

FALSE_HEIGHT = 1
"""The height that false replies claim.

No command can execute at height 1, because the first block only opens sessions.
"""


MISSING_SESSION = 10_000
"""Index of a session that cannot exist, as no batch holds this many requests."""


FOR_EVER_MS = LARGEST_NUMBER - 1
"""A retry delay that would stall a client indefinitely."""


def false_replies(message: AnyRequest | AnyReply) -> tuple[AnyReply, ...]:
    """Return possible false replies, given either a request or the correct reply to it."""
    match message:
        case OpenSession() | SessionOpened() | SessionRefused():
            endorsement = message.endorsement if isinstance(message, OpenSession) else None
            return (
                SessionOpened(message.nonce, (FALSE_HEIGHT, MISSING_SESSION)),
                Busy((0, 0), 0, FALSE_REASON),
                Busy((0, 0), 0, FALSE_REASON, FOR_EVER_MS),
                SessionRefused(message.nonce, endorsement.signed_ms if endorsement else 0, FALSE_REASON, MAX_TIME_MS),
            )
        case CloseSession() | SessionClosed():
            return (SessionClosed(message.nonce), Busy((0, 0), 0, FALSE_REASON))
        case ReadRequest() | ReadReply():
            nonce = message.nonce
            return (
                ReadReply(nonce, FALSE_HEIGHT, FALSE_RESULT),
                ReadReply(nonce, FALSE_HEIGHT, b"", FALSE_REASON),
                Busy((0, 0), 0, FALSE_REASON, nonce=nonce),
                Busy((0, 0), 0, FALSE_REASON, FOR_EVER_MS, nonce),
            )
        case SignedCommands() | Deferred():
            deferred = Deferred(message.session, message.first, message.count, message.acknowledged)
            return deferred, *_about_commands(message.session, message.first, message.count)
        case Reply() | Refusal():
            return _about_commands(message.session, message.first, message.count)
    return ()


def _about_commands(session: SessionId, first: int, count: int) -> tuple[AnyReply, ...]:
    return (
        Reply(session, first, count, FALSE_HEIGHT, (FALSE_RESULT,) * count),
        Reply(session, first, count, FALSE_HEIGHT, ()),
        Reply(session, first, count, FALSE_HEIGHT, (FALSE_RESULT,)),
        Refusal(session, first, count, FALSE_REASON),
        Refusal(session, first, count, Reason(RefusalCode.EXECUTED, FALSE_REASON.text)),
        Refusal(session, first, count, EVICTED),
        Busy(session, first, FALSE_REASON),
        Busy(session, first, FALSE_REASON, FOR_EVER_MS),
        Busy(session, first, UNKNOWN_SESSION),
    )
