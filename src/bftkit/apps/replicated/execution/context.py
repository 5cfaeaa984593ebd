"""The context of the running command: its caller, the application version and the limits."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import msgspec

from bftkit.apps.replicated.execution.limits import Limits


class CommandContext(msgspec.Struct, frozen=True, gc=False):
    """The caller of a command, with the active application version and limits."""

    caller: bytes | None
    """The caller's public key, or None in a hook."""
    application_version: int
    limits: Limits = Limits()


_current: ContextVar[CommandContext | None] = ContextVar("bftkit_command", default=None)


def caller() -> bytes:
    """Identify the node that submitted the running command.

    Call this in a command or its check to authorize the caller. Every node sees the same key.

    Returns:
        The node's raw Ed25519 public key (32 bytes).

    Raises:
        RuntimeError: There is no caller, for example in a query or a hook.
    """
    key = command_context().caller
    if key is None:
        raise RuntimeError("cannot call caller() in a hook or in a command scheduled by a hook: a hook has no caller")
    return key


current_context: Callable[[], CommandContext | None] = _current.get
"""Return the context of the running command, or None outside a command."""


def application_version() -> int | None:
    """Return the application version under which the current command runs.

    Returns:
        The active version, or None outside a command.
    """
    context = _current.get()
    return None if context is None else context.application_version


def command_context() -> CommandContext:
    """Return the context of the running command.

    Raises:
        RuntimeError: No command is running.
    """
    context = _current.get()
    if context is None:
        raise RuntimeError("cannot determine the caller: no command is being executed")
    return context


set_context: Callable[[CommandContext], object] = _current.set
"""Replace the command context, inside `executing` or a copied `contextvars.Context`, which limits its scope."""


@contextmanager
def executing(caller: bytes, application_version: int = 1) -> Iterator[None]:
    """Set the command context for the duration of a `with` block."""
    token = _current.set(CommandContext(caller, application_version))
    try:
        yield
    finally:
        _current.reset(token)
