"""Decorators for hooks: methods of a typed class that the node, rather than a client, calls during a block."""

import inspect
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

from bftkit.app.execution.governing import Evidence
from bftkit.app.typed.values import class_attributes
from bftkit.errors import ConfigurationError
from bftkit.protocol.reconfig.governance import ChangeOutcome

H = TypeVar("H", bound=Callable[[Any], None])
C = TypeVar("C", bound=Callable[[Any, ChangeOutcome], None])
E = TypeVar("E", bound=Callable[[Any, Evidence], None])

END_OF_BLOCK = "__bftkit_end_of_block__"
ON_CHANGE = "__bftkit_on_change__"
ON_EVIDENCE = "__bftkit_on_evidence__"
MIGRATION = "__bftkit_migration__"


def end_of_block(method: H) -> H:
    """Mark a method of a `Replicated` class to run at the end of every block, including empty blocks.

    The method takes no arguments, has no `caller()`, and does not cause blocks to be created. Like a command, it is a
    transaction: if it raises, its changes are rolled back, the nodes log the error, and execution continues.

    The application's hooks run in name order, followed by the hooks of its parts in field name order.

    Args:
        method: The method to decorate.

    Returns:
        The same method.
    """
    setattr(method, END_OF_BLOCK, True)
    return method


def on_change(method: C) -> C:
    """Mark a method that receives the `ChangeOutcome` of each `change_members` and `change_engine` request.

    The method runs once per request, at the start of the block in which the request finishes. Otherwise it behaves like
    an `end_of_block` hook.

    Args:
        method: The method to decorate.

    Returns:
        The same method.
    """
    setattr(method, ON_CHANGE, True)
    return method


def on_evidence(method: E) -> E:
    """Mark a method of a `Replicated` class that receives `Evidence` when a member signs conflicting votes.

    The method runs at most once per member and epoch, even if it raises, and never for a correct member. Otherwise it
    behaves like an `end_of_block` hook. It needs no permission in the genesis file.

    Args:
        method: The method to decorate.

    Returns:
        The same method.
    """
    setattr(method, ON_EVIDENCE, True)
    return method


def marked_hooks(owner: type, mark: str) -> Iterator[tuple[str, Callable[..., None]]]:
    """Yield a class's hooks of one kind with their names, in name order.

    Raises:
        ConfigurationError: A signature is invalid.
    """
    count, takes = (1, "only `self`") if mark in (END_OF_BLOCK, MIGRATION) else (2, "`self` and one argument")
    for name, method in class_attributes(owner).items():
        if hasattr(method, mark) and callable(method):
            is_ordinary = not (inspect.iscoroutinefunction(method) or inspect.isgeneratorfunction(method))
            if not is_ordinary or len(inspect.signature(method).parameters) != count:
                raise ConfigurationError(f"{owner.__name__}.{name} must be an ordinary method that takes {takes}")
            yield name, method
