"""The context of the running command: its caller, the application version and the limits."""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final, NamedTuple

import msgspec

from bftkit.apps.replicated.execution.limits import Limits

ACCOUNT_NAME: Final = re.compile(r"[a-z0-9][a-z0-9-]{0,31}")
"""The names of accounts, which are shorter than a key in hexadecimal."""
_KEY = re.compile(r"[0-9a-f]{64}")


class Caller(NamedTuple):
    """The sender of a command: an account, and a name in it.

    Any key of an account can claim any name in it. To count votes or approvals, count accounts.

    Attributes:
        account: An organization, such as "acme", or the 64 hexadecimal digits of a key that signs for itself.
        name: The user or service for which the account has signed. It may be empty.
    """

    account: str
    name: str = ""

    @property
    def key(self) -> bytes | None:
        """The raw Ed25519 public key of a caller that signs for itself, or None for an organization."""
        return bytes.fromhex(self.account) if _KEY.fullmatch(self.account) else None

    def __str__(self) -> str:
        return f"{self.account}/{self.name}" if self.name else self.account


def is_account(text: str) -> bool:
    """Return whether a string can be the `account` of a `Caller`."""
    return bool(ACCOUNT_NAME.fullmatch(text) or _KEY.fullmatch(text))


class CommandContext(msgspec.Struct, frozen=True, gc=False):
    """The caller of a command, with the active application version and limits."""

    caller: Caller | None
    """The caller, or None in a hook."""
    application_version: int
    limits: Limits = Limits()


_current: ContextVar[CommandContext | None] = ContextVar("bftkit_command", default=None)


def caller() -> Caller:
    """Identify the sender of the running command.

    Call this in a command or its check to authorize the caller. Every node sees the same caller.

    Returns:
        The account that has signed the call, and the name that it has given.

    Raises:
        RuntimeError: There is no caller, for example in a query or a hook.
    """
    sender = command_context().caller
    if sender is None:
        raise RuntimeError("cannot call caller() in a hook or in a command scheduled by a hook: a hook has no caller")
    return sender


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
def executing(caller: Caller | None, application_version: int = 1) -> Iterator[None]:
    """Set the command context for the duration of a `with` block."""
    token = _current.set(CommandContext(caller, application_version))
    try:
        yield
    finally:
        _current.reset(token)
