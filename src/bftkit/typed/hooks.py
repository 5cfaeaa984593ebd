"""Methods of a typed class that the node calls in each block."""

import inspect
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

from bftkit.errors import ConfigurationError

H = TypeVar("H", bound=Callable[[Any], None])

_END_OF_BLOCK = "__bftkit_end_of_block__"


def end_of_block(method: H) -> H:
    """Make a method of a `Replicated` class run after the commands of each block, also of one without commands.

    It takes no arguments, has no `caller()`, and causes no block. It is a transaction like a command: if it raises, it
    has changed nothing, the nodes log the error, and the group goes on. Several such methods run in the order of their
    names, and then those of the parts, in the order of their fields' names.
    """
    setattr(method, _END_OF_BLOCK, True)
    return method


def end_of_block_hooks(owner: type) -> Iterator[Callable[[Any], None]]:
    """Yield the marked methods of a class, sorted by name; raise ConfigurationError if one cannot be called."""
    for name in sorted(dir(owner)):
        method = inspect.getattr_static(owner, name, None)
        if hasattr(method, _END_OF_BLOCK) and callable(method):
            is_ordinary = not (inspect.iscoroutinefunction(method) or inspect.isgeneratorfunction(method))
            if not is_ordinary or len(inspect.signature(method).parameters) != 1:
                raise ConfigurationError(f"{owner.__name__}.{name} must be an ordinary method that takes only `self`")
            yield method
