"""Run a stateless check on hostile bytes. A validator without a mempool imports this module, but not the intake."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from bftkit.errors import TransactionRejected


class Verdict(msgspec.Struct, frozen=True, gc=False):
    """The outcome of the stateless check."""

    value: Any
    """What the check has returned."""
    problem: str
    """Why it has failed, or nothing."""


def run_check(check: Callable[[bytes], Any], data: bytes) -> Verdict:
    """Return the outcome of the stateless check. Hostile bytes may cause any exception."""
    try:
        value = check(data)
    except KeyboardInterrupt, SystemExit:
        raise
    except BaseException as error:  # a panic in a Rust extension is not an `Exception`
        return Verdict(None, describe(error))
    if value is False:
        return Verdict(None, "the check has returned False")
    return Verdict(value, "")


def describe(error: BaseException) -> str:
    """Return the reason that an exception gives."""
    reason = type(error).__name__
    with suppress(Exception):  # the text may need a hostile value, such as a number that is too long to print
        reason = str(error) if isinstance(error, TransactionRejected) else f"{reason}: {error}"
    return reason[:500] or "it is invalid"
