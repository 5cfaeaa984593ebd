"""The timers and hooks that the node itself calls during a block.

Due timers and then evidence hooks run before the commands, and end-of-block hooks run after them.
"""

from collections.abc import Callable
from typing import NamedTuple

from bftkit.apps.replicated.execution.context import Caller

AT_ONCE = 0
"""The due time of work that needs a block but no agreed time."""


class Hook(NamedTuple):
    """A hook or scheduled command."""

    name: str
    """Identifies the hook's events and its failure in the block, such as "bank.settle"."""
    call: Callable[..., object]
    caller: Caller | None = None
    """What `caller()` returns during the call, or None if there is no caller."""
