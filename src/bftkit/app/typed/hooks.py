"""Methods of a typed class that the node calls in blocks, without a client."""

import inspect
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

from bftkit.app.execution.governing import Evidence
from bftkit.errors import ConfigurationError
from bftkit.protocol.reconfig.governance import ChangeOutcome

H = TypeVar("H", bound=Callable[[Any], None])
C = TypeVar("C", bound=Callable[[Any, ChangeOutcome], None])
E = TypeVar("E", bound=Callable[[Any, Evidence], None])

END_OF_BLOCK = "__bftkit_end_of_block__"
ON_CHANGE = "__bftkit_on_change__"
ON_EVIDENCE = "__bftkit_on_evidence__"


def end_of_block(method: H) -> H:
    """Make a method of a `Replicated` class run after the commands of each block, also of one without commands.

    It takes no arguments, has no `caller()`, and causes no block. It is a transaction like a command: if it raises, it
    has changed nothing, the nodes log the error, and the group goes on. Several such methods run in the order of their
    names, and then those of the parts, in the order of their fields' names.
    """
    setattr(method, END_OF_BLOCK, True)
    return method


def on_change(method: C) -> C:
    """Make a method of a `Replicated` class get the `ChangeOutcome` of each `change_members` and `change_engine`.

    It runs once for each request, first in the block with which the request ends, and is otherwise like `end_of_block`.
    """
    setattr(method, ON_CHANGE, True)
    return method


def on_evidence(method: E) -> E:
    """Make a method of a `Replicated` class get the `Evidence` that a member has signed two contradicting votes.

    It runs at most once for each member and epoch, also if it raises, and never for a correct member. It is otherwise
    like `end_of_block`, and needs no permission in the genesis file.
    """
    setattr(method, ON_EVIDENCE, True)
    return method


def marked_hooks(owner: type, mark: str) -> Iterator[Callable[..., None]]:
    """Yield the methods of a class with a mark, sorted by name; raise ConfigurationError if one cannot be called."""
    count, takes = (1, "only `self`") if mark == END_OF_BLOCK else (2, "`self` and one argument")
    for name in sorted(dir(owner)):
        method = inspect.getattr_static(owner, name, None)
        if hasattr(method, mark) and callable(method):
            is_ordinary = not (inspect.iscoroutinefunction(method) or inspect.isgeneratorfunction(method))
            if not is_ordinary or len(inspect.signature(method).parameters) != count:
                raise ConfigurationError(f"{owner.__name__}.{name} must be an ordinary method that takes {takes}")
            yield method
