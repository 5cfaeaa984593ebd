"""Run the application's checks on requests before they are ordered.

Like queries, checks only read the state.
"""

from collections.abc import Callable, Sequence
from functools import partial

from bftkit.app.execution.blocks import after_block
from bftkit.app.execution.context import CommandContext, executing, set_context
from bftkit.app.execution.executor import Executor
from bftkit.app.execution.requests import (
    CHECK_TOO_SLOW,
    OVERLOADED,
    CommandFailure,
    Reason,
    RefusalCode,
    SignedCommands,
    decode_commands,
    decode_request,
)
from bftkit.app.execution.user_code import INTERRUPTED


def state_check_of(application: object) -> Callable[[bytes], None] | None:
    """Return the application's `check_state` method, or None if it is not defined."""
    return getattr(application, "check_state", None)


def check_requests(executor: Executor, requests: Sequence[bytes]) -> list[Reason | None]:
    """Check well-formed requests and return a refusal reason or None for each.

    Only database errors propagate.
    """
    return [_refusal(executor, request) for request in requests]


def _refusal(executor: Executor, data: bytes) -> Reason | None:
    request, check, sessions = decode_request(data), state_check_of(executor.application), executor.sessions
    if check is None or not isinstance(request, SignedCommands):
        return None
    session = sessions.get(request.session)
    # Skip requests that will be answered without execution. A retried payment must get its original result even though
    # the money has been spent.
    if session is None or sessions.admit(session, request.first, request.count, request.acknowledged) is not None:
        return None
    if executor.runner.pauses_queries:
        return OVERLOADED
    context = CommandContext(
        session.public_key, executor.application_version, executor.limits, cluster_id=executor.runner.cluster_id
    )
    with after_block(executor.last_block.header, executor.limits):
        outcome = executor.runner.query(request.commands, executor.height, partial(_check_all, check, context))
    if outcome is INTERRUPTED:
        return CHECK_TOO_SLOW
    if not isinstance(outcome, CommandFailure):
        return None
    return Reason(RefusalCode.CHECKED, f"its check raised {outcome.kind}" if outcome.kind else outcome.reason)


def _check_all(check: Callable[[bytes], None], context: CommandContext, commands: bytes) -> bytes:
    with executing(b""):
        set_context(context)
        for command in decode_commands(commands):
            check(command)
    return b""
