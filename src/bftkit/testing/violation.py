"""The error that reports a broken invariant, in the simulator and in the test kit for engines."""

import re

from bftkit.errors import BftkitError

_NUMBERS = re.compile(r"[0-9]+|b'[^']*'|0x[0-9a-f]+")
_RULE_CHARACTERS = 48
"""Length of the prefix of a violation message that identifies the violated rule."""


class Violation(BftkitError):
    """Raised when a simulated run violates an invariant."""


def rule_of(violation: str) -> str:
    """Identify the violated rule by stripping numbers and details from a violation message."""
    return _NUMBERS.sub("#", violation)[:_RULE_CHARACTERS]
