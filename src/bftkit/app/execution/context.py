"""What a state machine may ask about the command that it executes."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import msgspec

from bftkit.core.epoch import Limits


class CommandContext(msgspec.Struct, frozen=True, gc=False):
    """The client that submitted a command, and the version of the application and the limits in force."""

    client: bytes | None
    """None in a hook."""
    application_version: int
    limits: Limits = Limits()


_current: ContextVar[CommandContext | None] = ContextVar("bftkit_command", default=None)


def caller() -> bytes:
    """Return the public key of the client that signed the command which is executed now: 32 bytes, raw Ed25519.

    Call it in a command or in its check to decide what its client may do. Every replica gets the same key. Raises
    RuntimeError elsewhere, in queries and hooks too.
    """
    client = command_context().client
    if client is None:
        raise RuntimeError("a hook has no caller, and neither has a command that a hook has scheduled")
    return client


current_context: Callable[[], CommandContext | None] = _current.get
"""Returns the context of the command that is executed now; None outside a command."""


def application_version() -> int | None:
    """Return the version of the application that is in force for the current command; None outside a command."""
    context = _current.get()
    return None if context is None else context.application_version


def command_context() -> CommandContext:
    """Return the context of the command that is executed now; RuntimeError outside a command."""
    context = _current.get()
    if context is None:
        raise RuntimeError("no command is being executed: only commands have a caller")
    return context


def set_context(context: CommandContext) -> None:
    """Replace the context inside of `executing`, which restores the earlier one at its end."""
    _current.set(context)


@contextmanager
def executing(client: bytes, application_version: int = 1) -> Iterator[None]:
    """Set the context of the commands that are executed inside."""
    token = _current.set(CommandContext(client, application_version))
    try:
        yield
    finally:
        _current.reset(token)
