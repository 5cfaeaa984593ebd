"""Run a stateless check on hostile bytes. A validator without a mempool imports this module, but not the intake."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from bftkit.errors import TransactionRejected


def run_check(check: Callable[[bytes], Any], data: bytes) -> tuple[Any, str]:
    """Return the result of the stateless check, and why it has failed. Hostile bytes may cause any exception."""
    try:
        return (None, "the check has returned False") if (value := check(data)) is False else (value, "")
    except KeyboardInterrupt, SystemExit:
        raise
    except BaseException as error:  # a panic in a Rust extension is not an `Exception`
        return None, describe(error)


def describe(error: BaseException) -> str:
    """Return the reason that an exception gives."""
    reason = type(error).__name__
    with suppress(Exception):  # the text may need a hostile value, such as a number that is too long to print
        reason = str(error) if isinstance(error, TransactionRejected) else f"{reason}: {error}"
    return reason[:500] or "it is invalid"
